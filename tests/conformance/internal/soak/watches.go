package soak

import (
	"context"
	"math/rand/v2"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"detcd.io/conformance/internal/soak/history"
)

func (r *run) startWatches() {
	for _, s := range r.servers() {
		s.cursor.Store(1)
		r.repeat(200*ms, 24*time.Hour, func(ctx context.Context) { r.record(ctx, s) })
	}
	for _, c := range r.appClients() {
		r.repeat(time.Second, 20*time.Second, func(ctx context.Context) { r.watch(ctx, c) })
	}
}

// record follows all keys on one server. The first server to deliver a revision defines it, and the others must agree.
func (r *run) record(ctx context.Context, s *server) {
	watcher := clientv3.NewWatcher(s.root.Client)
	defer watcher.Close()
	for response := range watcher.Watch(ctx, "/", clientv3.WithPrefix(), clientv3.WithRev(s.cursor.Load()+1)) {
		if response.CompactRevision != 0 {
			s.cursor.Store(r.history.Recorded())
		}
		if response.Err() != nil {
			return
		}
		r.history.Record(response.Events, time.Now())
		s.cursor.Store(r.history.Watched(s.root.name, "/", s.cursor.Load(), response))
	}
}

// watch starts in the past or the near future, and requests progress notifications.
func (r *run) watch(ctx context.Context, c *client) {
	watcher := clientv3.NewWatcher(c.Client)
	defer watcher.Close()
	prefix, cursor := pick(history.Prefix, pick(keys...)), max(1, r.history.Seen()+100-rand.Int64N(2000))
	for response := range watcher.Watch(ctx, prefix,
		clientv3.WithPrefix(), clientv3.WithRev(cursor+1), clientv3.WithPrevKV(), clientv3.WithProgressNotify()) {
		if response.Err() != nil {
			return
		}
		cursor = r.history.Watched(c.name, prefix, cursor, response)
		r.count("watch responses")
		if rand.N(20) == 0 {
			_ = watcher.RequestProgress(ctx)
		}
	}
}

package packages

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/ordering"

	"detcd.io/conformance/internal/ensemble"
	"detcd.io/conformance/internal/lines"
	"detcd.io/conformance/internal/pair"
)

// compareOrdering runs a client that switches between members, once on an etcd cluster and once on a detcd cluster.
func compareOrdering(ctx context.Context, binaries pair.Binaries, root string) (same int, difference string) {
	ctx, cancel := context.WithTimeout(ctx, scenarioTimeout)
	defer cancel()
	var transcripts [2][]string
	var wg sync.WaitGroup
	for i, kind := range []string{"e", "d"} {
		wg.Go(func() {
			t := &recorder{ctx: ctx}
			defer t.close()
			err := orderingScenario(t, binaries, kind, filepath.Join(root, "ordering", kind))
			if err = errors.Join(err, ctx.Err()); err != nil {
				t.record("scenario for "+kind, err)
			}
			transcripts[i] = t.lines
		})
	}
	wg.Wait()
	return lines.Compare(transcripts[0], transcripts[1])
}

// switchableKV lets the scenario redirect a client to another server.
type switchableKV struct{ clientv3.KV }

func orderingScenario(t *recorder, binaries pair.Binaries, kind, dir string) error {
	defer os.RemoveAll(dir)
	cluster, err := ensemble.Found(binaries, kind+kind+kind, filepath.Join(dir, "cluster"))
	if err != nil {
		return err
	}
	defer cluster.End()
	// A separate cluster stands in for a lagging member: a restarted member serves only after it has caught up.
	behind, err := ensemble.Found(binaries, kind, filepath.Join(dir, "behind"))
	if err != nil {
		return err
	}
	defer behind.End()
	if err := cluster.Settle(t.ctx); err != nil {
		return err
	}
	var urls []string
	for _, member := range cluster.Members {
		urls = append(urls, "http://"+member.Addr())
	}
	client := t.connect(clientv3.Config{Endpoints: urls}) // round robin
	target := &switchableKV{client.KV}
	errStale := errors.New("stale revision")
	retrying := ordering.NewKV(target, func(clientv3.Op, clientv3.OpResponse, int64) error {
		time.Sleep(time.Millisecond)
		return t.ctx.Err()
	})
	failing := ordering.NewKV(target, func(clientv3.Op, clientv3.OpResponse, int64) error { return errStale })
	switching := ordering.NewKV(target, ordering.NewOrderViolationSwitchEndpointClosure(client))
	read := func(label string, kv clientv3.KV) {
		resp, err := kv.Get(t.ctx, "k", clientv3.WithSerializable())
		if err != nil {
			t.record(label, err)
			return
		}
		t.record(label, resp.Header.Revision, resp.Kvs)
	}

	for i := range 30 {
		if _, err := retrying.Txn(t.ctx).Then(clientv3.OpPut("k", fmt.Sprint(i))).Commit(); err != nil {
			return err
		}
		read("after a write", retrying)
	}
	if err := cluster.Agree(t.ctx); err != nil {
		return err
	}
	cluster.Members[0].Kill()
	for range 6 {
		read("without a member", retrying)
	}
	read("failing client, first read", failing)
	read("switching client, first read", switching)

	target.KV = behind.Members[0].Client.KV
	for _, kv := range []clientv3.KV{failing, switching} {
		read("read from a lagging member", kv)
		_, err := kv.Txn(t.ctx).Then(clientv3.OpGet("k", clientv3.WithSerializable())).Commit()
		t.record("txn on a lagging member", err)
	}
	target.KV = client.KV
	read("read from the cluster again", failing)
	return nil
}

package soak

import (
	"context"
	cryptorand "crypto/rand"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"detcd.io/conformance/internal/soak/history"
)

// keys are sorted, and few, so that requests conflict.
var keys = func() (keys []string) {
	for letter := 'a'; letter <= 'z'; letter++ {
		keys = append(keys, history.Prefix+string(letter))
	}
	return keys
}()

// rejections are the errors which promise that a write had no effect.
var rejections = []string{"too many requests", "there is no connection available", "not enough memory"}

func (r *run) startKV() {
	for _, c := range r.appClients() {
		// Reads have their own loop, so that they continue while writes hang.
		r.repeat(120*ms, 2*time.Second, func(ctx context.Context) { _ = r.read(ctx, c) })
		r.repeat(200*ms, 8*time.Second, func(ctx context.Context) { _ = r.put(ctx, c) })
		r.repeat(300*ms, time.Second, func(ctx context.Context) { r.transact(ctx, c) })
	}
	for _, c := range []*client{r.connect("tenant", byCertificate, r.members...), r.connect("tenant", byPassword, r.proxy)} {
		r.repeat(200*ms, time.Second, func(ctx context.Context) { r.actAsTenant(ctx, c) })
	}
	r.repeat(15*time.Second, 5*time.Second, func(ctx context.Context) {
		// Only recorded revisions may be compacted, or the history would have a gap.
		if _, err := r.root.Compact(ctx, max(1, r.history.Recorded()-rand.Int64N(2000))); err == nil {
			r.count("compactions")
		}
	})
}

func randomText(size int) string {
	data := make([]byte, size)
	cryptorand.Read(data)
	return string(data)
}

// uniqueValue sometimes returns a value that the store compresses or fragments.
func (r *run) uniqueValue() string {
	value := fmt.Sprint(r.values.Add(1), " ")
	switch rand.N(20) {
	case 0:
		return value + randomText(rand.N(20_000))
	case 1, 2:
		return strings.Repeat(value, 1+rand.N(1000))
	}
	return value
}

func (r *run) read(ctx context.Context, c *client) error {
	first, seen := rand.N(len(keys)-4), r.history.Seen()
	options := []clientv3.OpOption{clientv3.WithRange(keys[first+4])}
	var revision int64
	switch rand.N(6) {
	case 0:
		options, seen = append(options, clientv3.WithSerializable()), 0
	case 1:
		revision, seen = max(1, seen-rand.Int64N(1000)), 0
	}
	response, err := c.Get(ctx, keys[first], append(options, clientv3.WithRev(revision))...)
	if err != nil {
		return err
	}
	if revision == 0 {
		revision = response.Header.Revision
	}
	r.history.Read(c.name, keys[first:first+4], response.Kvs, revision, seen)
	r.count("reads")
	return nil
}

func (r *run) put(ctx context.Context, c *client) error {
	write, value := &history.Write{Source: c.name, Put: pick(keys...)}, r.uniqueValue()
	r.history.Begin(write, value)
	response, err := c.Put(ctx, write.Put, value)
	if err != nil {
		r.writeFailed(write, err)
		return err
	}
	r.history.Acknowledged(write, response.Header.Revision)
	r.count("puts")
	return nil
}

func (r *run) transact(ctx context.Context, c *client) {
	order, value := rand.Perm(len(keys)), r.uniqueValue()
	write := &history.Write{Source: c.name, Put: keys[order[0]], Delete: keys[order[1]], Guard: pick(keys...)}
	guard, err := c.Get(ctx, write.Guard, clientv3.WithSerializable(), clientv3.WithKeysOnly())
	if err != nil {
		return
	}
	for _, kv := range guard.Kvs {
		write.GuardRevision = kv.ModRevision
	}
	seen, list := r.history.Seen(), clientv3.OpGet(history.Prefix, clientv3.WithPrefix())
	r.history.Begin(write, value)
	response, err := c.Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(write.Guard), "=", write.GuardRevision)).
		Then(clientv3.OpPut(write.Put, value), clientv3.OpDelete(write.Delete), list).Else(list).Commit()
	switch {
	case err != nil:
		r.writeFailed(write, err)
		return
	case response.Succeeded:
		r.history.Acknowledged(write, response.Header.Revision)
	default:
		r.history.GuardFailed(write, response.Header.Revision)
	}
	listed := response.Responses[len(response.Responses)-1].GetResponseRange()
	r.history.Read(c.name, keys, listed.Kvs, response.Header.Revision, seen)
	r.count("transactions")
}

func (r *run) writeFailed(write *history.Write, err error) {
	for _, rejection := range rejections {
		if strings.Contains(err.Error(), rejection) {
			r.history.Rejected(write, err.Error())
			r.count("writes rejected")
			return
		}
	}
	r.count("writes with an unknown result")
}

// actAsTenant works at its prefix quota, and tries keys for which it has no permission.
func (r *run) actAsTenant(ctx context.Context, c *client) {
	_, _ = c.Put(ctx, fmt.Sprint("/tenant/", rand.N(50)), randomText(rand.N(8000)))
	key := pick(keys...)
	if _, err := c.Do(ctx, pick(clientv3.OpGet(key), clientv3.OpGet(key, clientv3.WithSerializable()), clientv3.OpDelete(key))); err == nil {
		r.fail("permissions: %s had access to %s", c.name, key)
	} else if errors.Is(err, rpctypes.ErrPermissionDenied) {
		r.count("requests denied")
	}
}

// Package recipes holds the code of docs/recipes.md, and checks it under faults.
package recipes

import (
	"context"
	"errors"
	"maps"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

func WithLock(ctx context.Context, client *clientv3.Client, name string, work func(*concurrency.Mutex) error) error {
	session, err := newSession(ctx, client, 15)
	if err != nil {
		return err
	}
	defer session.Close() // revokes the lease, which releases the lock
	mutex := concurrency.NewMutex(session, name)
	if err := mutex.Lock(ctx); err != nil {
		return err
	}
	return work(mutex)
}

// newSession can be cancelled during an outage, and can still revoke its lease after ctx has ended.
func newSession(ctx context.Context, client *clientv3.Client, ttl int) (*concurrency.Session, error) {
	lease, err := client.Grant(ctx, int64(ttl))
	if err != nil {
		return nil, err
	}
	return concurrency.NewSession(client, concurrency.WithLease(lease.ID), concurrency.WithTTL(ttl))
}

var ErrFenced = errors.New("the lock or the leadership was lost")

func FencedPut(ctx context.Context, client *clientv3.Client, fence clientv3.Cmp, key, value string) error {
	response, err := client.Txn(ctx).If(fence).Then(clientv3.OpPut(key, value)).Commit()
	if err == nil && !response.Succeeded {
		return ErrFenced
	}
	return err
}

// WhileLeased runs work until its lease is lost, and then again with a new lease.
func WhileLeased(ctx context.Context, client *clientv3.Client, ttl int, work func(context.Context, *concurrency.Session)) {
	for ; ctx.Err() == nil; time.Sleep(time.Second) {
		session, err := newSession(ctx, client, ttl)
		if err != nil {
			continue
		}
		leased, cancel := context.WithCancel(ctx)
		go func() { <-session.Done(); cancel() }()
		work(leased, session)
		_ = session.Close() // after an error, the lease expires by itself
	}
}

func Lead(ctx context.Context, client *clientv3.Client, ttl int, name, id string, lead func(context.Context, clientv3.Cmp)) {
	WhileLeased(ctx, client, ttl, func(ctx context.Context, session *concurrency.Session) {
		election := concurrency.NewElection(session, name)
		if election.Campaign(ctx, id) != nil {
			return
		}
		fence := clientv3.Compare(clientv3.CreateRevision(election.Key()), "=", election.Rev())
		// Campaign also returns if the lease expired while it was waiting.
		// Without the Get, an etcd member would evaluate the comparison on stale data.
		check := client.Txn(ctx).If(fence).Then(clientv3.OpGet(election.Key()))
		if response, err := check.Commit(); err == nil && response.Succeeded {
			lead(ctx, fence)
		}
	})
}

func Register(ctx context.Context, client *clientv3.Client, ttl int, key, address string) {
	WhileLeased(ctx, client, ttl, func(ctx context.Context, session *concurrency.Session) {
		if _, err := client.Put(ctx, key, address, clientv3.WithLease(session.Lease())); err == nil {
			<-ctx.Done()
		}
	})
}

// Mirror calls onChange with all keys under prefix, at first and after each change.
func Mirror(ctx context.Context, client *clientv3.Client, prefix string, onChange func(map[string]string)) {
	for ; ctx.Err() == nil; time.Sleep(time.Second) {
		list, err := client.Get(ctx, prefix, clientv3.WithPrefix())
		if err != nil {
			continue
		}
		state := map[string]string{}
		for _, kv := range list.Kvs {
			state[string(kv.Key)] = string(kv.Value)
		}
		onChange(maps.Clone(state))
		watching, cancel := context.WithCancel(clientv3.WithRequireLeader(ctx))
		for response := range client.Watch(watching, prefix, clientv3.WithPrefix(), clientv3.WithRev(list.Header.Revision+1)) {
			if response.Err() != nil {
				break // compacted, or the member has no leader
			}
			for _, event := range response.Events {
				if event.Type == clientv3.EventTypeDelete {
					delete(state, string(event.Kv.Key))
				} else {
					state[string(event.Kv.Key)] = string(event.Kv.Value)
				}
			}
			onChange(maps.Clone(state))
		}
		cancel()
	}
}

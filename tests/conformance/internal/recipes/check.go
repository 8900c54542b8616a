package recipes

import (
	"context"
	"errors"
	"fmt"
	"os"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	"detcd.io/conformance/internal/ensemble"
	"detcd.io/conformance/internal/pair"
)

const ttl = 5

// Check runs each recipe through the fault that it must survive, on etcd and on detcd.
func Check(ctx context.Context, binaries pair.Binaries, parent string) error {
	for _, kind := range []string{"e", "d"} {
		dir, err := os.MkdirTemp(parent, kind)
		if err != nil {
			return err
		}
		cluster, err := ensemble.Found(binaries, kind, dir)
		if err != nil {
			return err
		}
		defer cluster.End()
		checks := map[string]func(context.Context, *clientv3.Client) error{
			"lock": checkLock, "election": checkElection, "discovery": checkDiscovery, "compaction": checkCompaction,
		}
		for name, check := range checks {
			ctx, cancel := context.WithTimeout(ctx, time.Minute)
			err := check(ctx, cluster.Members[0].Client)
			cancel()
			if err != nil {
				return fmt.Errorf("%s/%s: %w", kind, name, err)
			}
			fmt.Printf("ok %s/%s\n", kind, name)
		}
	}
	return nil
}

// expire revokes the lease of the oldest key under prefix, without its holder's knowledge.
func expire(ctx context.Context, client *clientv3.Client, prefix string) error {
	list, err := client.Get(ctx, prefix, clientv3.WithFirstCreate()...)
	if err != nil || len(list.Kvs) == 0 {
		return errors.Join(err, errors.New("found no leased key"))
	}
	_, err = client.Revoke(ctx, clientv3.LeaseID(list.Kvs[0].Lease))
	return err
}

func onlySecondWrites(ctx context.Context, client *clientv3.Client, first, second clientv3.Cmp) error {
	if err := FencedPut(ctx, client, first, "data", "stale"); !errors.Is(err, ErrFenced) {
		return fmt.Errorf("the former holder got %v", err)
	}
	return FencedPut(ctx, client, second, "data", "current")
}

func checkLock(ctx context.Context, client *clientv3.Client) error {
	return WithLock(ctx, client, "lock", func(first *concurrency.Mutex) error {
		return errors.Join(expire(ctx, client, "lock"), WithLock(ctx, client, "lock", func(second *concurrency.Mutex) error {
			if second.Header().Revision <= first.Header().Revision {
				return errors.New("the fencing token did not grow")
			}
			return onlySecondWrites(ctx, client, first.IsOwner(), second.IsOwner())
		}))
	})
}

func checkElection(ctx context.Context, client *clientv3.Client) error {
	fences, stopped := make(chan clientv3.Cmp, 9), make(chan string, 9)
	for _, id := range []string{"a", "b"} {
		go Lead(ctx, client, ttl, "election", id, func(ctx context.Context, fence clientv3.Cmp) {
			fences <- fence
			<-ctx.Done()
			stopped <- id
		})
	}
	first := next(ctx, fences)
	err := expire(ctx, client, "election")
	second := next(ctx, fences)
	next(ctx, stopped)
	if err = errors.Join(err, ctx.Err()); err != nil {
		return err
	}
	return onlySecondWrites(ctx, client, first, second)
}

func checkDiscovery(ctx context.Context, client *clientv3.Client) error {
	states, registered := make(chan string, 9), "map[service/a:10.0.0.1]"
	go Mirror(ctx, client, "service/", func(state map[string]string) { states <- fmt.Sprint(state) })
	err := expect(ctx, states, "map[]")
	serving, stop := context.WithCancel(ctx)
	go Register(serving, client, ttl, "service/a", "10.0.0.1")
	err = errors.Join(err, expect(ctx, states, registered), expire(ctx, client, "service/"), expect(ctx, states, "map[]"), expect(ctx, states, registered))
	stop()
	return errors.Join(err, expect(ctx, states, "map[]"))
}

// checkCompaction compacts a delete away between the list and the watch.
func checkCompaction(ctx context.Context, client *clientv3.Client) error {
	_, err := client.Put(ctx, "mirror/old", "1")
	states := make(chan string, 9)
	compact := sync.OnceValue(func() error {
		_, deleteErr := client.Delete(ctx, "mirror/old")
		put, err := client.Put(ctx, "mirror/new", "2")
		if err == nil {
			_, err = client.Compact(ctx, put.Header.Revision)
		}
		return errors.Join(deleteErr, err)
	})
	go Mirror(ctx, client, "mirror/", func(state map[string]string) { states <- fmt.Sprint(state, compact()) })
	return errors.Join(err, expect(ctx, states, "map[mirror/old:1] <nil>"), expect(ctx, states, "map[mirror/new:2] <nil>"))
}

func expect(ctx context.Context, states <-chan string, want string) error {
	if got := next(ctx, states); got != want {
		return fmt.Errorf("got %q, want %q", got, want)
	}
	return nil
}

func next[T any](ctx context.Context, values <-chan T) (value T) {
	select {
	case value = <-values:
	case <-ctx.Done():
	}
	return value
}

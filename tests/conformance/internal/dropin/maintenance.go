package dropin

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"detcd.io/conformance/internal/ensemble"
)

const (
	writers   = 9
	transfers = 100
)

// maintenance transfers leadership and restarts every member under load. No write may fail or be applied twice, and a
// watcher must see each of them.
func maintenance(ctx context.Context, s testEnv) error {
	cluster, err := ensemble.Found(s.Binaries, "ddd", s.dir)
	if err != nil {
		return err
	}
	defer cluster.End()
	return withClient(func(client *clientv3.Client) error {
		var (
			acknowledged atomic.Int64
			stopping     atomic.Bool
			writing      sync.WaitGroup
			failures     = make([]error, writers)
		)
		events := client.Watch(ctx, "k", clientv3.WithRev(1))
		for writer := range writers {
			writing.Go(func() {
				for failures[writer] == nil && !stopping.Load() {
					if _, failures[writer] = client.Put(ctx, "k", "v"); failures[writer] == nil {
						acknowledged.Add(1)
					}
				}
			})
		}
		err := transferAndRestart(ctx, cluster)
		stopping.Store(true)
		writing.Wait()
		if err = errors.Join(err, errors.Join(failures...)); err != nil {
			return err
		}
		found, err := client.Get(ctx, "k")
		if err != nil {
			return err
		}
		if applied := found.Kvs[0].Version; applied != acknowledged.Load() {
			return fmt.Errorf("%d puts were acknowledged, and %d applied", acknowledged.Load(), applied)
		}
		return expectAllEvents(events, acknowledged.Load())
	}, cluster.KeepAddresses()...)
}

func transferAndRestart(ctx context.Context, cluster *ensemble.Cluster) error {
	for number := range transfers {
		if err := cluster.Lead(ctx, cluster.Members[number%3]); err != nil {
			return err
		}
	}
	for _, member := range cluster.Members {
		start := time.Now()
		if _, err := member.Stop(); err != nil {
			return err
		}
		fmt.Printf("dropin: %s stopped in %d ms\n", member.Name, time.Since(start).Milliseconds())
		if err := member.Restart(); err != nil {
			return err
		}
	}
	return nil
}

func expectAllEvents(events clientv3.WatchChan, puts int64) error {
	for seen := int64(0); seen < puts; {
		response, isOpen := <-events
		if !isOpen || response.Err() != nil {
			return fmt.Errorf("the watch ended after %d of %d events: %v", seen, puts, response.Err())
		}
		for _, event := range response.Events {
			if seen++; event.Kv.Version != seen {
				return fmt.Errorf("event %d has version %d", seen, event.Kv.Version)
			}
		}
	}
	return nil
}

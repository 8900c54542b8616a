package leases

import (
	"cmp"
	"context"
	"fmt"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"detcd.io/conformance/internal/twin"
)

// stage is a scenario with its running cluster.
type stage struct {
	scenario
	cluster twin.Stage
}

// renewalRate renews every lease once at the leader, and once at a follower.
func (s stage) renewalRate(ctx context.Context) (string, error) {
	ids := make([]clientv3.LeaseID, s.leases)
	if err := s.grant(ctx, func(index int, id clientv3.LeaseID) error { ids[index] = id; return nil }); err != nil {
		return "", err
	}
	var rates [2]float64
	for index := range rates {
		started := time.Now()
		if err := s.renewAll(ctx, s.cluster.Client(index), ids); err != nil {
			return "", err
		}
		rates[index] = float64(s.leases) / time.Since(started).Seconds()
	}
	return fmt.Sprintf("%.0f renewals/s at the leader, %.0f at a follower", rates[0], rates[1]), nil
}

// renewAll sends the renewals without waiting for responses, as etcd's client does.
func (s stage) renewAll(ctx context.Context, client *clientv3.Client, ids []clientv3.LeaseID) error {
	return concurrently(s.streams, func(first int) error {
		stream, err := pb.NewLeaseClient(client.ActiveConnection()).LeaseKeepAlive(ctx)
		if err != nil {
			return err
		}
		go func() {
			for index := first; index < len(ids); index += s.streams {
				_ = stream.Send(&pb.LeaseKeepAliveRequest{ID: int64(ids[index])}) // Recv reports a failure
			}
		}()
		for index := first; index < len(ids); index += s.streams {
			response, err := stream.Recv()
			if err != nil {
				return err
			}
			if response.ID != int64(ids[index]) || response.TTL != s.ttl {
				return fmt.Errorf("the renewal of lease %d got %v", ids[index], response)
			}
		}
		return nil
	})
}

// expiryRate lets leases with one key each expire together, while one client writes.
func (s stage) expiryRate(ctx context.Context) (string, error) {
	client, ids := s.cluster.Client(0), make([]clientv3.LeaseID, s.leases)
	err := s.grant(ctx, func(index int, id clientv3.LeaseID) error {
		ids[index] = id
		_, err := client.Put(ctx, fmt.Sprint("leased/", index), "", clientv3.WithLease(id))
		return err
	})
	if err != nil {
		return "", err
	}
	due := time.Now().Add(time.Duration(s.ttl) * time.Second)
	if err := s.renewAll(ctx, s.cluster.Client(0), ids); err != nil {
		return "", err
	}
	sleep(ctx, time.Until(due))
	var slowest time.Duration
	for puts := 1; ; puts++ {
		started := time.Now()
		response, err := client.Put(ctx, "load", "")
		if err != nil {
			return "", err
		}
		slowest = max(slowest, time.Since(started))
		// Each key takes one revision when it is created, and one when it expires.
		if int(response.Header.Revision) >= 1+2*s.leases+puts {
			rate := float64(s.leases) / time.Since(due).Seconds()
			return fmt.Sprintf("%.0f expiries/s; the slowest of %d puts took %v", rate, puts, slowest.Round(ms)), nil
		}
		sleep(ctx, 10*ms)
	}
}

// grant grants all leases, and calls granted for each, concurrently.
func (s stage) grant(ctx context.Context, granted func(index int, id clientv3.LeaseID) error) error {
	return concurrently(grantsAtOnce, func(worker int) error {
		for index := worker; index < s.leases; index += grantsAtOnce {
			lease, err := s.cluster.Client(0).Grant(ctx, s.ttl)
			if err == nil {
				err = granted(index, lease.ID)
			}
			if err != nil {
				return fmt.Errorf("grant: %w", err)
			}
		}
		return nil
	})
}

// concurrently runs count calls of work, and returns one of their errors.
func concurrently(count int, work func(int) error) error {
	errs := make([]error, count)
	var group sync.WaitGroup
	for index := range count {
		group.Go(func() { errs[index] = work(index) })
	}
	group.Wait()
	return cmp.Or(errs...)
}

func sleep(ctx context.Context, duration time.Duration) {
	select {
	case <-ctx.Done():
	case <-time.After(duration):
	}
}

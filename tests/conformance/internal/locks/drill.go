package locks

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"go.uber.org/zap"

	"detcd.io/conformance/internal/ensemble"
	"detcd.io/conformance/internal/pair"
)

const (
	drillClients = 4
	// The leadership changes once in each round, and every client must be granted in each.
	round       = 5 * time.Second
	deadlineMin = 20 * time.Millisecond
	deadlineMax = 100 * time.Millisecond
	holdMax     = 30 * time.Millisecond
	// sessionTTL is so long that no lease expires. An overlap can therefore not be excused by one.
	sessionTTL = 600
)

// acquireFunc makes one call, and returns the function that releases the name.
type acquireFunc func(ctx context.Context, via *clientv3.Client, lease int64) (release releaseFunc, err error)

type releaseFunc func(context.Context) error

func acquireLock(ctx context.Context, via *clientv3.Client, lease int64) (releaseFunc, error) {
	client := v3lockpb.NewLockClient(via.ActiveConnection())
	response, err := client.Lock(ctx, &v3lockpb.LockRequest{Name: []byte("lock"), Lease: lease})
	return func(ctx context.Context) error {
		_, err := client.Unlock(ctx, &v3lockpb.UnlockRequest{Key: response.Key})
		return err
	}, err
}

func acquireLeadership(ctx context.Context, via *clientv3.Client, lease int64) (releaseFunc, error) {
	client := v3electionpb.NewElectionClient(via.ActiveConnection())
	response, err := client.Campaign(ctx, &v3electionpb.CampaignRequest{Name: []byte("election"), Lease: lease, Value: []byte("v")})
	return func(ctx context.Context) error {
		_, err := client.Resign(ctx, &v3electionpb.ResignRequest{Leader: response.Leader})
		return err
	}, err
}

// contest is one name, and what its clients have seen.
type contest struct {
	name     string
	acquire  acquireFunc
	holders  atomic.Int32
	overlaps atomic.Int64
	retries  atomic.Int64
	grants   [drillClients]atomic.Int64
}

// contend acquires and releases the name until ctx ends.
func (c *contest) contend(ctx context.Context, index int, anyMember *clientv3.Client, members []*clientv3.Client) {
	for ctx.Err() == nil {
		session, err := concurrency.NewSession(anyMember, concurrency.WithTTL(sessionTTL), concurrency.WithContext(ctx))
		if err != nil {
			continue
		}
		c.contendWithLease(ctx, index, int64(session.Lease()), members)
		session.Orphan()
		_ = ensemble.Until(ctx, "revoke", func(ctx context.Context) error {
			if _, err := anyMember.Revoke(ctx, session.Lease()); !errors.Is(err, rpctypes.ErrLeaseNotFound) {
				return err
			}
			return nil
		})
	}
}

// contendWithLease returns if a release fails. That release may still be applied, and could delete the lease's next lock.
func (c *contest) contendWithLease(ctx context.Context, index int, lease int64, members []*clientv3.Client) {
	for ctx.Err() == nil {
		call, cancel := context.WithTimeout(ctx, deadlineMin+rand.N(deadlineMax-deadlineMin))
		release, err := c.acquire(call, members[rand.N(len(members))], lease)
		cancel()
		if err != nil {
			c.retries.Add(1)
			time.Sleep(time.Millisecond)
			continue
		}
		if c.holders.Add(1) > 1 {
			c.overlaps.Add(1)
		}
		time.Sleep(rand.N(holdMax))
		c.holders.Add(-1)
		c.grants[index].Add(1)
		if release(ctx) != nil {
			return
		}
	}
}

// awaitProgress waits until every client has been granted again.
func (c *contest) awaitProgress(ctx context.Context) error {
	for index := range c.grants {
		before := c.grants[index].Load()
		err := ensemble.Until(ctx, fmt.Sprintf("%s client %d", c.name, index), func(context.Context) error {
			if c.grants[index].Load() == before {
				return errors.New("it is not granted any more")
			}
			return nil
		})
		if err != nil {
			return err
		}
	}
	return nil
}

func (c *contest) report() error {
	var grants []int64
	for index := range c.grants {
		grants = append(grants, c.grants[index].Load())
	}
	fmt.Printf("%s: grants by client %v, %d retries, %d overlaps\n", c.name, grants, c.retries.Load(), c.overlaps.Load())
	if c.overlaps.Load() > 0 {
		return fmt.Errorf("%s had several holders at once", c.name)
	}
	return nil
}

// Drill lets clients with short deadlines contend for a lock and an election through all members, while the leader
// changes. It fails if holders overlap, or a client stops making progress. For kinds, see ensemble.Found.
func Drill(ctx context.Context, binaries pair.Binaries, kinds, dir string, duration time.Duration) error {
	cluster, err := ensemble.Found(binaries, kinds, dir)
	if err != nil {
		return err
	}
	defer cluster.End()
	urls := cluster.KeepAddresses()
	var clients []*clientv3.Client
	for _, endpoints := range [][]string{urls, urls[:1], urls[1:2], urls[2:]} {
		client, err := clientv3.New(clientv3.Config{Endpoints: endpoints, Logger: zap.NewNop()})
		if err != nil {
			return err
		}
		defer client.Close()
		clients = append(clients, client)
	}
	contests := []*contest{{name: "Lock", acquire: acquireLock}, {name: "Campaign", acquire: acquireLeadership}}
	running, stop := context.WithCancel(ctx)
	var wg sync.WaitGroup
	for _, c := range contests {
		for index := range drillClients {
			wg.Go(func() { c.contend(running, index, clients[0], clients[1:]) })
		}
	}
	rounds := 0
	for end := time.Now().Add(duration); err == nil && time.Now().Before(end); rounds++ {
		time.Sleep(round)
		err = errors.Join(changeLeader(ctx, cluster, rounds), contests[0].awaitProgress(ctx), contests[1].awaitProgress(ctx))
	}
	stop()
	wg.Wait()
	fmt.Printf("%d leader changes\n", rounds)
	return errors.Join(err, contests[0].report(), contests[1].report())
}

// changeLeader takes turns with a kill, a transfer and a graceful restart.
func changeLeader(ctx context.Context, cluster *ensemble.Cluster, round int) error {
	if err := cluster.Settle(ctx); err != nil {
		return err
	}
	leader, err := cluster.Leader(ctx)
	if err != nil {
		return err
	}
	switch round % 3 {
	case 0:
		leader.Kill()
	case 1:
		next := (slices.Index(cluster.Members, leader) + 1) % len(cluster.Members)
		return cluster.Lead(ctx, cluster.Members[next])
	default:
		if _, err := leader.Stop(); err != nil {
			return err
		}
	}
	return leader.Restart()
}

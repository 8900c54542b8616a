package soak

import (
	"context"
	"fmt"
	"math/rand/v2"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
)

// heldTTL lets a client renew in time after its gRPC keepalive has detected a paused member.
const heldTTL = 45 * time.Second

func (r *run) startLeases() {
	clients := r.appClients()
	for _, c := range clients {
		for range 4 {
			r.repeat(500*ms, 15*time.Second, func(ctx context.Context) { r.renewAndAbandon(ctx, c) })
		}
		r.repeat(time.Second, 5*time.Second, func(ctx context.Context) { r.incrementUnderLock(ctx, c) })
	}
	holders := []*client{clients[0], r.connect("app", byCertificate, r.members...)}
	for _, holder := range holders {
		r.logBacklog(holder)
	}
	for index := range r.Leases {
		r.repeat(5*time.Second, 24*time.Hour, func(ctx context.Context) { r.hold(ctx, holders[index%len(holders)]) })
	}
}

// hold renews a lease as a controller does. It must survive while a quorum is healthy.
func (r *run) hold(ctx context.Context, c *client) {
	setup, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	lease, err := c.Grant(setup, int64(heldTTL.Seconds()))
	if err != nil {
		return
	}
	_, _ = c.Put(setup, fmt.Sprintf("/app/held/%x", lease.ID), "", clientv3.WithLease(lease.ID))
	responses, err := c.KeepAlive(ctx, lease.ID)
	if err != nil {
		return
	}
	// The client waits only for its dial timeout for the first response.
	if <-responses == nil {
		return
	}
	for range responses {
		r.count("renewals")
	}
	if ctx.Err() == nil {
		r.count("renewed leases lost")
		// Leases are lost by the thousand, so log one per second.
		if now := time.Now().Unix(); r.lastLeaseLoss.Swap(now) != now {
			r.log("%s gave up on lease %x: %s", c.name, lease.ID, r.describeRenewals(c.renewals.Load()))
		}
		if quorum := r.healthyQuorum(heldTTL); quorum != nil && !r.wasThrottledByEtcd(c.renewals.Load()) {
			r.fail("lease: %x was lost, although %v were healthy", lease.ID, quorum)
		}
	}
}

// renewAndAbandon renews a short lease a few times, up to the last moment and beyond.
func (r *run) renewAndAbandon(ctx context.Context, c *client) {
	sent := time.Now()
	lease, err := c.Grant(ctx, 2+rand.Int64N(4))
	if err != nil {
		return
	}
	ttl := time.Duration(lease.TTL) * time.Second
	r.history.Renewed(lease.ID, sent.Add(ttl))
	for index := range 2 {
		_, _ = c.Put(ctx, fmt.Sprintf("/app/leased/%x/%d", lease.ID, index), "", clientv3.WithLease(lease.ID))
	}
	for rand.N(5) > 0 && sleep(ctx, rand.N(ttl*11/10)) {
		deadline := sent.Add(ttl)
		sent = time.Now()
		if _, err := c.KeepAliveOnce(ctx, lease.ID); err != nil {
			break
		}
		// etcd checks the expiry before it takes its lessor's lock. It both renews and revokes a lease that expires in between.
		if r.isMixed() && time.Now().After(deadline) {
			break
		}
		r.history.Renewed(lease.ID, sent.Add(ttl))
	}
	r.count("leases abandoned")
}

// incrementUnderLock checks that no other holder writes between a read and a fenced write.
func (r *run) incrementUnderLock(ctx context.Context, c *client) {
	const counter = "/app/counter"
	lease, err := c.Grant(ctx, 3)
	if err != nil {
		return
	}
	defer c.Revoke(ctx, lease.ID)
	request := &v3lockpb.LockRequest{Name: []byte("/app/lock"), Lease: int64(lease.ID)}
	lock, err := v3lockpb.NewLockClient(c.ActiveConnection()).Lock(ctx, request)
	if err != nil {
		return
	}
	before, err := c.Get(ctx, counter)
	if err != nil || !sleep(ctx, rand.N(200*ms)) {
		return
	}
	response, err := c.Txn(ctx).If(clientv3.Compare(clientv3.Version(string(lock.Key)), ">", 0)).
		Then(clientv3.OpPut(counter, "", clientv3.WithPrevKV())).Commit()
	if err != nil || !response.Succeeded {
		return
	}
	if other := response.Responses[0].GetResponsePut().PrevKv.GetModRevision(); other > before.Header.Revision {
		r.fail("lock: another holder wrote revision %d while %s held it", other, c.name)
	}
	r.count("writes under a lock")
}

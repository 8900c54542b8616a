package locks

import (
	"context"
	"errors"
	"fmt"

	"go.etcd.io/etcd/api/v3/authpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	"detcd.io/conformance/internal/script"
)

// concurrencyPackage uses the client's concurrency package, which does not need the Lock service.
func concurrencyPackage(t *recorder) {
	var sessions [2]*concurrency.Session
	for i := range sessions {
		session, err := concurrency.NewSession(t.client, concurrency.WithTTL(60))
		if err != nil {
			t.record("session", nil, err)
			return
		}
		sessions[i] = session
	}
	record := func(label string, result any) { t.write(label, fmt.Sprint(result)) }
	one, two := concurrency.NewMutex(sessions[0], "mutex"), concurrency.NewMutex(sessions[1], "mutex")
	if err := one.Lock(t.ctx); err != nil {
		t.record("lock", nil, err)
		return
	}
	record("revision", one.Header().Revision)
	record("try", two.TryLock(t.ctx))
	isOwner := func(mutex *concurrency.Mutex) bool {
		response, err := t.client.Txn(t.ctx).If(mutex.IsOwner()).Commit()
		return err == nil && response.Succeeded
	}
	record("owner", isOwner(one))
	locked := make(chan error)
	go func() { locked <- two.Lock(t.ctx) }()
	for count := int64(0); count < 2 && t.ctx.Err() == nil; {
		if found, err := t.client.Get(t.ctx, "mutex/", clientv3.WithPrefix(), clientv3.WithCountOnly()); err == nil {
			count = found.Count
		}
	}
	record("unlock", one.Unlock(t.ctx))
	record("unlock again", one.Unlock(t.ctx))
	if err := <-locked; err != nil {
		t.record("second", nil, err)
		return
	}
	record("revision", two.Header().Revision)
	record("owner", isOwner(two))

	election, rival := concurrency.NewElection(sessions[0], "election"), concurrency.NewElection(sessions[1], "election")
	observing, cancel := context.WithCancel(t.ctx)
	defer cancel()
	seen := rival.Observe(observing)
	value := func() string {
		response := <-seen
		if response == nil {
			return "channel closed"
		}
		return string(response.Kvs[0].Value)
	}
	record("campaign", election.Campaign(t.ctx, "one"))
	record("seen", value())
	record("proclaim", election.Proclaim(t.ctx, "uno"))
	record("seen", value())
	elected := make(chan error)
	go func() { elected <- rival.Campaign(t.ctx, "two") }()
	record("close session", sessions[0].Close())
	record("rival", <-elected)
	record("seen", value())
	record("proclaim", errors.Is(election.Proclaim(t.ctx, "uno"), concurrency.ErrElectionNotLeader))
	record("resign", rival.Resign(t.ctx))
	_, err := rival.Leader(t.ctx)
	record("leader", err)
	record("close session", sessions[1].Close())
	t.awaitKeys("", 0)
}

// users tests locks and elections with permissions on only some names.
//
// No request is canceled here: etcd does not delete the key of an authenticated user who cancels
// (docs/reference/compatibility.md, `lock-given-up`).
func users(t *recorder) {
	for _, name := range []string{script.Root, "worker"} {
		_, userErr := t.client.UserAdd(t.ctx, name, name)
		_, roleErr := t.client.RoleAdd(t.ctx, name)
		_, grantErr := t.client.UserGrantRole(t.ctx, name, name)
		if err := errors.Join(userErr, roleErr, grantErr); err != nil {
			t.record("user", nil, err)
		}
	}
	_, err := t.client.RoleGrantPermission(t.ctx, "worker", "job/", "job0", clientv3.PermissionType(authpb.READWRITE))
	t.write("permission", fmt.Sprint(err))
	_, err = t.client.RoleGrantPermission(t.ctx, "worker", "seen/", "seen0", clientv3.PermissionType(authpb.READ))
	t.write("permission", fmt.Sprint(err))
	t.grant(1, 2)
	_, err = t.client.AuthEnable(t.ctx)
	t.write("enable", fmt.Sprint(err))
	all := func() {
		for _, name := range []string{"job", "seen", "other"} {
			for _, lease := range []int64{0, 1} {
				if name != "job" || lease != 0 { // the key would contain a server-assigned lease ID
					t.send("lock "+name, t.lockRequest(name, lease))
					t.send("campaign "+name, t.campaignRequest(name, lease, "v"))
				}
			}
			t.send("leader of "+name, t.leader(name))
			t.send("unlock "+name, t.unlockRequest(name+"/1"))
		}
	}
	all()
	if err := t.connectAs("worker", "worker"); err != nil {
		t.record("login", nil, err)
		return
	}
	all()
	t.send("lock", t.lockRequest("job", 1))
	second := t.begin("second", t.lockRequest("job", 2))
	t.awaitKeys("job/", 2)
	t.send("unlock", t.unlockRequest("job/1"))
	t.await(second)
}

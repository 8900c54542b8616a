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

// library uses the client's own package, which needs no service for locks.
func library(t *teller) {
	var sessions [2]*concurrency.Session
	for i := range sessions {
		session, err := concurrency.NewSession(t.client, concurrency.WithTTL(60))
		if err != nil {
			t.note("session", nil, err)
			return
		}
		sessions[i] = session
	}
	told := func(what string, said any) { t.write(what, fmt.Sprint(said)) }
	one, two := concurrency.NewMutex(sessions[0], "mutex"), concurrency.NewMutex(sessions[1], "mutex")
	if err := one.Lock(t.ctx); err != nil {
		t.note("lock", nil, err)
		return
	}
	told("revision", one.Header().Revision)
	told("try", two.TryLock(t.ctx))
	isOwner := func(mutex *concurrency.Mutex) bool {
		answer, err := t.client.Txn(t.ctx).If(mutex.IsOwner()).Commit()
		return err == nil && answer.Succeeded
	}
	told("owner", isOwner(one))
	locked := make(chan error)
	go func() { locked <- two.Lock(t.ctx) }()
	for count := int64(0); count < 2 && t.ctx.Err() == nil; {
		if found, err := t.client.Get(t.ctx, "mutex/", clientv3.WithPrefix(), clientv3.WithCountOnly()); err == nil {
			count = found.Count
		}
	}
	told("unlock", one.Unlock(t.ctx))
	told("unlock again", one.Unlock(t.ctx))
	if err := <-locked; err != nil {
		t.note("second", nil, err)
		return
	}
	told("revision", two.Header().Revision)
	told("owner", isOwner(two))

	election, rival := concurrency.NewElection(sessions[0], "election"), concurrency.NewElection(sessions[1], "election")
	observing, cancel := context.WithCancel(t.ctx)
	defer cancel()
	seen := rival.Observe(observing)
	value := func() string {
		answer := <-seen
		if answer == nil {
			return "nothing more"
		}
		return string(answer.Kvs[0].Value)
	}
	told("campaign", election.Campaign(t.ctx, "one"))
	told("seen", value())
	told("proclaim", election.Proclaim(t.ctx, "uno"))
	told("seen", value())
	elected := make(chan error)
	go func() { elected <- rival.Campaign(t.ctx, "two") }()
	told("session ends", sessions[0].Close())
	told("rival", <-elected)
	told("seen", value())
	told("proclaim", errors.Is(election.Proclaim(t.ctx, "uno"), concurrency.ErrElectionNotLeader))
	told("resign", rival.Resign(t.ctx))
	_, err := rival.Leader(t.ctx)
	told("leader", err)
	told("session ends", sessions[1].Close())
	t.keys("", 0)
}

// users have rights to some names.
//
// Nobody gives up here: etcd does not delete the key of a user who went away (docs/reference/compatibility.md, `lock-given-up`).
func users(t *teller) {
	for _, name := range []string{script.Root, "worker"} {
		_, userErr := t.client.UserAdd(t.ctx, name, name)
		_, roleErr := t.client.RoleAdd(t.ctx, name)
		_, grantErr := t.client.UserGrantRole(t.ctx, name, name)
		if err := errors.Join(userErr, roleErr, grantErr); err != nil {
			t.note("user", nil, err)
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
				if name != "job" || lease != 0 { // that would choose a name
					t.ask("lock "+name, t.locking(name, lease))
					t.ask("campaign "+name, t.campaigning(name, lease, "v"))
				}
			}
			t.ask("leader of "+name, t.leader(name))
			t.ask("unlock "+name, t.unlocking(name+"/1"))
		}
	}
	all()
	if err := t.as("worker", "worker"); err != nil {
		t.note("login", nil, err)
		return
	}
	all()
	t.ask("lock", t.locking("job", 1))
	second := t.begin("second", t.locking("job", 2))
	t.keys("job/", 2)
	t.ask("unlock", t.unlocking("job/1"))
	t.ends(second)
}

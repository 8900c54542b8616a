package soak

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// settle checks that the cluster recovers without an operator once it has no faults.
func (r *run) settle() {
	healed, seen, counts := time.Now(), r.history.Seen(), r.currentCounts()
	for _, s := range r.servers() {
		r.eventually("recovery of "+s.name, func(ctx context.Context) error { return r.probe(ctx, s) })
		r.eventually("data of "+s.name, func(ctx context.Context) error {
			response, err := s.root.Get(ctx, "/", clientv3.WithPrefix())
			if err == nil {
				r.history.Read(s.name, nil, response.Kvs, response.Header.Revision, seen)
			}
			return err
		})
	}
	for _, member := range r.members {
		if member.isDamaged.Load() {
			r.revealDamage(member)
		}
	}
	r.eventually("hashes", r.compareHashes)
	r.eventually("lease expiry", func(context.Context) error {
		if ids := r.history.OverdueLeases(healed); len(ids) > 0 {
			return fmt.Errorf("%x are overdue", ids)
		}
		return nil
	})
	for _, member := range r.members {
		r.eventually("readiness of "+member.name, func(ctx context.Context) error { return r.checkReady(ctx, member) })
		if r.ctx.Err() == nil && member.isDamaged.Swap(false) {
			// As an operator would, delete what was set aside, and reset the limit on repairs.
			r.check(member.remove("member.removed*", "member/corrupt.mdb", "member/repairs.json"))
		}
	}
	r.eventually("progress of the clients", func(context.Context) error { return r.checkProgress(counts) })
	r.checkGrowth()
}

// checkProgress fails until each workload has succeeded again. One that only gets errors would pass all its checks.
func (r *run) checkProgress(before map[string]int) error {
	workloads := []string{
		"reads", "puts", "transactions", "watch responses", "leases abandoned", "writes under a lock", "requests denied",
	}
	if r.Leases > 0 {
		workloads = append(workloads, "renewals")
	}
	now := r.currentCounts()
	if stuck := slices.DeleteFunc(workloads, func(name string) bool { return now[name] > before[name] }); len(stuck) > 0 {
		return fmt.Errorf("there were no %q", stuck)
	}
	return nil
}

// revealDamage makes a member read and rewrite its files. Latent damage would otherwise add to that of a later round.
func (r *run) revealDamage(member *server) {
	r.eventually("defragmentation of "+member.name, func(ctx context.Context) error {
		_, err := member.root.maintenance().Defragment(ctx, &pb.DefragmentRequest{})
		return err
	})
	if r.ctx.Err() == nil {
		r.log("restarting %s to reveal latent damage", member)
		defer member.health.impair()()
		r.check(r.restart(member, true, func() error { return nil }))
	}
}

func (r *run) compareHashes(ctx context.Context) error {
	request := &pb.HashKVRequest{Revision: r.history.Recorded()}
	var first *pb.HashKVResponse
	for _, member := range r.members {
		// The read waits for apply.
		if _, err := member.root.Get(ctx, "/probe"); err != nil {
			return fmt.Errorf("%s: %w", member, err)
		}
		switch hash, err := member.root.maintenance().HashKV(ctx, request); {
		case err != nil:
			return fmt.Errorf("%s: %w", member, err)
		case first == nil:
			first = hash
		case hash.CompactRevision != first.CompactRevision:
			return errors.New("the compact revisions differ")
		case hash.Hash != first.Hash:
			r.fail("hashes: %s has %v, but %s has %v", member, hash, r.members[0], first)
		}
	}
	return nil
}

func (r *run) checkReady(ctx context.Context, member *server) error {
	list, err := member.root.MemberList(ctx)
	if err != nil {
		return err
	}
	if len(list.Members) != len(r.members) || slices.ContainsFunc(list.Members, (*pb.Member).GetIsLearner) {
		return fmt.Errorf("the members are %v", list.Members)
	}
	if status, err := member.root.status(ctx); err != nil || len(status.Errors) > 0 {
		return errors.Join(err, fmt.Errorf("its status has the errors %q", status.GetErrors()))
	}
	if member.isCurrent {
		if _, err := member.root.Put(ctx, "/tenant/large", randomText(100_001)); !errors.Is(err, rpctypes.ErrNoSpace) {
			_, _ = member.root.Delete(ctx, "/tenant/large")
			return fmt.Errorf("a put beyond the prefix quota returned %v", err)
		}
	}
	member.mutex.Lock()
	defer member.mutex.Unlock()
	if code, body, err := member.process.Get("/readyz?verbose"); code != http.StatusOK {
		return errors.Join(err, fmt.Errorf("/readyz: %s", body))
	}
	return nil
}

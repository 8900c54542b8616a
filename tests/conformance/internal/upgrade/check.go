package upgrade

import (
	"context"
	"errors"
	"fmt"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"detcd.io/conformance/internal/ensemble"
)

// check verifies the cluster against the acknowledged writes. The load keeps running, so hashes use a fixed revision.
func (p *scenarioRun) check(ctx context.Context) (string, error) {
	if err := p.load.advance(20); err != nil {
		return "", err
	}
	acknowledged := p.load.acknowledged.snapshot()
	var first string
	for i, member := range p.Members {
		hash, err := verifyMember(ctx, member, acknowledged)
		if err != nil {
			return "", fmt.Errorf("%s: %w", member.Name, err)
		}
		if i == 0 {
			first = hash
		}
		if hash != first {
			return "", fmt.Errorf("%s has %s, but %s has %s", p.Members[0].Name, first, member.Name, hash)
		}
	}
	err := ensemble.Until(ctx, "a client's watch", func(context.Context) error { return p.load.watched.snapshot().containAll(acknowledged) })
	if err != nil {
		return "", errors.Join(err, p.load.stop())
	}
	return fmt.Sprintf("%4d writes kept, %s", len(acknowledged), first), p.compact(ctx, acknowledged.maxRevision()/2)
}

// verifyMember checks that a member has every acknowledged write, and returns its hash. It retries errors, but never a
// wrong response.
func verifyMember(ctx context.Context, member *ensemble.Member, acknowledged writes) (string, error) {
	var all *clientv3.GetResponse
	var hash *clientv3.HashKVResponse
	err := ensemble.Until(ctx, "read", func(ctx context.Context) (err error) {
		if all, err = member.Client.Get(ctx, "", clientv3.WithPrefix()); err == nil {
			hash, err = member.Client.HashKV(ctx, member.URL(), acknowledged.maxRevision())
		}
		return err
	})
	if err != nil {
		return "", err
	}
	held := writesOf(all.Kvs)
	if _, ok := held[leasedKey]; !ok {
		return "", errors.New("the key attached to the renewed lease is missing")
	}
	return fmt.Sprintf("hash %08x of revisions %d to %d", hash.Hash, max(hash.CompactRevision, 1), hash.HashRevision), held.containAll(acknowledged)
}

// compact gives the next step a realistic store, with part of the history compacted.
func (p *scenarioRun) compact(ctx context.Context, revision int64) error {
	return ensemble.Until(ctx, "compact", func(ctx context.Context) error {
		if _, err := p.Members[0].Client.Compact(ctx, revision); !errors.Is(err, rpctypes.ErrCompacted) {
			return err
		}
		return nil // compacted by an earlier attempt whose response was lost
	})
}

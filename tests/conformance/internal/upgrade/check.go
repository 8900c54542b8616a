package upgrade

import (
	"context"
	"errors"
	"fmt"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"detcd.io/conformance/internal/ensemble"
)

// check holds the cluster to what clients were told. The load goes on meanwhile, so hashes are of a named revision.
func (p *play) check(ctx context.Context) (string, error) {
	if err := p.load.advance(20); err != nil {
		return "", err
	}
	acknowledged := p.load.acknowledged.soFar()
	var first string
	for i, member := range p.Members {
		hash, err := examine(ctx, member, acknowledged)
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
	err := ensemble.Until(ctx, "a client's watch", func(context.Context) error { return p.load.watched.soFar().include(acknowledged) })
	if err != nil {
		return "", errors.Join(err, p.load.end())
	}
	return fmt.Sprintf("%4d writes kept, %s", len(acknowledged), first), p.compact(ctx, acknowledged.newest()/2)
}

// examine returns the hash of a member that has lost nothing. Only errors are asked again, never a wrong answer.
func examine(ctx context.Context, member *ensemble.Member, acknowledged writes) (string, error) {
	var all *clientv3.GetResponse
	var hash *clientv3.HashKVResponse
	err := ensemble.Until(ctx, "read", func(ctx context.Context) (err error) {
		if all, err = member.Client.Get(ctx, "", clientv3.WithPrefix()); err == nil {
			hash, err = member.Client.HashKV(ctx, member.URL(), acknowledged.newest())
		}
		return err
	})
	if err != nil {
		return "", err
	}
	held := writesOf(all.Kvs)
	if _, has := held[leased]; !has {
		return "", errors.New("the key of a lease that is renewed is missing")
	}
	return fmt.Sprintf("hash %08x of revisions %d to %d", hash.Hash, max(hash.CompactRevision, 1), hash.HashRevision), held.include(acknowledged)
}

// compact lets the next step meet a store as real clusters have it: with some history gone, and some kept.
func (p *play) compact(ctx context.Context, revision int64) error {
	return ensemble.Until(ctx, "compact", func(ctx context.Context) error {
		if _, err := p.Members[0].Client.Compact(ctx, revision); !errors.Is(err, rpctypes.ErrCompacted) {
			return err
		}
		return nil // by an attempt whose answer was lost
	})
}

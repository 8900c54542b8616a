package peers

import (
	"context"
	"fmt"

	clientv3 "go.etcd.io/etcd/client/v3"

	"detcd.io/conformance/internal/ensemble"
	"detcd.io/conformance/internal/pair"
)

// workload reads from and writes to a mixed cluster.
type workload struct {
	*ensemble.Cluster
	puts int
}

// runMixedCluster runs a cluster with an etcd for each `e` and a detcd for each `d` in kinds. Each member becomes
// leader, and each is killed once. It returns the number of successful steps.
func runMixedCluster(ctx context.Context, binaries pair.Binaries, kinds, dir string) (steps int, err error) {
	bootstrapped, err := ensemble.Found(binaries, kinds, dir)
	if err != nil {
		return 0, err
	}
	c := &workload{Cluster: bootstrapped}
	defer c.End()
	for _, member := range c.Members {
		if err := c.Lead(ctx, member); err != nil {
			return steps, fmt.Errorf("transfer leadership to %s: %w", member.Name, err)
		}
		// An etcd leader drops the proposals of a follower that has not heard of the transfer yet.
		if err := c.Settle(ctx); err != nil {
			return steps, err
		}
		if err := c.exercise(ctx); err != nil {
			return steps, fmt.Errorf("while %s leads: %w", member.Name, err)
		}
		steps++
	}
	for i, member := range c.Members {
		if err := c.Lead(ctx, member); err != nil {
			return steps, fmt.Errorf("transfer leadership to %s again: %w", member.Name, err)
		}
		member.Kill()
		if err := c.write(ctx, (i+1)%len(c.Members), 200); err != nil {
			return steps, fmt.Errorf("without %s: %w", member.Name, err)
		}
		if err := member.Restart(); err != nil {
			return steps, err
		}
		if err := c.Agree(ctx); err != nil {
			return steps, fmt.Errorf("after %s restarted: %w", member.Name, err)
		}
		steps++
	}
	more, err := c.proposeEveryKind(ctx)
	return steps + more, err
}

// write retries each put by itself, so that a slow disk does not exhaust one deadline for all of them.
func (c *workload) write(ctx context.Context, via, count int) error {
	for range count {
		c.puts++
		err := ensemble.Until(ctx, "write via "+c.Members[via].Name, func(ctx context.Context) error {
			_, err := c.Members[via].Client.Put(ctx, fmt.Sprint("key ", c.puts%100), fmt.Sprint("value ", c.puts))
			return err
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// exercise writes, reads, and grants and renews leases through every member.
func (c *workload) exercise(ctx context.Context) error {
	for i := range c.Members {
		if err := c.write(ctx, i, 100); err != nil {
			return err
		}
		key := fmt.Sprint("read by ", i)
		if _, err := c.Members[(i+1)%len(c.Members)].Client.Put(ctx, key, fmt.Sprint(c.puts)); err != nil {
			return err
		}
		read, err := c.Members[i].Client.Get(ctx, key)
		if err != nil || len(read.Kvs) != 1 || string(read.Kvs[0].Value) != fmt.Sprint(c.puts) {
			return fmt.Errorf("%s reads %v: %w", c.Members[i].Name, read, err)
		}
		granted, err := c.Members[i].Client.Grant(ctx, 100)
		if err != nil {
			return err
		}
		for j := range c.Members {
			renewed, err := c.Members[j].Client.KeepAliveOnce(ctx, granted.ID)
			if err != nil || renewed.TTL != 100 {
				return fmt.Errorf("keep-alive via %s of a lease granted via %s: %v: %w", c.Members[j].Name, c.Members[i].Name, renewed, err)
			}
			seen, err := c.Members[j].Client.TimeToLive(ctx, granted.ID, clientv3.WithAttachedKeys())
			if err != nil || seen.GrantedTTL != 100 || seen.TTL < 90 {
				return fmt.Errorf("TimeToLive via %s of a lease granted via %s: %v: %w", c.Members[j].Name, c.Members[i].Name, seen, err)
			}
		}
	}
	return c.Agree(ctx)
}

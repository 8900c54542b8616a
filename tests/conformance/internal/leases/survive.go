package leases

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// survive counts a lease as kept if it still exists at the end, and its client has not given it up.
func (s *stage) survive(ctx context.Context) (string, error) {
	urls := s.cluster.KeepAddresses()
	clients := make([]*clientv3.Client, s.streams)
	for index := range clients {
		client, err := clientv3.New(clientv3.Config{Endpoints: []string{urls[index%len(urls)]}, Logger: zap.NewNop()})
		if err != nil {
			return "", err
		}
		defer client.Close()
		clients[index] = client
	}
	ids := make([]clientv3.LeaseID, s.leases)
	channels := make([]<-chan *clientv3.LeaseKeepAliveResponse, s.leases)
	err := s.grant(ctx, func(index int, id clientv3.LeaseID) (err error) {
		ids[index] = id
		// A context that can be cancelled would cost a goroutine per lease.
		channels[index], err = clients[index%s.streams].KeepAlive(context.Background(), id)
		return err
	})
	if err != nil {
		return "", err
	}
	// The streams stay where they are, and may move to any member when they end.
	for _, client := range clients {
		client.SetEndpoints(urls...)
	}
	// Writes make apply wait for the disk.
	go func() {
		for ; ctx.Err() == nil; sleep(ctx, 100*ms) {
			go clients[0].Put(ctx, "load", "")
		}
	}()
	if err := s.disrupt(ctx); err != nil {
		return "", err
	}
	sleep(ctx, time.Duration(s.ttl+10)*time.Second)
	listed, err := clients[0].Leases(ctx)
	if err != nil {
		return "", err
	}
	exists, kept := map[clientv3.LeaseID]bool{}, 0
	for _, lease := range listed.Leases {
		exists[lease.ID] = true
	}
	for index, id := range ids {
		if exists[id] && isOpen(channels[index]) {
			kept++
		}
	}
	result := fmt.Sprintf("kept %d of %d leases", kept, s.leases)
	if kept < s.leases {
		return "", errors.New(result)
	}
	return result, nil
}

func (s *stage) disrupt(ctx context.Context) error {
	s.network.SetRoundTrip(s.roundTrip)
	for index, disk := range s.disks {
		delay := s.fsync
		if index == 0 {
			delay = cmp.Or(s.leaderFsync, s.fsync)
		}
		if err := disk.SetDelay(delay); err != nil {
			return err
		}
	}
	members := s.cluster.Members
	for _, member := range members[:s.restarts] {
		sleep(ctx, 3*time.Second)
		if _, err := member.Stop(); err != nil {
			return err
		}
		if err := member.Restart(); err != nil {
			return err
		}
	}
	for range s.transfers {
		sleep(ctx, time.Second)
		leader, _ := s.cluster.Leader(ctx) // without one, the first member is next
		if err := s.cluster.Lead(ctx, members[(slices.Index(members, leader)+1)%len(members)]); err != nil {
			return err
		}
	}
	return nil
}

func isOpen(responses <-chan *clientv3.LeaseKeepAliveResponse) bool {
	for {
		select {
		case _, open := <-responses:
			if !open {
				return false
			}
		default:
			return true
		}
	}
}

// Faults of a follower that needs snapshots.

package alerts

import (
	"context"
	"fmt"
	"io"
	"net"
	"time"
)

// shortRaftLog makes a member that misses a few dozen writes need a snapshot.
var shortRaftLog = []string{"--snapshot-count=10", "--snapshot-catchup-entries=1"}

// leaveBehind kills the target, and writes until the leader has discarded the entries that it lacks.
func (s *testEnv) leaveBehind(ctx context.Context) error {
	s.target.Kill()
	leader := s.Members[len(s.Members)-1]
	for range 200 {
		if _, err := leader.Client.Put(ctx, "missed", ""); err != nil {
			return err
		}
	}
	return nil
}

func repeatSnapshots(ctx context.Context, s *testEnv) error {
	for snapshots := 1; snapshots <= 4; snapshots++ {
		// After a snapshot, the leader keeps its whole log for 30 s.
		time.Sleep(31 * time.Second)
		if err := s.leaveBehind(ctx); err != nil {
			return err
		}
		if err := s.target.Restart(); err != nil {
			return err
		}
		if err := s.awaitData(ctx, fmt.Sprint("sum(etcd_network_snapshot_send_success) >= ", snapshots)); err != nil {
			return err
		}
	}
	return nil
}

// cutSnapshots puts the target behind a relay that cuts each upload after 1 MB, as a proxy with a size limit does.
func cutSnapshots(ctx context.Context, s *testEnv) error {
	if err := s.putMegabytes(ctx, "large/", 4); err != nil {
		return err
	}
	if err := s.leaveBehind(ctx); err != nil {
		return err
	}
	err := moveBehindRelay(ctx, s.target, func(downstream net.Conn, to string) {
		defer downstream.Close()
		if upstream, err := net.Dial("tcp", to); err == nil {
			defer upstream.Close()
			go func() { _, _ = io.Copy(downstream, upstream) }()
			_, _ = io.CopyN(upstream, downstream, 1_000_000)
		}
	})
	if err != nil {
		return err
	}
	// It cannot become ready.
	return s.target.Launch()
}

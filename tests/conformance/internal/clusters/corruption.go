package clusters

import (
	"context"
	"errors"
	"fmt"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"detcd.io/conformance/internal/ensemble"
)

// Both have the same length, so only a value changes, as with silent disk corruption.
var (
	written   = []byte("what was written")
	corrupted = []byte("what was w~itten")
)

// hashCheckWait is long enough for the leader to run several corruption checks.
const hashCheckWait = 5 * time.Second

// corruption makes the first member the leader. Its corruption check must pass on consistent members, and then detect
// that the last member is corrupt.
func corruption(ctx context.Context, t *recorder) error {
	if err := t.Lead(ctx, t.Members[0]); err != nil {
		return err
	}
	client := t.Members[0].Client
	for i := range 30 {
		put, err := client.Put(ctx, fmt.Sprint("key", i%7), string(written))
		if err != nil {
			return err
		}
		if i%10 == 9 {
			if _, err := client.Compact(ctx, put.Header.Revision-2); err != nil {
				return err
			}
		}
	}
	time.Sleep(hashCheckWait)
	corruptMembers, err := t.corruptMembers(ctx)
	t.record("CORRUPT alarms with consistent data", err, corruptMembers)

	last := t.Members[2]
	if _, err := last.Stop(); err != nil {
		return err
	}
	if err := last.Diverge(written, corrupted); err != nil {
		return err
	}
	if err := last.Restart(); err != nil {
		return err
	}
	// From here on, the alarm may be raised at any moment and reject these requests.
	if put, err := client.Put(ctx, "another", "one"); err == nil {
		_, _ = client.Compact(ctx, put.Header.Revision)
	}
	// At the compaction revision, members report the hash computed by the compaction, not that of their current data.
	_, _ = client.Put(ctx, "another", "two")
	err = ensemble.Until(ctx, "wait for a CORRUPT alarm on the last member", func(ctx context.Context) error {
		corruptMembers, err := t.corruptMembers(ctx)
		if err == nil && len(corruptMembers) == 0 {
			err = errors.New("no CORRUPT alarm")
		}
		return err
	})
	if err != nil {
		return err
	}
	corruptMembers, err = t.corruptMembers(ctx)
	t.record("CORRUPT alarms with inconsistent data", err, corruptMembers)
	_, err = client.Put(ctx, "another", "three")
	t.record("put", err)
	return nil
}

// corruptMembers returns the indexes of the members with a CORRUPT alarm.
func (t *recorder) corruptMembers(ctx context.Context) ([]int, error) {
	list, err := pb.NewMaintenanceClient(t.Members[0].Client.ActiveConnection()).Alarm(ctx, &pb.AlarmRequest{Action: pb.AlarmRequest_GET})
	if err != nil {
		return nil, err
	}
	var indexes []int
	for _, alarm := range list.Alarms {
		for index := range t.Members {
			id, err := t.id(ctx, index)
			if err != nil {
				return nil, err
			}
			if id == alarm.MemberID && alarm.Alarm == pb.AlarmType_CORRUPT {
				indexes = append(indexes, index)
			}
		}
	}
	return indexes, nil
}

package clusters

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"detcd.io/conformance/internal/ensemble"
)

// Of the same length: only a value changes, as on a disk that returns other bytes than were written.
var (
	written = []byte("what was written")
	rotten  = []byte("what was w~itten")
)

// comparisons is the time in which a leader compares members a few times.
const comparisons = 5 * time.Second

// corruption has a leader of the first kind compare members that hold the same, and then one of the last kind that does not.
func corruption(ctx context.Context, t *telling) error {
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
	time.Sleep(comparisons)
	accused, err := t.accused(ctx)
	t.tell("accused of holding the same", err, accused)

	last := t.Members[2]
	if _, err := last.Stop(); err != nil {
		return err
	}
	if err := spoil(last); err != nil {
		return err
	}
	if err := last.Restart(); err != nil {
		return err
	}
	// From now on the alarm may come at any moment, and refuse these.
	if put, err := client.Put(ctx, "another", "one"); err == nil {
		_, _ = client.Compact(ctx, put.Header.Revision)
	}
	// Right at a compaction members tell what that has counted, which is not what they hold.
	_, _ = client.Put(ctx, "another", "two")
	err = ensemble.Until(ctx, "accuse the last member", func(ctx context.Context) error {
		accused, err := t.accused(ctx)
		if err == nil && len(accused) == 0 {
			err = errors.New("nobody is accused")
		}
		return err
	})
	if err != nil {
		return err
	}
	accused, err = t.accused(ctx)
	t.tell("accused of holding something else", err, accused)
	_, err = client.Put(ctx, "another", "three")
	t.tell("put", err)
	return nil
}

// accused are the members with an alarm, by their places.
func (t *telling) accused(ctx context.Context) ([]int, error) {
	list, err := pb.NewMaintenanceClient(t.Members[0].Client.ActiveConnection()).Alarm(ctx, &pb.AlarmRequest{Action: pb.AlarmRequest_GET})
	if err != nil {
		return nil, err
	}
	var places []int
	for _, alarm := range list.Alarms {
		for place := range t.Members {
			id, err := t.id(ctx, place)
			if err != nil {
				return nil, err
			}
			if id == alarm.MemberID && alarm.Alarm == pb.AlarmType_CORRUPT {
				places = append(places, place)
			}
		}
	}
	return places, nil
}

// spoil changes a value in the store of a stopped member.
func spoil(member *ensemble.Member) error {
	path := filepath.Join(member.DataDir(), "member", "snap", "db")
	if member.Kind == ensemble.Detcd {
		path = filepath.Join(member.DataDir(), "member", "lmdb", "data.mdb")
	}
	data, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	if !bytes.Contains(data, written) {
		return fmt.Errorf("%s does not have the value", path)
	}
	return os.WriteFile(path, bytes.ReplaceAll(data, written, rotten), 0o600)
}

package memory

import (
	"bytes"
	"context"
	"fmt"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	grpcstatus "google.golang.org/grpc/status"
)

// A scenario is prepared, then run while the member is measured. run returns the outcome that its client saw.
type scenario struct {
	name    string
	prepare func(context.Context, *harness) error
	run     func(context.Context, *harness) (string, error)
	// measuresStartup is set if the measured operation is the member's start, the last step of prepare.
	measuresStartup bool
}

var scenarios = []scenario{
	{name: "ranges", prepare: fillForRanges, run: readManyRanges},
	{name: "delete", prepare: fillForDelete, run: deleteUnderStalledWatchers},
	{name: "overwrite", prepare: noSetup, run: overwrite},
	{name: "restart", prepare: overwriteAndRestart, run: idle, measuresStartup: true},
	{name: "empty-ops", prepare: noSetup, run: sendEmptyOperations},
}

var prefix, prefixEnd = []byte("k/"), []byte("k0")

// indexBytesPerKey bounds a short key in detcd's index once it has a history: slot, key, history and two changes.
const indexBytesPerKey = 144

func noSetup(context.Context, *harness) error { return nil }

func idle(context.Context, *harness) (string, error) {
	time.Sleep(2 * time.Second)
	return "", nil
}

func (s *harness) fill(ctx context.Context, keys, valueBytes int) error {
	value := bytes.Repeat([]byte("v"), valueBytes)
	s.indexBytes = keys * indexBytesPerKey
	for next := 0; next < keys; {
		var txn pb.TxnRequest
		for ; next < keys && len(txn.Success) < min(1000, mib/valueBytes); next++ {
			put := &pb.PutRequest{Key: fmt.Appendf(nil, "%s%08d", prefix, next), Value: value}
			txn.Success = append(txn.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}})
		}
		if _, err := s.kv.Txn(ctx, &txn); err != nil {
			return err
		}
	}
	return nil
}

func describeOutcome(err error) string {
	if err == nil {
		return "ok"
	}
	return fmt.Sprintf("%s: %.48s", grpcstatus.Code(err), grpcstatus.Convert(err).Message())
}

func fillForRanges(ctx context.Context, s *harness) error { return s.fill(ctx, 5_000*s.scale, 10_000) }

// readManyRanges sends one read-only transaction of 40 ranges over all keys.
func readManyRanges(ctx context.Context, s *harness) (string, error) {
	var txn pb.TxnRequest
	for range 40 {
		all := &pb.RangeRequest{Key: prefix, RangeEnd: prefixEnd}
		txn.Success = append(txn.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: all}})
	}
	_, err := s.kv.Txn(ctx, &txn)
	return describeOutcome(err), nil
}

func fillForDelete(ctx context.Context, s *harness) error { return s.fill(ctx, 300_000*s.scale, 190) }

// deleteUnderStalledWatchers deletes all keys while 20 watchers with PrevKv are stalled. Then one of them reads.
func deleteUnderStalledWatchers(ctx context.Context, s *harness) (string, error) {
	var streams []pb.Watch_WatchClient
	for range 20 {
		stream, err := pb.NewWatchClient(s.connect()).Watch(ctx)
		if err != nil {
			return "", err
		}
		create := &pb.WatchCreateRequest{Key: prefix, RangeEnd: prefixEnd, PrevKv: true}
		if err = stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}); err != nil {
			return "", err
		}
		if _, err = stream.Recv(); err != nil {
			return "", err
		}
		streams = append(streams, stream)
	}
	deleted, err := s.kv.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: prefix, RangeEnd: prefixEnd})
	if err != nil {
		return "", err
	}
	time.Sleep(5 * time.Second)
	response, err := streams[0].Recv()
	if err != nil {
		return "", err
	}
	for _, event := range response.Events {
		if event.PrevKv == nil {
			return "", fmt.Errorf("%s has no previous value", event.Kv.Key)
		}
	}
	if int64(len(response.Events)) != deleted.Deleted {
		return "", fmt.Errorf("%d events for %d deleted keys: %s", len(response.Events), deleted.Deleted, response.CancelReason)
	}
	return fmt.Sprintf("%d events in one response", deleted.Deleted), nil
}

// overwrite repeatedly puts 1 MB to one key, and compacts after every 100 puts.
func overwrite(ctx context.Context, s *harness) (string, error) {
	value := bytes.Repeat([]byte("v"), 1_000_000)
	for nth := range 1_200 * s.scale {
		put, err := s.kv.Put(ctx, &pb.PutRequest{Key: prefix, Value: value})
		if err == nil && nth%100 == 99 {
			_, err = s.kv.Compact(ctx, &pb.CompactionRequest{Revision: put.Header.Revision})
		}
		if err != nil {
			return "", err
		}
	}
	_, err := idle(ctx, s)
	return "ok", err
}

func overwriteAndRestart(ctx context.Context, s *harness) error {
	if _, err := overwrite(ctx, s); err != nil {
		return err
	}
	return s.cluster.Crash(0)
}

// sendEmptyOperations sends s.scale concurrent 2 MB transactions of a million empty operations each.
func sendEmptyOperations(ctx context.Context, s *harness) (string, error) {
	txn := pb.TxnRequest{Success: make([]*pb.RequestOp, 1_000_000)}
	for nth := range txn.Success {
		txn.Success[nth] = &pb.RequestOp{}
	}
	outcomes := make(chan error)
	for range s.scale {
		go func() {
			_, err := s.kv.Txn(ctx, &txn)
			outcomes <- err
		}()
	}
	var last error
	for range s.scale {
		last = <-outcomes
	}
	return describeOutcome(last), nil
}

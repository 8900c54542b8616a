package memory

import (
	"bytes"
	"context"
	"fmt"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	grpcstatus "google.golang.org/grpc/status"
)

// A scenario is prepared, and then played while the member is measured. Playing returns what its client saw.
type scenario struct {
	name    string
	prepare func(context.Context, *stage) error
	play    func(context.Context, *stage) (string, error)
	// startsLate says that the last step of the preparation, a start, is what is measured.
	startsLate bool
}

var scenarios = []scenario{
	{name: "ranges", prepare: fillForRanges, play: readManyRanges},
	{name: "delete", prepare: fillForDelete, play: deleteUnderStalledWatchers},
	{name: "overwrite", prepare: nothing, play: overwrite},
	{name: "restart", prepare: overwriteAndRestart, play: idle, startsLate: true},
	{name: "empty-ops", prepare: nothing, play: sendEmptyOperations},
}

var prefix, prefixEnd = []byte("k/"), []byte("k0")

// indexBytesPerKey bounds a short key in detcd's index once it has a history: slot, key, history and two changes.
const indexBytesPerKey = 144

func nothing(context.Context, *stage) error { return nil }

func idle(context.Context, *stage) (string, error) {
	time.Sleep(2 * time.Second)
	return "", nil
}

func (s *stage) fill(ctx context.Context, keys, valueBytes int) error {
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

func told(err error) string {
	if err == nil {
		return "answered"
	}
	return fmt.Sprintf("%s: %.48s", grpcstatus.Code(err), grpcstatus.Convert(err).Message())
}

func fillForRanges(ctx context.Context, s *stage) error { return s.fill(ctx, 5_000*s.scale, 10_000) }

// readManyRanges sends one read-only transaction of 40 ranges over all keys.
func readManyRanges(ctx context.Context, s *stage) (string, error) {
	var txn pb.TxnRequest
	for range 40 {
		all := &pb.RangeRequest{Key: prefix, RangeEnd: prefixEnd}
		txn.Success = append(txn.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: all}})
	}
	_, err := s.kv.Txn(ctx, &txn)
	return told(err), nil
}

func fillForDelete(ctx context.Context, s *stage) error { return s.fill(ctx, 300_000*s.scale, 190) }

// deleteUnderStalledWatchers deletes all keys while 20 watchers of previous values do not read. Then one of them does.
func deleteUnderStalledWatchers(ctx context.Context, s *stage) (string, error) {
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

// overwrite puts 1 MB into one key again and again, and compacts after every hundred.
func overwrite(ctx context.Context, s *stage) (string, error) {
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
	return "answered", err
}

func overwriteAndRestart(ctx context.Context, s *stage) error {
	if _, err := overwrite(ctx, s); err != nil {
		return err
	}
	s.stop()
	return s.start()
}

// sendEmptyOperations sends 2 MB transactions of a million empty operations, as many at once as the scale says.
func sendEmptyOperations(ctx context.Context, s *stage) (string, error) {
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
	return told(last), nil
}

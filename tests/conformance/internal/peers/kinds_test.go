package peers

import (
	"path/filepath"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/storage/wal"
	rpb "go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"
	"google.golang.org/protobuf/proto"
)

func TestCheckEveryKindReportsMissingKinds(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "wal")
	log, err := wal.Create(zap.NewNop(), dir, mustMarshal(&pb.Metadata{NodeID: proto.Uint64(1), ClusterID: proto.Uint64(1)}))
	if err != nil {
		t.Fatal(err)
	}
	entry := &rpb.Entry{Term: proto.Uint64(1), Index: proto.Uint64(1), Data: mustMarshal(&pb.InternalRaftRequest{Put: &pb.PutRequest{Key: []byte("a")}})}
	if err := log.Save(&rpb.HardState{Term: proto.Uint64(1), Vote: proto.Uint64(1), Commit: proto.Uint64(1)}, []*rpb.Entry{entry}); err != nil {
		t.Fatal(err)
	}
	if err := log.Close(); err != nil {
		t.Fatal(err)
	}
	missing := checkEveryKind(dir)
	if missing == nil || !strings.Contains(missing.Error(), "auth_status") || strings.Contains(missing.Error(), "with put;") {
		t.Errorf("unexpected result for a WAL with one put: %v", missing)
	}
}

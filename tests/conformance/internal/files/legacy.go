package files

import (
	"fmt"
	"os"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/storage/wal"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
)

// BackTo35 rewrites a stopped member's WAL as if etcd 3.5 had started it: the member attributes and the cluster version
// become v2 store requests. If path is not empty, the last entry becomes a v2 put to that path.
func BackTo35(dir, path string) error {
	log, err := Read(dir)
	if err != nil {
		return err
	}
	converted := 0
	for _, entry := range log.Entries {
		isConverted, err := convertToV2(entry)
		if err != nil {
			return err
		}
		if isConverted {
			converted++
		}
	}
	if converted < 2 {
		return fmt.Errorf("only %d of %d entries set member attributes or the cluster version", converted, len(log.Entries))
	}
	if path != "" {
		last := log.Entries[len(log.Entries)-1]
		last.Data = v2Put(1, path, "value")
	}
	if err := os.RemoveAll(dir); err != nil {
		return err
	}
	written, err := wal.Create(zap.NewNop(), dir, log.Metadata)
	if err != nil {
		return err
	}
	defer written.Close()
	return written.Save(log.State, log.Entries)
}

// convertToV2 replaces the entry's request with its v2 equivalent, if it has one.
func convertToV2(entry *raftpb.Entry) (bool, error) {
	if entry.GetType() != raftpb.EntryType_EntryNormal {
		return false, nil
	}
	var request pb.InternalRaftRequest
	if err := proto.Unmarshal(entry.GetData(), &request); err != nil {
		return false, err
	}
	id := request.GetHeader().GetID()
	if set := request.GetClusterMemberAttrSet(); set != nil {
		attributes := fmt.Sprintf(`{"name":%q,"clientURLs":[%q]}`, set.GetMemberAttributes().GetName(), set.GetMemberAttributes().GetClientUrls()[0])
		entry.Data = v2Put(id, fmt.Sprintf("/0/members/%x/attributes", set.GetMember_ID()), attributes)
		return true, nil
	}
	if request.GetClusterVersionSet() != nil {
		entry.Data = v2Put(id, "/0/version", "3.5.0")
		return true, nil
	}
	return false, nil
}

// v2Put encodes a v2 store request: ID, method, path and value.
func v2Put(id uint64, path, value string) []byte {
	out := protowire.AppendVarint(protowire.AppendTag(nil, 1, protowire.VarintType), id)
	for i, text := range []string{"PUT", path, value} {
		out = protowire.AppendString(protowire.AppendTag(out, protowire.Number(2+i), protowire.BytesType), text)
	}
	return out
}

package generate

import (
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"detcd.io/conformance/internal/script"
)

func TestWithUsersCoversAllMethodsAndCredentials(t *testing.T) {
	seen := map[string]bool{}
	for seed := range uint64(3) {
		g := WithUsers(seed, script.UsersTLS)
		for i := range int64(3000) {
			op := g.Next(i)
			record(seen, op)
			token, _, _ := strings.Cut(op.As.Token, " ")
			seen["token "+token] = true
			seen["certificate "+op.As.Certificate] = true
			if op.As == (script.As{}) {
				seen["nobody"] = true
			}
		}
	}
	wanted := []string{
		"nobody", "token before", "token bearer", "token =nonsense", "token alice", "certificate bob", "certificate nobody",
		"range", "range-stream", "put", "delete-range", "txn", "third level", "inverted", "watch", "compact", "alarm", "status", "hash-kv", "member-list",
		"lease-grant", "lease-revoke", "lease-keep-alive", "lease-time-to-live", "lease-leases",
		"Maintenance/Defragment", "Maintenance/Snapshot", "Maintenance/MoveLeader", "Maintenance/Downgrade", "Maintenance/Hash",
		"Cluster/MemberAdd", "Cluster/MemberRemove", "Cluster/MemberUpdate", "Cluster/MemberPromote",
	}
	auth := pb.File_rpc_proto.Services().ByName("Auth").Methods()
	for i := range auth.Len() {
		wanted = append(wanted, "Auth/"+string(auth.Get(i).Name()))
	}
	for _, edgeCase := range wanted {
		if !seen[edgeCase] {
			t.Errorf("never generated: %s", edgeCase)
		}
	}
}

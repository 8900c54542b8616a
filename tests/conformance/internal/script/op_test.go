package script

import (
	"path/filepath"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

func TestScriptRoundTrip(t *testing.T) {
	ops := []Op{
		{Kind: Put, Via: Client, Request: &pb.PutRequest{Key: []byte("a\x00\xff"), Value: []byte{0, 1, 2}, Lease: -3}},
		{Kind: Kill, Via: Stub},
		{Kind: Txn, Via: Stub, Request: &pb.TxnRequest{
			Compare: []*pb.Compare{{Target: 9, Key: []byte("k"), TargetUnion: &pb.Compare_Value{Value: []byte("v")}}},
			Success: []*pb.RequestOp{{}, {Request: &pb.RequestOp_RequestTxn{RequestTxn: &pb.TxnRequest{}}}},
		}},
		{Kind: Range, Via: Stub, Request: &pb.RangeRequest{SortOrder: 7, Limit: -1, RangeEnd: []byte{0}}},
		{Kind: "Auth/UserAdd", Via: Stub, As: As{Token: Keeper, Certificate: "alice"}, Request: &pb.AuthUserAddRequest{Name: "bob"}},
	}
	path := filepath.Join(t.TempDir(), "script.json")
	if err := Write(path, Script{Setting: "tls", Ops: ops}); err != nil {
		t.Fatal(err)
	}
	read, err := Read(path)
	if err != nil {
		t.Fatal(err)
	}
	if read.Setting != "tls" {
		t.Errorf("the setting is %q", read.Setting)
	}
	got := read.Ops
	if len(got) != len(ops) {
		t.Fatalf("wrote %d operations, read %d", len(ops), len(got))
	}
	for i := range ops {
		if got[i].Kind != ops[i].Kind || got[i].Via != ops[i].Via || got[i].As != ops[i].As || !proto.Equal(got[i].Request, ops[i].Request) {
			t.Errorf("operation %d: wrote %v, read %v", i, ops[i], got[i])
		}
	}
}

func TestUnmarshalRejectsUnknownKind(t *testing.T) {
	for _, kind := range []string{"juggle", "Auth/Juggle", "Circus/UserAdd"} {
		var op Op
		if err := op.UnmarshalJSON([]byte(`{"kind":"` + kind + `"}`)); err == nil {
			t.Fatalf("the unknown kind %q was accepted", kind)
		}
	}
}

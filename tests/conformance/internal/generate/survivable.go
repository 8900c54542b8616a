package generate

import pb "go.etcd.io/etcd/api/v3/etcdserverpb"

// survivable clears IgnoreValue and IgnoreLease on the puts of a transaction that also has a from-key delete. The
// duplicate-key check misses such a delete, and etcd exits when the put then looks up the deleted key. detcd rejects
// the transaction with "key not found" (docs/reference/compatibility.md).
func survivable(txn *pb.TxnRequest) *pb.TxnRequest {
	if deletesOpenEnded(txn) {
		clearIgnoreFlags(txn)
	}
	return txn
}

func operations(txn *pb.TxnRequest) []*pb.RequestOp {
	return append(append([]*pb.RequestOp{}, txn.Success...), txn.Failure...)
}

func deletesOpenEnded(txn *pb.TxnRequest) bool {
	for _, op := range operations(txn) {
		if request := op.GetRequestDeleteRange(); request != nil && string(request.RangeEnd) == "\x00" {
			return true
		}
		if inner := op.GetRequestTxn(); inner != nil && deletesOpenEnded(inner) {
			return true
		}
	}
	return false
}

func clearIgnoreFlags(txn *pb.TxnRequest) {
	for _, op := range operations(txn) {
		if put := op.GetRequestPut(); put != nil {
			put.IgnoreValue, put.IgnoreLease = false, false
		}
		if inner := op.GetRequestTxn(); inner != nil {
			clearIgnoreFlags(inner)
		}
	}
}

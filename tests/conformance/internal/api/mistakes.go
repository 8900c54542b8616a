package api

import (
	"encoding/base64"
	"errors"
)

// invalidRequests sends requests that a healthy member rejects.
func invalidRequests(v *session) {
	invalidKVRequests(v)
	invalidLeaseRequests(v)
	invalidMemberRequests(v)
	v.record("InvalidClientAPIVersion", "non-UTF-8 client API version", statusWithHeader(v.ctx, v.member.URL(), "Client-Api-Version", "\xff"))
	v.expect("UnknownMethod", "Maintenance/Downgrade", `{"action":7}`)
	v.expect("WrongDowngradeVersionFormat", "Maintenance/Downgrade", `{"version":"x"}`)
	v.expect("InvalidDowngradeTargetVersion", "Maintenance/Downgrade", `{"version":"3.1"}`)
	for _, alarm := range [][2]string{{"NOSPACE", "NoSpace"}, {"CORRUPT", "Corrupt"}} {
		v.ok("Maintenance/Alarm", `{"action":"ACTIVATE","alarm":%q}`, alarm[0])
		v.expect(alarm[1], "KV/Put", key)
		v.ok("Maintenance/Alarm", `{"action":"DEACTIVATE","alarm":%q}`, alarm[0])
	}
	// The cluster version drops at some point after this, and so does the only valid downgrade target.
	v.call("Maintenance/Downgrade", `{"action":"ENABLE","version":"3.6"}`)
	_, res := v.call("Maintenance/Downgrade", `{"version":"3.6"}`)
	if res.wireError == wireErrors["InvalidDowngradeTargetVersion"] {
		_, res = v.call("Maintenance/Downgrade", `{"version":"3.5"}`)
	}
	v.record("DowngradeInProcess", "Maintenance/Downgrade", res)
}

func invalidKVRequests(v *session) {
	zeros := func(count int) string { return base64.StdEncoding.EncodeToString(make([]byte, count)) }
	v.expect("EmptyKey", "KV/Put", `{}`)
	v.expect("KeyNotFound", "KV/Put", `{"key":"YQ==","ignore_value":true}`)
	v.expect("ValueProvided", "KV/Put", `{"key":"YQ==","value":"YQ==","ignore_value":true}`)
	v.expect("LeaseProvided", "KV/Put", `{"key":"YQ==","lease":1,"ignore_lease":true}`)
	v.expect("RequestTooLarge", "KV/Put", `{"key":"YQ==","value":%q}`, zeros(20_000))
	v.expect("MessageTooLarge", "KV/Put", `{"key":"YQ==","value":%q}`, zeros(600_000))
	v.expect("TooManyOps", "KV/Txn", `{"compare":[%[1]s,%[1]s,%[1]s]}`, key)
	v.expect("DuplicateKey", "KV/Txn", `{"success":[{"request_put":%[1]s},{"request_put":%[1]s}]}`, key)
	v.expect("InvalidSortOption", "KV/Range", `{"key":"YQ==","sort_order":7}`)
	v.expect("StreamSort", "KV/RangeStream", `{"key":"YQ==","sort_order":"DESCEND"}`)
	v.expect("StreamFilter", "KV/RangeStream", `{"key":"YQ==","min_mod_revision":1}`)
	v.ok("KV/Put", key)
	v.ok("KV/Compact", `{"revision":2}`)
	v.expect("Compacted", "KV/Range", `{"key":"YQ==","revision":1}`)
	v.expect("FutureRev", "KV/Range", `{"key":"YQ==","revision":3}`)
	v.expect("EmptyWatcherRange", "Watch/Watch", `{"create_request":{"key":"Yg==","range_end":"YQ=="}}`)
	v.expect("NegativeStart", "Watch/Watch", `{"create_request":{"key":"YQ==","start_revision":-1}}`)
	v.expect("WatcherDuplicateID", "Watch/Watch", "%[1]s\n%[1]s", `{"create_request":{"key":"YQ==","watch_id":1}}`)
}

// invalidLeaseRequests also covers locks and elections.
func invalidLeaseRequests(v *session) {
	v.expect("LeaseNotFound", "Lease/LeaseRevoke", `{"ID":1}`)
	v.expect("LeaseTTLTooLarge", "Lease/LeaseGrant", `{"TTL":9000000001}`)
	v.ok("Lease/LeaseGrant", `{"ID":1,"TTL":1000}`)
	v.ok("Lease/LeaseGrant", `{"ID":2,"TTL":1000}`)
	v.expect("LeaseExist", "Lease/LeaseGrant", `{"ID":1,"TTL":1000}`)
	v.expect("ElectionNoLeader", "Election/Leader", `{"name":"YQ=="}`)
	v.expect("ElectionNotLeader", "Election/Proclaim", `{"leader":{"name":"YQ==","key":"YS8x","rev":1,"lease":1}}`)
	v.expect("NoLeaderKey", "Election/Resign", `{}`)

	v.ok("Lock/Lock", `{"name":"YQ==","lease":1}`)
	second := v.callAsync(v.member, "Lock/Lock", `{"name":"YQ==","lease":2}`)
	if !v.until(func() bool { _, res := v.call("KV/Range", `{"key":"YS8y"}`); return res.field("count") == "1" }) {
		v.check(errors.New("the lock waiter's key a/2 was not created"))
	}
	v.ok("Lease/LeaseRevoke", `{"ID":2}`)
	v.ok("Lease/LeaseRevoke", `{"ID":1}`)
	v.expectAny("SessionExpired", second)
}

func invalidMemberRequests(v *session) {
	v.expect("MemberBadURLs", "Cluster/MemberAdd", addLearner, "x")
	v.expect("PeerURLExist", "Cluster/MemberAdd", addLearner, v.member.PeerURL())
	v.expect("MemberNotFound", "Cluster/MemberRemove", `{"ID":7}`)
	v.expect("MemberNotLearner", "Cluster/MemberPromote", `{"ID":%q}`, v.id(v.member))
	v.expect("BadLeaderTransferee", "Maintenance/MoveLeader", `{"targetID":7}`)
	id := v.ok("Cluster/MemberAdd", addLearner, v.unusedPeerURL()).field("member", "ID")
	v.expect("TooManyLearners", "Cluster/MemberAdd", addLearner, v.unusedPeerURL())
	v.expect("LearnerNotReady", "Cluster/MemberPromote", `{"ID":%q}`, id)
	v.ok("Cluster/MemberRemove", `{"ID":%q}`, id)

	// A member ID is derived from the peer URL and the time in seconds, so both requests must fall in the same second.
	var again result
	v.until(func() bool {
		request := `{"isLearner":true,"peerURLs":["` + v.unusedPeerURL() + `"]}`
		_, added := v.call("Cluster/MemberAdd", request)
		_, again = v.call("Cluster/MemberAdd", request)
		v.call("Cluster/MemberRemove", `{"ID":"`+added.field("member", "ID")+`"}`)
		return again.wireError == wireErrors["MemberExist"]
	})
	v.record("MemberExist", "Cluster/MemberAdd", again)
}

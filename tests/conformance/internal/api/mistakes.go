package api

import (
	"encoding/base64"
	"errors"
)

// mistakes are what a sound member refuses.
func mistakes(v *visit) {
	wrongKeys(v)
	wrongLeases(v)
	wrongMembers(v)
	v.note("InvalidClientAPIVersion", "a version that is no text", withHeader(v.ctx, v.member.URL(), "Client-Api-Version", "\xff"))
	v.gets("UnknownMethod", "Maintenance/Downgrade", `{"action":7}`)
	v.gets("WrongDowngradeVersionFormat", "Maintenance/Downgrade", `{"version":"x"}`)
	v.gets("InvalidDowngradeTargetVersion", "Maintenance/Downgrade", `{"version":"3.1"}`)
	for _, alarm := range [][2]string{{"NOSPACE", "NoSpace"}, {"CORRUPT", "Corrupt"}} {
		v.ok("Maintenance/Alarm", `{"action":"ACTIVATE","alarm":%q}`, alarm[0])
		v.gets(alarm[1], "KV/Put", key)
		v.ok("Maintenance/Alarm", `{"action":"DEACTIVATE","alarm":%q}`, alarm[0])
	}
	// The cluster's version falls at some moment after this, and with it the only target that is valid.
	v.ask("Maintenance/Downgrade", `{"action":"ENABLE","version":"3.6"}`)
	_, said := v.ask("Maintenance/Downgrade", `{"version":"3.6"}`)
	if said.row == rows["InvalidDowngradeTargetVersion"] {
		_, said = v.ask("Maintenance/Downgrade", `{"version":"3.5"}`)
	}
	v.note("DowngradeInProcess", "Maintenance/Downgrade", said)
}

func wrongKeys(v *visit) {
	zeros := func(count int) string { return base64.StdEncoding.EncodeToString(make([]byte, count)) }
	v.gets("EmptyKey", "KV/Put", `{}`)
	v.gets("KeyNotFound", "KV/Put", `{"key":"YQ==","ignore_value":true}`)
	v.gets("ValueProvided", "KV/Put", `{"key":"YQ==","value":"YQ==","ignore_value":true}`)
	v.gets("LeaseProvided", "KV/Put", `{"key":"YQ==","lease":1,"ignore_lease":true}`)
	v.gets("RequestTooLarge", "KV/Put", `{"key":"YQ==","value":%q}`, zeros(20_000))
	v.gets("MessageTooLarge", "KV/Put", `{"key":"YQ==","value":%q}`, zeros(600_000))
	v.gets("TooManyOps", "KV/Txn", `{"compare":[%[1]s,%[1]s,%[1]s]}`, key)
	v.gets("DuplicateKey", "KV/Txn", `{"success":[{"request_put":%[1]s},{"request_put":%[1]s}]}`, key)
	v.gets("InvalidSortOption", "KV/Range", `{"key":"YQ==","sort_order":7}`)
	v.gets("StreamSort", "KV/RangeStream", `{"key":"YQ==","sort_order":"DESCEND"}`)
	v.gets("StreamFilter", "KV/RangeStream", `{"key":"YQ==","min_mod_revision":1}`)
	v.ok("KV/Put", key)
	v.ok("KV/Compact", `{"revision":2}`)
	v.gets("Compacted", "KV/Range", `{"key":"YQ==","revision":1}`)
	v.gets("FutureRev", "KV/Range", `{"key":"YQ==","revision":3}`)
	v.gets("EmptyWatcherRange", "Watch/Watch", `{"create_request":{"key":"Yg==","range_end":"YQ=="}}`)
	v.gets("NegativeStart", "Watch/Watch", `{"create_request":{"key":"YQ==","start_revision":-1}}`)
	v.gets("WatcherDuplicateID", "Watch/Watch", "%[1]s\n%[1]s", `{"create_request":{"key":"YQ==","watch_id":1}}`)
}

// wrongLeases has locks and elections, too.
func wrongLeases(v *visit) {
	v.gets("LeaseNotFound", "Lease/LeaseRevoke", `{"ID":1}`)
	v.gets("LeaseTTLTooLarge", "Lease/LeaseGrant", `{"TTL":9000000001}`)
	v.ok("Lease/LeaseGrant", `{"ID":1,"TTL":1000}`)
	v.ok("Lease/LeaseGrant", `{"ID":2,"TTL":1000}`)
	v.gets("LeaseExist", "Lease/LeaseGrant", `{"ID":1,"TTL":1000}`)
	v.gets("ElectionNoLeader", "Election/Leader", `{"name":"YQ=="}`)
	v.gets("ElectionNotLeader", "Election/Proclaim", `{"leader":{"name":"YQ==","key":"YS8x","rev":1,"lease":1}}`)
	v.gets("NoLeaderKey", "Election/Resign", `{}`)

	v.ok("Lock/Lock", `{"name":"YQ==","lease":1}`)
	second := v.begin(v.member, "Lock/Lock", `{"name":"YQ==","lease":2}`)
	if !v.until(func() bool { _, said := v.ask("KV/Range", `{"key":"YS8y"}`); return said.field("count") == "1" }) {
		v.check(errors.New("nobody waits for the lock with the key a/2"))
	}
	v.ok("Lease/LeaseRevoke", `{"ID":2}`)
	v.ok("Lease/LeaseRevoke", `{"ID":1}`)
	v.oneGets("SessionExpired", second)
}

func wrongMembers(v *visit) {
	v.gets("MemberBadURLs", "Cluster/MemberAdd", addLearner, "x")
	v.gets("PeerURLExist", "Cluster/MemberAdd", addLearner, v.member.PeerURL())
	v.gets("MemberNotFound", "Cluster/MemberRemove", `{"ID":7}`)
	v.gets("MemberNotLearner", "Cluster/MemberPromote", `{"ID":%q}`, v.id(v.member))
	v.gets("BadLeaderTransferee", "Maintenance/MoveLeader", `{"targetID":7}`)
	id := v.ok("Cluster/MemberAdd", addLearner, v.nowhere()).field("member", "ID")
	v.gets("TooManyLearners", "Cluster/MemberAdd", addLearner, v.nowhere())
	v.gets("LearnerNotReady", "Cluster/MemberPromote", `{"ID":%q}`, id)
	v.ok("Cluster/MemberRemove", `{"ID":%q}`, id)

	// An id comes from the URL and the second of the request, so both must fall into one.
	var again answer
	v.until(func() bool {
		request := `{"isLearner":true,"peerURLs":["` + v.nowhere() + `"]}`
		_, added := v.ask("Cluster/MemberAdd", request)
		_, again = v.ask("Cluster/MemberAdd", request)
		v.ask("Cluster/MemberRemove", `{"ID":"`+added.field("member", "ID")+`"}`)
		return again.row == rows["MemberExist"]
	})
	v.note("MemberExist", "Cluster/MemberAdd", again)
}

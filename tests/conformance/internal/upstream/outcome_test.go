package upstream

import "testing"

func TestOnlyFullyValidatedRunsPass(t *testing.T) {
	const (
		all       = "Linearization success\nWatch validation success\nSerializable validation success\n"
		slow      = "    traffic.go:178: Requiring minimal 100.000000 qps before failpoint injection\n"
		timedOut  = "    main_test.go:142: failed triggering failpoint, err: context deadline exceeded\n"
		canceled  = "    traffic.go:149: Traffic finished before failure was injected: context canceled\n"
		unhealthy = "    main_test.go:142: failed to verify cluster health after failpoint injection\n"
		purged    = "    main_test.go:107: open member/snap/0000000000000002-0000000000000ad4.snap: no such file or directory\n"
		zeroID    = ", diff:\n@type\nData\n  - \t\"\\b\\x00\",\n"
	)
	poll := func(cluster, member string) string {
		return "clusterRevision: " + cluster + ", blackholedMemberRevision: " + member + ", minEntriesToGuarantee: 200\n"
	}
	for _, c := range []struct {
		text      string
		succeeded bool
		want      verdict
	}{
		{all, true, passed},
		{"--- SKIP: TestRobustnessRegression/Issue14370", true, failed},
		{"Linearization success\nSkipping other validations", true, failed},
		{all, false, failed},
		{slow + all, false, inconclusive},
		{"    testing.go:25: Changing working directory\n" + slow + all, false, inconclusive},
		{"Linearization timed out\n    main_test.go:116: linearization: Timeout", false, inconclusive},
		{poll("5", "5") + poll("900", "899") + timedOut, false, inconclusive},
		{poll("5", "5") + poll("5", "5") + timedOut, false, failed},
		{poll("5", "5") + poll("900", "5") + timedOut, false, failed},
		{"panic: Unhandled raft request: header:{ID:1} lease_checkpoint:{", false, inconclusive},
		{"panic: Unhandled raft request: header:{ID:1} alarm:{", false, failed},
		{"mismatching entries on raft index 1" + zeroID, false, inconclusive},
		{"mismatching entries on raft index 1" + zeroID + "Linearization illegal", false, invalid},
		{"mismatching entries on raft index 10" + zeroID, false, invalid},
		{slow, false, failed},
		{purged + all, false, inconclusive},
		{purged, false, failed},
		{purged + unhealthy + all, false, failed},
		{"    main_test.go:107: open member/snap/db: no such file or directory\n" + all, false, failed},
		{poll("5", "5") + poll("900", "899") + timedOut + canceled, false, inconclusive},
		{poll("5", "5") + poll("900", "899") + timedOut + canceled + unhealthy, false, failed},
		{slow + canceled + all, false, failed},
		{unhealthy + "panic: Unhandled raft request: header:{ID:1} lease_checkpoint:{", false, failed},
		{"    main_test.go:113: mismatching entries on raft index 1" + zeroID + "    \t...\n", false, inconclusive},
		{unhealthy + "mismatching entries on raft index 1" + zeroID, false, failed},
		{slow + "    main_test.go:138: failed triggering failpoint\n" + all, false, failed},
		{slow + "Linearization illegal", false, invalid},
		{"    main_test.go:178: hash mismatch, node 1 has\n" + all, false, invalid},
	} {
		if got := judge(c.text, c.succeeded); got.verdict != c.want {
			t.Errorf("%q: got %v, want %v", c.text, got, c.want)
		}
	}
}

package opinion

import "testing"

func grant(id, revision int64) testOp {
	return testOp{request: Request{Grant: &Lease{ID: id}}, outcome: answered(Response{Revision: revision})}
}

func revoke(id, revision int64) testOp {
	return testOp{request: Request{Revoke: &Lease{ID: id}}, outcome: answered(Response{Revision: revision})}
}

func TestLeaseHeaders(t *testing.T) {
	attach := leased(7, put("a", "x", 2))
	cases := map[string]struct {
		history *History
		want    Verdict
	}{
		"revoke with the revision of its deletes": {historyOf(grant(7, 1), attach, revoke(7, 3).at(10, 20), put("b", "y", 4).at(11, 19)), Accepted},
		"revoke with the revision of a later put": {historyOf(grant(7, 1), attach, revoke(7, 4).at(10, 20), put("b", "y", 4).at(11, 19)), Contradicted},
		"revoke with the revision before it":      {historyOf(grant(7, 1), attach, revoke(7, 2), get("a", 3)), Contradicted},
		"revoke without keys":                     {historyOf(grant(7, 1), put("a", "x", 2), revoke(7, 2)), Accepted},
		"revoke without keys, with a revision":    {historyOf(grant(7, 1), put("a", "x", 2), revoke(7, 3)), Contradicted},
		"revoke without a response":               {historyOf(grant(7, 1), attach, revoke(7, 3).lost(), get("a", 3)), Accepted},
		"revoke after expiry":                     {historyOf(grant(7, 1), attach, get("a", 3), revoke(7, 0).rejected(leaseNotFound)), Accepted},
		"two successful revokes":                  {historyOf(grant(7, 1), revoke(7, 1), revoke(7, 1)), Contradicted},
		"put after the revoke":                    {historyOf(grant(7, 1), revoke(7, 1), attach), Contradicted},
		"grant with a stale revision":             {historyOf(put("a", "x", 2), grant(7, 1)), Contradicted},
		"grant with the revision of its use":      {historyOf(grant(7, 2).at(1, 20), attach.at(2, 19)), Contradicted},
	}
	for name, c := range cases {
		if got := Judge(c.history, timeout); got != c.want {
			t.Errorf("%s: %s, want %s", name, got, c.want)
		}
	}
}

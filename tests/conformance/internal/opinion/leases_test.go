package opinion

import "testing"

func grant(id, revision int64) told {
	return told{ask: Request{Grant: &Lease{ID: id}}, outcome: answered(Response{Revision: revision})}
}

func revoke(id, revision int64) told {
	return told{ask: Request{Revoke: &Lease{ID: id}}, outcome: answered(Response{Revision: revision})}
}

func TestLeaseHeaders(t *testing.T) {
	attach := leased(7, put("a", "x", 2))
	cases := map[string]struct {
		history *History
		want    Verdict
	}{
		"revoke with the revision of its deletes": {story(grant(7, 1), attach, revoke(7, 3).at(10, 20), put("b", "y", 4).at(11, 19)), Accepted},
		"revoke with the revision of a later put": {story(grant(7, 1), attach, revoke(7, 4).at(10, 20), put("b", "y", 4).at(11, 19)), Contradicted},
		"revoke with the revision before it":      {story(grant(7, 1), attach, revoke(7, 2), get("a", 3)), Contradicted},
		"revoke without keys":                     {story(grant(7, 1), put("a", "x", 2), revoke(7, 2)), Accepted},
		"revoke without keys, with a revision":    {story(grant(7, 1), put("a", "x", 2), revoke(7, 3)), Contradicted},
		"revoke without a response":               {story(grant(7, 1), attach, revoke(7, 3).lost(), get("a", 3)), Accepted},
		"revoke after expiry":                     {story(grant(7, 1), attach, get("a", 3), revoke(7, 0).rejected(leaseNotFound)), Accepted},
		"two successful revokes":                  {story(grant(7, 1), revoke(7, 1), revoke(7, 1)), Contradicted},
		"put after the revoke":                    {story(grant(7, 1), revoke(7, 1), attach), Contradicted},
		"grant with a stale revision":             {story(put("a", "x", 2), grant(7, 1)), Contradicted},
		"grant with the revision of its use":      {story(grant(7, 2).at(1, 20), attach.at(2, 19)), Contradicted},
	}
	for name, c := range cases {
		if got := Judge(c.history, patience); got != c.want {
			t.Errorf("%s: %s, want %s", name, got, c.want)
		}
	}
}

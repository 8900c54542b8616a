package opinion

// lifetime has the header revisions of a lease's successful grants and revokes.
// Clients of the simulator grant each lease id once.
type lifetime struct {
	granted, revoked []int64
}

func leaseLifetimes(history *History) map[int64]lifetime {
	lifetimes := map[int64]lifetime{}
	for i := range history.Operations {
		ask, answer := &history.Operations[i].Ask, history.Operations[i].Outcome.Answered
		switch {
		case answer != nil && ask.Grant != nil:
			life := lifetimes[ask.Grant.ID]
			life.granted = append(life.granted, answer.Revision)
			lifetimes[ask.Grant.ID] = life
		case answer != nil && ask.Revoke != nil:
			life := lifetimes[ask.Revoke.ID]
			life.revoked = append(life.revoked, answer.Revision)
			lifetimes[ask.Revoke.ID] = life
		}
	}
	return lifetimes
}

// usesLeaseOutsideLifetime reports a lease that was revoked twice, or a put that
// succeeded before the grant of its lease or after the revoke.
func usesLeaseOutsideLifetime(history *History, lifetimes map[int64]lifetime) bool {
	for _, life := range lifetimes {
		if len(life.revoked) > 1 {
			return true
		}
	}
	for i := range history.Operations {
		put, answer := history.Operations[i].Ask.Put, history.Operations[i].Outcome.Answered
		if put == nil || answer == nil {
			continue
		}
		life := lifetimes[put.Lease]
		if len(life.granted) > 0 && answer.Revision <= life.granted[0] || len(life.revoked) > 0 && answer.Revision > life.revoked[0] {
			return true
		}
	}
	return false
}

// revoke deletes the keys of the lease in one new revision, or in none if it has
// no keys. The header has the store's revision after that.
func (t *trial) revoke(before state, event *event) (bool, any) {
	v := before.view()
	v.endLease(event.Ask.Revoke.ID)
	if v.now() != event.Outcome.Answered.Revision {
		return false, before
	}
	if len(v.order) == 0 {
		return true, before
	}
	if before.told < len(t.tellers[before.revision]) {
		return false, before
	}
	after := before.with(v.changes())
	return t.agrees(after), state{store: after}
}

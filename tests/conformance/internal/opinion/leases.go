package opinion

// lifetime has the header revisions of a lease's successful grants and revokes.
// Clients of the simulator grant each lease id once.
type lifetime struct {
	granted, revoked []int64
}

func leaseLifetimes(history *History) map[int64]lifetime {
	lifetimes := map[int64]lifetime{}
	for i := range history.Operations {
		request, response := &history.Operations[i].Request, history.Operations[i].Outcome.Response
		switch {
		case response != nil && request.Grant != nil:
			span := lifetimes[request.Grant.ID]
			span.granted = append(span.granted, response.Revision)
			lifetimes[request.Grant.ID] = span
		case response != nil && request.Revoke != nil:
			span := lifetimes[request.Revoke.ID]
			span.revoked = append(span.revoked, response.Revision)
			lifetimes[request.Revoke.ID] = span
		}
	}
	return lifetimes
}

// usesLeaseOutsideLifetime reports a lease that was revoked twice, or a put that
// succeeded before the grant of its lease or after the revoke.
func usesLeaseOutsideLifetime(history *History, lifetimes map[int64]lifetime) bool {
	for _, span := range lifetimes {
		if len(span.revoked) > 1 {
			return true
		}
	}
	for i := range history.Operations {
		put, response := history.Operations[i].Request.Put, history.Operations[i].Outcome.Response
		if put == nil || response == nil {
			continue
		}
		span := lifetimes[put.Lease]
		if len(span.granted) > 0 && response.Revision <= span.granted[0] || len(span.revoked) > 0 && response.Revision > span.revoked[0] {
			return true
		}
	}
	return false
}

// revoke deletes the keys of the lease in one new revision, or in none if it has
// no keys. The header has the store's revision after that.
func (t *checker) revoke(before state, event *event) (bool, any) {
	v := before.view()
	v.expireLease(event.Request.Revoke.ID)
	if v.now() != event.Outcome.Response.Revision {
		return false, before
	}
	if len(v.order) == 0 {
		return true, before
	}
	if before.readsDone < len(t.readers[before.revision]) {
		return false, before
	}
	after := before.with(v.changes())
	return t.matchesSerializableReads(after), state{store: after}
}

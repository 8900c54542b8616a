package tools

import clientv3 "go.etcd.io/etcd/client/v3"

func locks(s *harness) {
	s.startServers(s.Detcd, nil)
	s.differs(noLeaseLeft, `ctl lock queue true --ttl 600; ctl lease list`, 0, `^found 0 leases\n$`)
	s.ok(`ctl lock queue -- sh -c 'echo $ETCD_LOCK_KEY $ETCD_LOCK_REV'`, freshLease)
	s.ok(`ctl lock queue --ttl 9000 -- sh -c 'ctl lease timetolive ${ETCD_LOCK_KEY#*/} --keys'`, freshLease, remaining)
	s.fails(`ctl lock queue -- sh -c 'exit 7'`)
	s.failsLocally(`
		ctl lock
		ctl lock queue ./missing
		ctl elect
		ctl elect queue
		ctl elect queue me --listen`)
	for _, held := range [][2]string{
		{`ctl lock queue`, "\n\n"}, {`ctl lock queue -w json`, "\n"}, {`ctl elect queue me`, "me\n"},
		{`ctl elect queue me -w fields`, "Count"}, {`ctl elect queue me -w json`, "\n"},
	} {
		s.longRunning(held[0], func(j *job) result {
			j.await(held[1])
			return j.stop()
		}, freshLease, freshKey)
	}
	s.ok(`ctl get queue --prefix -w json`)
	s.put("vote/1", "first", "vote/2", "second")
	s.longRunning(`ctl elect vote -l`, func(j *job) result {
		j.await("first\n")
		if j.side == s.ours {
			s.record(len(must(j.side.client.Leases(s.ctx)).Leases) == 0, "found a lease, but %s", noLeaseLeft)
		}
		must(j.side.client.Delete(s.ctx, "vote/1"))
		j.await("second\n")
		return j.stop()
	})
	s.shareServer()
	for _, line := range []string{`exec ctl lock queue --ttl 60`, `exec ctl elect queue me`} {
		s.checkExclusion(line, s.theirs, s.ours)
		s.checkExclusion(line, s.ours, s.theirs)
	}
}

// checkExclusion checks that the second client waits for the first. A third one queues and gives up, which leaves the
// second time to acquire the lock wrongly.
func (s *harness) checkExclusion(line string, first, second *side) {
	queue := func(side *side, position int64) *job {
		j := s.start(side, line)
		j.until(func() bool { return must(side.client.Get(s.ctx, "queue/", clientv3.WithPrefix())).Count == position })
		return j
	}
	holder := queue(first, 1)
	holder.await("queue/")
	waiter := queue(second, 2)
	third := queue(s.ours, 3).stop()
	early, held := waiter.printed()+third.stdout, holder.stop()
	waiter.await("queue/")
	next := waiter.stop()
	s.record(early == "" && held.exit == 0 && agree(held, next, freshLease), "%s\ntoo early: %q\nfirst:  %v\nsecond: %v", line, early, held, next)
}

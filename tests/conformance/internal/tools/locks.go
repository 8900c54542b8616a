package tools

import clientv3 "go.etcd.io/etcd/client/v3"

func locks(s *stage) {
	s.twins(s.Detcd, nil)
	s.differs(noLeaseLeft, `ctl lock queue true --ttl 600; ctl lease list`, 0, `^found 0 leases\n$`)
	s.ok(`ctl lock queue -- sh -c 'echo $ETCD_LOCK_KEY $ETCD_LOCK_REV'`, freshLease)
	s.ok(`ctl lock queue --ttl 9000 -- sh -c 'ctl lease timetolive ${ETCD_LOCK_KEY#*/} --keys'`, freshLease, remaining)
	s.fails(`ctl lock queue -- sh -c 'exit 7'`)
	s.wrong(`
		ctl lock
		ctl lock queue ./missing
		ctl elect
		ctl elect queue
		ctl elect queue me --listen`)
	for _, held := range [][2]string{
		{`ctl lock queue`, "\n\n"}, {`ctl lock queue -w json`, "\n"}, {`ctl elect queue me`, "me\n"},
		{`ctl elect queue me -w fields`, "Count"}, {`ctl elect queue me -w json`, "\n"},
	} {
		s.during(held[0], func(j *job) result {
			j.await(held[1])
			return j.stop()
		}, freshLease, freshKey)
	}
	s.ok(`ctl get queue --prefix -w json`)
	s.put("vote/1", "first", "vote/2", "second")
	s.during(`ctl elect vote -l`, func(j *job) result {
		j.await("first\n")
		if j.side == s.ours {
			s.verdict(len(must(j.side.client.Leases(s.ctx)).Leases) == 0, "a lease is there, but %s", noLeaseLeft)
		}
		must(j.side.client.Delete(s.ctx, "vote/1"))
		j.await("second\n")
		return j.stop()
	})
	s.share()
	for _, line := range []string{`exec ctl lock queue --ttl 60`, `exec ctl elect queue me`} {
		s.excludes(line, s.theirs, s.ours)
		s.excludes(line, s.ours, s.theirs)
	}
}

// excludes wants the second to wait for the first. A third one, who gives up, leaves it the time to go wrong.
func (s *stage) excludes(line string, first, second *side) {
	queue := func(side *side, place int64) *job {
		j := s.start(side, line)
		j.until(func() bool { return must(side.client.Get(s.ctx, "queue/", clientv3.WithPrefix())).Count == place })
		return j
	}
	holder := queue(first, 1)
	holder.await("queue/")
	waiter := queue(second, 2)
	third := queue(s.ours, 3).stop()
	early, held := waiter.printed()+third.stdout, holder.stop()
	waiter.await("queue/")
	next := waiter.stop()
	s.verdict(early == "" && held.exit == 0 && agree(held, next, freshLease), "%s\ntoo early: %q\nfirst:  %v\nsecond: %v", line, early, held, next)
}

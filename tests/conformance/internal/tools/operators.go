package tools

import (
	"context"
	"fmt"
	"strings"
	"time"

	"detcd.io/conformance/internal/ensemble"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

func maintenance(s *stage) {
	s.twins(s.Detcd, nil)
	s.fill()
	s.in(every, `ctl endpoint hashkv %w`)
	s.in("simple fields json protobuf", `ctl endpoint health %w`, times)
	s.in("table", `ctl endpoint health %w`, times, widths)
	s.ok(`
		ctl endpoint hashkv --rev 3
		ctl alarm disarm -w json
		ctl snapshot save backup; ls backup*; stat -c %a backup; $ETCDUTL snapshot restore backup; $ETCDUTL hashkv backup`)
	s.fails(`ctl endpoint hashkv --rev 999`)
	s.wrong(`
		ctl snapshot save
		ctl snapshot save missing/backup
		ctl snapshot save backup --endpoints $ENDPOINT,$DEAD`)
	raise := func() {
		for _, side := range s.sides() {
			alarm := &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: 0xabc, Alarm: pb.AlarmType_NOSPACE}
			must(pb.NewMaintenanceClient(side.client.ActiveConnection()).Alarm(s.ctx, alarm))
		}
	}
	for format := range strings.FieldsSeq(every) {
		raise()
		s.in(format, "ctl alarm list %w\nctl alarm disarm %w", alarmGap)
	}
	raise()
	s.fails("ctl put a v\nctl endpoint health\nctl endpoint health -w json", times)
	s.ok(`ctl defrag`, times) // leaves nothing to be written, so sizes stand still
	s.share()
	s.in(every, `ctl endpoint status %w`)
}

func members(s *stage) {
	s.twins(s.Detcd, nil)
	s.in(every, `ctl member list %w`)
	s.ok(`ctl member list --consistency s`)
	s.set("SELF", fmt.Sprintf("%x", must(s.ours.client.MemberList(s.ctx)).Members[0].ID))
	s.in(every, `ctl member update $SELF --peer-urls https://$DEAD %w`)
	for format := range strings.FieldsSeq(every) {
		s.addLearner(format)
		if format == "simple" {
			s.fails(`ctl member promote $LEARNER`)
		}
		s.in(format, `ctl member remove $LEARNER %w`)
	}
	s.fails(`
		ctl member add twice --peer-urls https://$DEAD --learner
		ctl member remove 1
		ctl member update 1 --peer-urls http://$DEAD
		ctl member promote $SELF
		ctl move-leader 1
		ctl downgrade validate 3.4
		ctl downgrade enable x`)
	s.wrong(`
		ctl member add
		ctl member add new
		ctl member add new --peer-urls nonsense
		ctl member remove x
		ctl member update 1
		ctl move-leader x
		ctl downgrade validate`)
	s.in(five, `ctl downgrade validate 3.6 %w`)
	waitForFreshID()
	// Members are listed in the order of their fresh ids.
	s.ok(`ctl member add voter --peer-urls http://$DEAD | tr ',"' '\n\n' | sort`, freshMember)
}

// waitForFreshID waits for the next second: the id of a member that was removed cannot be had again.
func waitForFreshID() {
	time.Sleep(time.Until(time.Now().Truncate(time.Second).Add(time.Second)))
}

// addLearner leaves its id in $LEARNER. An id comes of the second in which it is made, so twins mostly make the same one.
func (s *stage) addLearner(format string) {
	line := `ctl member add new --learner --peer-urls http://$DEAD -w ` + strings.Replace(format, "+", " --hex", 1)
	s.lines = append(s.lines, line)
	for {
		waitForFreshID()
		first, second := s.start(s.theirs, line), s.start(s.ours, line)
		theirs, ours := first.wait(), second.wait()
		ids := map[*side]uint64{}
		for _, side := range s.sides() {
			for _, member := range must(side.client.MemberList(s.ctx)).Members {
				if member.IsLearner {
					ids[side] = member.ID
				}
			}
		}
		if len(ids) < 2 || ids[s.theirs] == ids[s.ours] {
			s.set("LEARNER", fmt.Sprintf("%x", ids[s.ours]))
			s.judge(len(ids) == 2 && agree(theirs, ours), line, theirs, ours)
			return
		}
		for side, id := range ids {
			must(side.client.MemberRemove(s.ctx, id))
		}
	}
}

// cluster is one for both sides, so what a tool changes is undone before the other one runs.
func cluster(s *stage) {
	c := must(ensemble.Found(s.Binaries, "dde", s.dir, "--unsafe-no-fsync", "--election-timeout", "5000"))
	defer c.End()
	first, second := c.Members[0], c.Members[1]
	check(c.Lead(s.ctx, first))
	check(c.Settle(s.ctx))
	s.set("ENDPOINT", first.Addr())
	s.set("FOLLOWER", second.Addr())
	s.set("NEXT", fmt.Sprintf("%x", must(second.Status(s.ctx)).Header.MemberId))
	s.ok(`
		ctl member list -w table
		ctl endpoint hashkv --cluster -w table
		ctl endpoint status --cluster | cut -d, -f1-4,8-11`)
	s.ok("ctl endpoint health --cluster | sort\nctl defrag --cluster", times)
	s.wrong(`ctl move-leader $NEXT --endpoints $FOLLOWER`)
	for format := range strings.FieldsSeq(five) {
		s.during(`ctl move-leader $NEXT --endpoints $FOLLOWER,$ENDPOINT -w `+format, func(j *job) result {
			moved := j.wait()
			check(c.Lead(s.ctx, first))
			check(c.Settle(s.ctx))
			return moved
		})
	}
	s.differs(passesOverDead, `ctl endpoint status --endpoints $DEAD,$ENDPOINT --user a:b --dial-timeout 8s`, 2, `(?s)^\$ENDPOINT, .*\nFailed to get the status`)
	s.differs(passesOverDead, `ctl move-leader $NEXT --endpoints $DEAD,$ENDPOINT --command-timeout 8s`, 0, `^Leadership transferred`)
}

func promotions(s *stage) {
	const line = `ctl member promote $LEARNER`
	c := must(ensemble.Found(s.Binaries, "d", s.dir, "--unsafe-no-fsync", "--strict-reconfig-check=false"))
	defer c.End()
	s.set("ENDPOINT", c.Members[0].Addr())
	promote := func(side *side) (promoted result) {
		learner := must(c.Learn(s.ctx, c.Members[0], ensemble.Detcd))
		s.set("LEARNER", fmt.Sprintf("%x", must(learner.Status(s.ctx)).Header.MemberId))
		check(ensemble.Until(s.ctx, "promote", func(context.Context) error {
			if promoted = s.start(side, line).wait(); promoted.exit != 0 {
				return fmt.Errorf("%v", promoted)
			}
			return nil
		}))
		return promoted
	}
	theirs, ours := promote(s.theirs), promote(s.ours)
	s.judge(agree(theirs, ours, freshMember), line, theirs, ours)
}

func downgrades(s *stage) {
	for _, format := range []string{"simple", "json"} {
		s.twins(s.Detcd, nil)
		// The cluster's version follows in its own time.
		s.in(format, "ctl downgrade enable 3.6 %w\nctl downgrade cancel %w", hide(`3\.[67]`, "VERSION"))
	}
}

// Figures and verdicts of a check depend on the machine's load.
var verdicts = []mask{
	hide(`(PASS: Throughput is|FAIL: Throughput too low:) \d+ writes/s`, "THROUGHPUT"),
	hide(`(PASS: Slowest request took|Slowest request took too long:) \d+\.\d{6}s`, "SLOWEST"),
	hide(`(PASS: Stddev is|Stddev too high:) \d+\.\d{6}s`, "DEVIATION"),
	hide(`(PASS\nexit 0|FAIL\nexit 1)\n`, "VERDICT"),
	hide(`revision \d+`, "REVISION"),
}

func perf(s *stage) {
	const line = `ctl check perf --load s --prefix load/ --auto-compact --auto-defrag && echo exit 0 || echo exit $?`
	s.twins(s.Detcd, nil)
	s.lines = append(s.lines, line)
	first, second := s.start(s.theirs, line), s.start(s.ours, line) // each takes a minute
	theirs, ours := first.wait(), second.wait()
	s.judge(strings.Contains(theirs.stdout, "Throughput") && agree(theirs, ours, verdicts...), line, theirs, ours)
	s.ok(`ctl get "" --prefix --keys-only`)
}

func datascale(s *stage) {
	s.twins(s.Detcd, nil)
	s.put("taken/a", "1")
	s.wrong(`
		ctl check perf --load x
		ctl check perf --prefix taken/
		ctl check datascale --load x
		ctl check datascale --prefix taken/`)
	s.ok(`ctl check datascale --auto-compact --auto-defrag`, hide(`-?\d+\.\d\d MB`, "SIZE"))
	s.ok(`ctl get "" --prefix -w json`)
}

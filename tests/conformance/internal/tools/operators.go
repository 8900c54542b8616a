package tools

import (
	"context"
	"fmt"
	"strings"
	"time"

	"detcd.io/conformance/internal/ensemble"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

func maintenance(s *harness) {
	s.startServers(s.Detcd, nil)
	s.fill()
	s.inFormats(allHexFormats, `ctl endpoint hashkv %w`)
	s.inFormats("simple fields json protobuf", `ctl endpoint health %w`, times)
	s.inFormats("table", `ctl endpoint health %w`, times, widths)
	s.ok(`
		ctl endpoint hashkv --rev 3
		ctl alarm disarm -w json
		ctl snapshot save backup; ls backup*; stat -c %a backup; $ETCDUTL snapshot restore backup; $ETCDUTL hashkv backup`)
	s.fails(`ctl endpoint hashkv --rev 999`)
	s.failsLocally(`
		ctl snapshot save
		ctl snapshot save missing/backup
		ctl snapshot save backup --endpoints $ENDPOINT,$DEAD`)
	raise := func() {
		for _, side := range s.sides() {
			alarm := &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: 0xabc, Alarm: pb.AlarmType_NOSPACE}
			must(pb.NewMaintenanceClient(side.client.ActiveConnection()).Alarm(s.ctx, alarm))
		}
	}
	for format := range strings.FieldsSeq(allHexFormats) {
		raise()
		s.inFormats(format, "ctl alarm list %w\nctl alarm disarm %w", alarmGap)
	}
	raise()
	s.fails("ctl put a v\nctl endpoint health\nctl endpoint health -w json", times)
	s.ok(`ctl defrag`, times) // leaves no pending writes, so the sizes are stable
	s.shareServer()
	s.inFormats(allHexFormats, `ctl endpoint status %w`)
}

func members(s *harness) {
	s.startServers(s.Detcd, nil)
	s.inFormats(allHexFormats, `ctl member list %w`)
	s.ok(`ctl member list --consistency s`)
	s.set("SELF", fmt.Sprintf("%x", must(s.ours.client.MemberList(s.ctx)).Members[0].ID))
	s.inFormats(allHexFormats, `ctl member update $SELF --peer-urls https://$DEAD %w`)
	for format := range strings.FieldsSeq(allHexFormats) {
		s.addLearner(format)
		if format == "simple" {
			s.fails(`ctl member promote $LEARNER`)
		}
		s.inFormats(format, `ctl member remove $LEARNER %w`)
	}
	s.fails(`
		ctl member add twice --peer-urls https://$DEAD --learner
		ctl member remove 1
		ctl member update 1 --peer-urls http://$DEAD
		ctl member promote $SELF
		ctl move-leader 1
		ctl downgrade validate 3.4
		ctl downgrade enable x`)
	s.failsLocally(`
		ctl member add
		ctl member add new
		ctl member add new --peer-urls nonsense
		ctl member remove x
		ctl member update 1
		ctl move-leader x
		ctl downgrade validate`)
	s.inFormats(allFormats, `ctl downgrade validate 3.6 %w`)
	waitForFreshID()
	// Members are sorted by their newly generated IDs.
	s.ok(`ctl member add voter --peer-urls http://$DEAD | tr ',"' '\n\n' | sort`, freshMember)
}

// waitForFreshID waits for the next second, because the ID of a removed member cannot be reused.
func waitForFreshID() {
	time.Sleep(time.Until(time.Now().Truncate(time.Second).Add(time.Second)))
}

// addLearner stores the learner's ID in $LEARNER. An ID derives from the current second, so both servers usually
// generate the same one.
func (s *harness) addLearner(format string) {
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
			s.recordCase(len(ids) == 2 && agree(theirs, ours), line, theirs, ours)
			return
		}
		for side, id := range ids {
			must(side.client.MemberRemove(s.ctx, id))
		}
	}
}

// cluster shares one cluster between both sides, so each tool's changes are undone before the other runs.
func cluster(s *harness) {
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
	s.failsLocally(`ctl move-leader $NEXT --endpoints $FOLLOWER`)
	for format := range strings.FieldsSeq(allFormats) {
		s.longRunning(`ctl move-leader $NEXT --endpoints $FOLLOWER,$ENDPOINT -w `+format, func(j *job) result {
			moved := j.wait()
			check(c.Lead(s.ctx, first))
			check(c.Settle(s.ctx))
			return moved
		})
	}
	s.differs(skipsDeadEndpoint, `ctl endpoint status --endpoints $DEAD,$ENDPOINT --user a:b --dial-timeout 8s`, 2, `(?s)^\$ENDPOINT, .*\nFailed to get the status`)
	s.differs(skipsDeadEndpoint, `ctl move-leader $NEXT --endpoints $DEAD,$ENDPOINT --command-timeout 8s`, 0, `^Leadership transferred`)
}

func promotions(s *harness) {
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
	s.recordCase(agree(theirs, ours, freshMember), line, theirs, ours)
}

func downgrades(s *harness) {
	for _, format := range []string{"simple", "json"} {
		s.startServers(s.Detcd, nil)
		// The cluster version changes asynchronously.
		s.inFormats(format, "ctl downgrade enable 3.6 %w\nctl downgrade cancel %w", hide(`3\.[67]`, "VERSION"))
	}
}

// perfMasks hide the figures and verdicts of `check perf`, which depend on the machine's load.
var perfMasks = []mask{
	hide(`(PASS: Throughput is|FAIL: Throughput too low:) \d+ writes/s`, "THROUGHPUT"),
	hide(`(PASS: Slowest request took|Slowest request took too long:) \d+\.\d{6}s`, "SLOWEST"),
	hide(`(PASS: Stddev is|Stddev too high:) \d+\.\d{6}s`, "DEVIATION"),
	hide(`(PASS\nexit 0|FAIL\nexit 1)\n`, "VERDICT"),
	hide(`revision \d+`, "REVISION"),
}

func perf(s *harness) {
	const line = `ctl check perf --load s --prefix load/ --auto-compact --auto-defrag && echo exit 0 || echo exit $?`
	s.startServers(s.Detcd, nil)
	s.lines = append(s.lines, line)
	first, second := s.start(s.theirs, line), s.start(s.ours, line) // each takes a minute
	theirs, ours := first.wait(), second.wait()
	s.recordCase(strings.Contains(theirs.stdout, "Throughput") && agree(theirs, ours, perfMasks...), line, theirs, ours)
	s.ok(`ctl get "" --prefix --keys-only`)
}

func datascale(s *harness) {
	s.startServers(s.Detcd, nil)
	s.put("taken/a", "1")
	s.failsLocally(`
		ctl check perf --load x
		ctl check perf --prefix taken/
		ctl check datascale --load x
		ctl check datascale --prefix taken/`)
	s.ok(`ctl check datascale --auto-compact --auto-defrag`, hide(`-?\d+\.\d\d MB`, "SIZE"))
	s.ok(`ctl get "" --prefix -w json`)
}

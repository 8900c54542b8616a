package soak

import (
	"errors"
	"slices"
	"sync"
	"syscall"
	"time"

	"detcd.io/conformance/internal/machine"
)

// effect is what a fault may do to its targets.
type effect int

const (
	// The targets must keep serving.
	tolerated effect = iota
	down
	sick
	destroyed
)

type fault struct {
	name   string
	inject func(injection) error
	effect effect
	// uses names the resources of a target that no other fault may use meanwhile.
	uses string
	// A global fault targets all members.
	isGlobal bool
	// These exclude etcd and the previous detcd from the targets, or from the cluster.
	needsCurrent, needsUniformCluster bool
}

var faults = []fault{
	{name: "kill", inject: injection.kill, effect: down, uses: "process"},
	{name: "restart", inject: injection.stop, effect: down, uses: "process"},
	{name: "rolling-restart", inject: injection.restartAll, isGlobal: true},
	{name: "pause", inject: injection.pause, effect: down, uses: "process"},
	{name: "power-cut", inject: injection.cutPower, effect: down, uses: "process volume"},
	{name: "blackout", inject: injection.cutAllPower, effect: down, uses: "process volume", isGlobal: true},
	{name: "proxy-restart", inject: injection.restartProxy, uses: "proxy", isGlobal: true},
	{name: "partition", inject: injection.partition, effect: sick},
	{name: "lossy-link", inject: injection.dropPackets, effect: sick},
	{name: "delay", inject: injection.delay, uses: "delay", isGlobal: true},
	{name: "slow-disk", inject: injection.slowDisk, effect: sick, uses: "fsync"},
	{name: "slow-disks", inject: injection.slowAllDisks, uses: "fsync", isGlobal: true},
	{name: "frozen-disk", inject: injection.freeze, effect: sick, uses: "volume"},
	{name: "full-disk", inject: injection.fill, effect: sick, uses: "volume", needsCurrent: true},
	{name: "damage", inject: injection.damage, effect: destroyed, uses: "process volume", needsUniformCluster: true},
	{name: "lost-volume", inject: injection.wipe, effect: destroyed, uses: "process volume", needsUniformCluster: true},
	{name: "clock", inject: injection.skewClock, uses: "clock", needsCurrent: true},
	{name: "bucket", inject: injection.breakBucket, uses: "bucket", isGlobal: true},
	{name: "overload", inject: injection.overload, uses: "load", isGlobal: true, needsUniformCluster: true},
	{name: "quota", inject: injection.exceedQuota, effect: down, uses: "load", isGlobal: true, needsUniformCluster: true},
	{name: "transfer", inject: injection.transfer},
	{name: "defragment", inject: injection.defragment},
	{name: "snapshot", inject: injection.downloadSnapshot},
}

func (i injection) kill() error { return i.restart(i.target, false, i.wait) }
func (i injection) stop() error { return i.restart(i.target, true, i.wait) }

func (i injection) restartProxy() error {
	defer i.proxy.health.impair()()
	return i.restart(i.proxy, draw(i, true, false), func() error { return nil })
}

// restartAll is an impatient operator, who gives each member three seconds.
func (i injection) restartAll() (err error) {
	for _, member := range i.members {
		if release := i.claim([]*server{member}, "process"); release != nil {
			heal := member.health.impair()
			i.note("stopping %s", member)
			err = errors.Join(err, i.restart(member, true, func() error { return nil }))
			heal()
			release()
		}
		if !sleep(i.ctx, 3*time.Second) {
			break
		}
	}
	return err
}

func (i injection) pause() error {
	// A damaged member may have exited.
	if pid := int(i.target.pid.Load()); syscall.Kill(pid, syscall.SIGSTOP) == nil {
		defer syscall.Kill(pid, syscall.SIGCONT)
	}
	return i.wait()
}

func (i injection) cutPower() error {
	return i.restart(i.target, false, func() error { return errors.Join(i.target.volume.CutPower(), i.wait()) })
}

func (i injection) cutAllPower() error {
	var cuts sync.WaitGroup
	errs := make([]error, len(i.members))
	for index, member := range i.members {
		cuts.Go(func() { errs[index] = i.restart(member, false, member.volume.CutPower) })
	}
	cuts.Wait()
	return errors.Join(errs...)
}

func hosts(servers ...*server) (numbers []int) {
	for _, s := range servers {
		numbers = append(numbers, s.host)
	}
	return numbers
}

func (i injection) impair(rule machine.Rule) error {
	defer i.network.Impair(rule)()
	return i.wait()
}

func (i injection) partition() error {
	peers := slices.DeleteFunc(slices.Clone(i.members), func(s *server) bool { return s == i.target })
	rule := machine.Rule{From: hosts(i.target), To: hosts(peers...), BothWays: true, Loss: 1}
	switch i.random.IntN(5) {
	case 0:
		peer := draw(i, peers...)
		// The cluster may give up either end of the link.
		defer peer.health.impair()()
		rule.To = hosts(peer)
		i.note("only from %s", peer)
	case 1:
		rule.To = append(rule.To, 0, i.proxy.host)
		i.note("also from the clients, the proxy and the bucket")
	case 2:
		rule.BothWays = false
		i.note("only outgoing")
	}
	return i.impair(rule)
}

func (i injection) dropPackets() error {
	rule := draw(i, machine.Rule{Loss: 0.02}, machine.Rule{Loss: 0.3}, machine.Rule{Loss: 1, MinBytes: 1400})
	rule.From, rule.To, rule.BothWays = hosts(i.target), hosts(i.members...), true
	i.note("loses %v%% of the packets from %d bytes", rule.Loss*100, rule.MinBytes)
	return i.impair(rule)
}

func (i injection) delay() error {
	roundTrip := draw(i, 20*ms, 100*ms, 200*ms)
	i.note("round trips take %v", roundTrip)
	defer i.latency.impair()()
	return i.impair(machine.Rule{From: hosts(i.members...), To: hosts(i.members...), Delay: roundTrip / 2})
}

func (i injection) slowDisk() error {
	delay := draw(i, 150*ms, 900*ms, time.Hour)
	delays := draw(i, [2]time.Duration{delay, delay}, [2]time.Duration{delay, 0}, [2]time.Duration{0, delay})
	i.note("fsyncs take %v for the WAL, and otherwise %v", delays[0], delays[1])
	return errors.Join(i.target.disk.SetDelays(delays[0], delays[1]), i.wait(), i.target.disk.SetDelay(0))
}

func (i injection) slowAllDisks() error {
	set := func(delay time.Duration) (err error) {
		for _, member := range i.members {
			err = errors.Join(err, member.disk.SetDelay(delay))
		}
		return err
	}
	delay := draw(i, 10*ms, 50*ms, 200*ms)
	i.note("fsyncs take %v", delay)
	return errors.Join(set(delay), i.wait(), set(0))
}

func (i injection) freeze() error { return i.target.volume.Freeze(func() { <-i.active.Done() }) }

func (i injection) fill() error {
	return i.target.volume.Fill(func() bool { return sleep(i.active, 200*ms) })
}

func (i injection) skewClock() error {
	// The certificates are valid from an hour ago.
	offset := draw(i, -50*time.Minute, -5*time.Second, 5*time.Second, 10*time.Minute, 30*24*time.Hour)
	i.note("is off by %v", offset)
	return errors.Join(i.target.clock.SetOffset(offset), i.wait(), i.target.clock.SetOffset(0))
}

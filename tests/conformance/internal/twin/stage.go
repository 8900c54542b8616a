package twin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"detcd.io/conformance/internal/machine"
)

// Stage is the running cluster of a situation, for a load that the drivers cannot offer. They take a line of text for
// each call, which is too slow to saturate a server, and they cannot send malformed requests or stop reading a stream.
type Stage struct{ run *run }

// Host starts the cluster of a situation, and calls load in place of its clients. It fails if a member exits.
func (s *Site) Host(ctx context.Context, situation Situation, servers []Server, load func(Stage) error) error {
	r, stop, err := s.start(ctx, situation, servers)
	defer stop()
	if err == nil {
		err = r.numberFromLeader()
	}
	if err != nil {
		return err
	}
	err = load(Stage{r})
	return cmp.Or(ctx.Err(), r.checkMembersRun(), err)
}

// URLs has each member's client URL.
func (s Stage) URLs() []string { return s.run.clientURLs(s.run.members...) }

// Client returns a client of one member.
func (s Stage) Client(member int) *clientv3.Client { return s.run.members[member].direct }

// Limit confines each running member, so that a load can first prepare its data at full speed.
func (s Stage) Limit(limits Limits) error {
	for _, m := range s.run.members {
		group, err := machine.NewCgroup(fmt.Sprint("load", m.host), limits, s.run.dir)
		s.run.onEnd(group.Remove)
		if err := errors.Join(err, group.Adopt(m.PID())); err != nil {
			return err
		}
	}
	return nil
}

// UnderFaults runs work, and injects the situation's spells from now on. It returns once both have ended.
func (s Stage) UnderFaults(work func() error) error {
	s.run.began = time.Now()
	return concurrently(append(s.run.faultSteps(), work))
}

// Crash kills a member and starts it again. It returns once all members serve.
func (s Stage) Crash(member int) error {
	m := s.run.members[member]
	m.Kill()
	if err := m.launch(); err != nil {
		return err
	}
	return s.run.awaitAllMembers()
}

// MeasureMemory samples the members' anonymous memory until stop is called, which returns the peak of one member.
func (s Stage) MeasureMemory(interval time.Duration) (stop func() (peakBytes int)) {
	return s.run.measureMemory(interval)
}

// Memory returns a size from a member's /proc/PID/status, in bytes.
func (s Stage) Memory(member int, field string) int { return s.run.members[member].memory(field) }

package soak

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"detcd.io/conformance/internal/machine"
	"detcd.io/conformance/internal/process"
	"detcd.io/conformance/internal/slow"
)

// server is a member or the proxy, with its machine.
type server struct {
	name string
	host int
	// isCurrent is false for etcd and the previous detcd.
	isCurrent   bool
	isPlaintext bool
	// isRetired keeps the supervisor from starting it again.
	isRetired bool
	volume    machine.Volume
	disk      slow.Disk
	clock     machine.Clock
	// root has no other endpoint.
	root   *client
	health health
	// diskHealth has only the faults of its disk.
	diskHealth health
	// isDamaged is set from the damage or loss of its files until the cluster has settled.
	isDamaged atomic.Bool
	pid       atomic.Int64
	// cursor is the last revision that a watch of this server has delivered.
	cursor   atomic.Int64
	baseline usage

	// mutex guards process.
	mutex   sync.Mutex
	process *process.Member
}

func (s *server) String() string    { return s.name }
func (s *server) address() string   { return machine.Address(s.host).String() }
func (s *server) clientURL() string { return s.scheme() + s.address() + ":2379" }
func (s *server) peerURL() string   { return s.scheme() + s.address() + ":2380" }

func (s *server) scheme() string {
	if s.isPlaintext {
		return "http://"
	}
	return "https://"
}

func (s *server) addressFlags(dataDir string) []string {
	return []string{
		"--name", s.name, "--data-dir", dataDir,
		"--listen-client-urls", s.clientURL(), "--advertise-client-urls", s.clientURL(),
		"--listen-peer-urls", s.peerURL(), "--initial-advertise-peer-urls", s.peerURL(),
	}
}

// retire kills the server for good.
func (s *server) retire() {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	s.isRetired = true
	s.process.Kill()
}

func (s *server) launch() error {
	err := s.process.Launch()
	if err == nil {
		s.pid.Store(int64(s.process.PID()))
	}
	return err
}

// supervise restarts a server that exits, as systemd does.
func (r *run) supervise(s *server) {
	r.repeat(time.Second, time.Second, func(context.Context) {
		s.mutex.Lock()
		defer s.mutex.Unlock()
		if s.isRetired {
			return
		}
		if r.checkExit(s); !s.process.Running() && r.ctx.Err() == nil {
			r.check(s.launch())
		}
	})
}

// checkExit permits an exit only after damage, and never a panic or a fatal signal. That includes etcd, which a
// message from detcd could crash.
func (r *run) checkExit(s *server) {
	if s.process.Running() {
		return
	}
	status, _ := s.process.Ended()
	r.log("%s exited: %s", s, status)
	if !s.isDamaged.Load() || status != "exit status 1" {
		r.fail("crash: %s: %s\n%s", s, status, s.process.Tail())
	}
}

// restart kills or stops a server, and calls whileDown.
func (r *run) restart(s *server, isGraceful bool, whileDown func() error) error {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if r.checkExit(s); isGraceful && s.process.Running() {
		started := time.Now()
		if status, err := s.process.Stop(); err != nil {
			r.log("%s was killed, because it did not stop in time", s)
			// A process whose disk hangs cannot exit.
			if s.isCurrent && s.diskHealth.hasLasted(time.Since(started)) {
				r.fail("shutdown: %s hung, although its disk was healthy\n%s", s, s.process.Tail())
			}
		} else if s.isCurrent && !s.isDamaged.Load() && status != "signal: terminated" && status != "exit status 0" {
			r.fail("crash: %s, during its shutdown: %s\n%s", s, status, s.process.Tail())
		}
	}
	s.process.Kill()
	if err := errors.Join(whileDown(), r.ctx.Err()); err != nil {
		return err
	}
	return s.launch()
}

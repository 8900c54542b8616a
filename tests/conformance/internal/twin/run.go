package twin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// The harness and the load balancer share a host. Every member and every client has its own.
const (
	harnessHost     = 0
	firstMemberHost = 1
	firstClientHost = firstMemberHost + 5
	hostCount       = firstClientHost + 14
)

const (
	// streamsTimeout limits the creation of one batch of watchers or leases.
	streamsTimeout = 30 * time.Second
	// drainTimeout is how long after the load a request may still succeed.
	drainTimeout = 30 * time.Second
	// lastEventTimeout is longer than the backoff with which a client reopens a watch after a short outage.
	lastEventTimeout = 10 * time.Second
)

// Outcome is the result of one run.
type Outcome struct {
	// Experiences has one entry for each client, and then one for the cluster as a whole.
	Experiences []Experience
	// PeakMiB is the most anonymous memory that one member has used.
	PeakMiB int
	// Dir has the logs.
	Dir string
	// Evicted has the members that a drain has stopped.
	Evicted []int
}

// Breakdown is why the cluster broke down, or nil.
func (o Outcome) Breakdown() error {
	if cluster := o.Experiences[len(o.Experiences)-1]; cluster.HasBrokenDown {
		return errors.New(cluster.FirstError)
	}
	return nil
}

// run is one situation on one cluster.
type run struct {
	Situation
	*Site
	// servers has one entry for each member, or one for all.
	servers  []Server
	dir      string
	ctx      context.Context
	tasks    sync.WaitGroup
	cleanups []func()

	members  []*member
	operator *clientv3.Client
	// began is when the load begins. It is set before any task starts.
	began time.Time
	// busyVersion is the newest version of the busy key that was acknowledged.
	busyVersion atomic.Int64
	// busyTimes maps the busy key's versions to the times of their acknowledgments.
	busyTimes sync.Map
}

func (r *run) onEnd(cleanup func()) { r.cleanups = append(r.cleanups, cleanup) }

// sleepUntil takes a time since the start of the load. It returns false if the run has ended.
func (r *run) sleepUntil(at time.Duration) bool {
	if remaining := time.Until(r.began.Add(at)); remaining > 0 {
		return sleep(r.ctx, remaining)
	}
	return r.ctx.Err() == nil
}

// start starts the cluster of a situation. Call stop even after an error.
func (s *Site) start(ctx context.Context, situation Situation, servers []Server) (r *run, stop func(), err error) {
	ctx, cancel := context.WithCancel(ctx)
	r = &run{Situation: situation, Site: s, servers: servers, ctx: ctx}
	stop = func() {
		cancel()
		r.tasks.Wait()
		for _, cleanup := range slices.Backward(r.cleanups) {
			cleanup()
		}
	}
	if situation.Cluster.Members > firstClientHost-firstMemberHost {
		return r, stop, fmt.Errorf("a cluster has at most %d members", firstClientHost-firstMemberHost)
	}
	if s.network == nil {
		if situation.impairsLinks() {
			return r, stop, ErrNeedsHosts
		}
		r.Cluster.OnLoopback = true
	}
	if r.dir, err = os.MkdirTemp(s.parent, servers[0].Name+"-"); err == nil {
		err = r.startCluster()
	}
	if err != nil {
		err = fmt.Errorf("start %s: %w", servers[0].Name, err)
	}
	return r, stop, err
}

// Play runs a situation, with one server for each member or one for all. If the cluster breaks down, that is a part of
// the outcome, and no error.
func (s *Site) Play(ctx context.Context, situation Situation, servers ...Server) (Outcome, error) {
	r, stop, err := s.start(ctx, situation, servers)
	defer stop()
	if err != nil {
		return Outcome{}, err
	}
	peakBytes := r.measureMemory(50 * ms)
	experiences, breakdown := r.runClients()
	if breakdown = cmp.Or(r.checkMembersRun(), breakdown); breakdown != nil {
		experiences = make([]Experience, len(r.Clients)+1)
		experiences[len(r.Clients)] = Experience{HasBrokenDown: true, FirstError: breakdown.Error()}
	}
	outcome := Outcome{Experiences: experiences, PeakMiB: peakBytes() >> 20, Dir: r.dir}
	for index, m := range r.members {
		if m.wasEvicted {
			outcome.Evicted = append(outcome.Evicted, index)
		}
	}
	return outcome, ctx.Err()
}

func (r *run) checkMembersRun() error {
	for _, m := range r.members {
		if !m.Running() {
			status, _ := m.Ended()
			return fmt.Errorf("%s has exited: %s", m.Name, status)
		}
	}
	return nil
}

// runClients prepares the clients, runs the load and the faults, and then checks what the clients were told.
func (r *run) runClients() ([]Experience, error) {
	workers, err := r.prepareClients()
	if err != nil {
		return nil, err
	}
	var metronome record
	if err := r.runLoad(workers, &metronome); err != nil {
		return nil, err
	}
	lastVersions := map[string]int64{}
	for _, key := range []string{busyKey, quietKey} {
		if lastVersions[key], err = r.changeKey(key); err != nil {
			return nil, err
		}
	}
	ctx, cancel := context.WithTimeout(r.ctx, lastEventTimeout)
	defer cancel()
	var experiences []Experience
	for _, w := range workers {
		lastVersion := lastVersions[w.watchedKey()]
		if w.Work.Kind.isWatch() {
			w.awaitStreams(ctx, w.held, func(stream heldStream) bool { return stream.version >= lastVersion })
		}
		// A put that is acknowledged after this list must not count as lost.
		w.record.Lock()
		w.isFinished = true
		w.record.Unlock()
		existing, err := r.existingKeys(w.prefix)
		if err != nil {
			return nil, err
		}
		experiences = append(experiences, w.experience(existing, lastVersion))
	}
	metronome.Lock()
	defer metronome.Unlock()
	return append(experiences, Experience{LongestPause: metronome.longestPause(r.began, r.began.Add(r.Load))}), nil
}

func (r *run) prepareClients() ([]*worker, error) {
	if err := errors.Join(errorOf(r.changeKey(busyKey)), errorOf(r.changeKey(quietKey)), r.numberFromLeader()); err != nil {
		return nil, err
	}
	listener, err := net.Listen("tcp", r.address(harnessHost)+":"+r.clientPort)
	if err != nil {
		return nil, err
	}
	r.onEnd(func() { listener.Close() })
	var addresses []string
	for _, m := range r.members {
		addresses = append(addresses, m.Place.Client)
	}
	go balance(listener, addresses)
	var workers []*worker
	for index, client := range r.Clients {
		w := &worker{Client: client, run: r, prefix: fmt.Sprint("client", index, "/")}
		if err := w.prepare(firstClientHost + index); err != nil {
			return nil, err
		}
		workers = append(workers, w)
	}
	for _, w := range workers {
		w.openStreams()
	}
	return workers, nil
}

// runLoad returns once the faults are healed, and every request has its response or has run out of time.
func (r *run) runLoad(workers []*worker, metronome *record) error {
	r.began = time.Now()
	if slices.ContainsFunc(r.Spells, func(spell Spell) bool { return spell.Start < 0 }) {
		r.began = r.began.Add(leadIn)
	}
	ctx, cancel := context.WithDeadline(r.ctx, r.began.Add(r.Load+drainTimeout))
	defer cancel()
	steps := r.faultSteps()
	for _, w := range workers {
		step, err := w.loadStep(ctx)
		if err != nil {
			return err
		}
		steps = append(steps, step)
	}
	r.tasks.Go(func() { r.runMetronome(metronome) })
	r.tasks.Go(r.compactPeriodically)
	return errors.Join(concurrently(steps), r.awaitAllMembers())
}

func concurrently(steps []func() error) error {
	var running sync.WaitGroup
	errs := make([]error, len(steps))
	for index, step := range steps {
		running.Go(func() { errs[index] = step() })
	}
	running.Wait()
	return errors.Join(errs...)
}

// loadStep returns what the harness does for this client during the load.
func (w *worker) loadStep(ctx context.Context) (func() error, error) {
	r := w.run
	switch w.Work.Kind {
	case AbandonedLease:
		measure, err := r.abandonLease(w.prefix+"abandoned", w.Work.TTL)
		return func() error {
			w.record.LeaseLifetime = measure()
			return nil
		}, err
	case LockWait:
		return func() error {
			released := make(chan error, 1)
			go func() {
				r.sleepUntil(r.Load)
				released <- r.try("release the lock", func(ctx context.Context) error {
					return errorOf(r.operator.Delete(ctx, w.prefix+"lock/holder"))
				})
			}()
			w.sendRequests(ctx)
			return <-released
		}, nil
	}
	return func() error {
		w.sendRequests(ctx)
		return nil
	}, nil
}

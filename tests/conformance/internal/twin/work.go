package twin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"detcd.io/conformance/internal/machine"
)

// worker gives one client its work, and records what it sees. A steady client sends each request at a fixed time, and a
// job is finite, so the faster server does not get more load.
type worker struct {
	Client
	run    *run
	prefix string
	driver *remote
	record record
	// held has the state of each watcher or lease.
	held []heldStream
	// acknowledged has the keys of the successful puts.
	acknowledged []string
	// arrivals has the time at which each version reached the first watcher.
	arrivals map[int64]time.Time
	// isFinished is set once further responses are too late to count.
	isFinished bool
}

type heldStream struct {
	isOpen, hasEnded bool
	// version is that of a watcher's last event.
	version int64
}

// record is guarded by its mutex, as are the worker's lists.
type record struct {
	sync.Mutex
	Experience
	successes []time.Time
}

func (r *record) succeed() {
	r.Lock()
	defer r.Unlock()
	r.successes = append(r.successes, time.Now())
}

// noteError needs the lock.
func (r *record) noteError(err error) {
	if r.FirstError == "" {
		r.FirstError = err.Error()
	}
}

// longestPause is the longest time without a success between two times. It needs the lock.
func (r *record) longestPause(from, to time.Time) (longest time.Duration) {
	for _, success := range r.successes {
		if success.After(from) && success.Before(to) {
			longest, from = max(longest, success.Sub(from)), success
		}
	}
	return max(longest, to.Sub(from))
}

// prepare writes the client's data, and starts its driver.
func (w *worker) prepare(host int) error {
	r := w.run
	var err error
	switch {
	case w.Work.Kind == AbandonedLease:
		return nil
	case w.Work.Kind == LockWait:
		// The oldest key under a lock's name holds it.
		_, err = r.changeKey(w.prefix + "lock/holder")
	case w.Work.Kind.readsData():
		err = r.writeData(w.prefix+"data/", w.Work.Bytes)
	}
	if err != nil {
		return err
	}
	confinement, confineErr := r.confine(host, Limits{Cores: w.Cores})
	command, err := r.drivers.command(w.Library)
	if err := errors.Join(confineErr, err); err != nil {
		return err
	}
	servers := append(hosts(r.members...), harnessHost)
	if w.BytesPerSecond > 0 {
		r.onEnd(r.network.Impair(machine.Rule{From: []int{host}, To: servers, BothWays: true, BytesPerSecond: w.BytesPerSecond}))
	}
	logPath := filepath.Join(r.dir, fmt.Sprint("client-on-host", host, ".txt"))
	if w.driver, err = startRemote(r.ctx, append(confinement, command...), w.environment(), logPath); err == nil {
		r.onEnd(w.driver.kill)
	}
	return err
}

// environment has none of the harness's own variables, because a proxy setting would redirect the driver.
func (w *worker) environment() []string {
	r := w.run
	endpoints := map[Route][]string{
		AllMembers: r.clientURLs(r.members...), OneMember: r.clientURLs(r.members[w.Member]), Balancer: {r.url(harnessHost, r.clientPort)},
		OneMemberThenAll: r.clientURLs(r.members[w.Member]),
	}[w.Route]
	variables := []string{
		"PATH=" + os.Getenv("PATH"), "ENDPOINTS=" + strings.Join(endpoints, ","),
		fmt.Sprint("DEADLINE_MS=", w.Deadline.Milliseconds()), fmt.Sprint("ATTEMPTS=", w.Attempts),
	}
	if r.Cluster.TLS {
		authority, certificate, key := r.authority.Files()
		variables = append(variables, "CA="+authority, "CERT="+certificate, "KEY="+key)
	}
	if r.Cluster.Auth {
		variables = append(variables, "PASSWORD="+password)
	}
	return variables
}

// openStreams creates the client's watchers or leases, and waits until each exists or has failed.
func (w *worker) openStreams() {
	if !w.Work.Kind.isWatch() && w.Work.Kind != RenewedLeases {
		return
	}
	w.held, w.arrivals = make([]heldStream, w.Work.Count), map[int64]time.Time{}
	batchSize := cmp.Or(w.Work.Workers, w.Work.Count)
	for first := 0; first < len(w.held); first += batchSize {
		batch := w.held[first:min(first+batchSize, len(w.held))]
		for offset := range batch {
			w.openStream(first + offset)
		}
		ctx, cancel := context.WithTimeout(w.run.ctx, streamsTimeout)
		w.awaitStreams(ctx, batch, func(stream heldStream) bool { return stream.isOpen })
		cancel()
	}
	if w.Route == OneMemberThenAll {
		w.driver.send("endpoints", strings.Join(w.run.clientURLs(w.run.members...), ","), 0, func(int64, error) {})
	}
}

func (w *worker) openStream(index int) {
	handler := func(version int64, err error) { w.onStreamReply(&w.held[index], version, err) }
	switch {
	case w.Work.Kind == RenewedLeases:
		w.driver.send("lease", fmt.Sprint(w.prefix, index), int(w.Work.TTL.Seconds()), handler)
	case w.Work.OwnStreams:
		w.driver.send("watch", w.watchedKey(), 1, handler)
	default:
		w.driver.send("watch", w.watchedKey(), 0, handler)
	}
}

func (w *worker) watchedKey() string {
	if w.Work.Kind == BusyWatch {
		return busyKey
	}
	return quietKey
}

func (w *worker) onStreamReply(stream *heldStream, version int64, err error) {
	w.record.Lock()
	defer w.record.Unlock()
	switch {
	case stream.hasEnded:
	case err != nil:
		stream.hasEnded = true
		w.record.noteError(err)
	case version == 0:
		stream.isOpen = true
	case version == 1 && stream.version == 0:
		// Both watched keys have the version 1 before the first watcher is created. On any server, the Go client resumes a
		// watch without events at the revision of its creation, so it can still get that version.
	default:
		if version != max(stream.version, 1)+1 {
			w.record.MissedEvents++
			w.record.noteError(fmt.Errorf("the event of version %d followed that of version %d", version, stream.version))
		}
		stream.version = version
		if stream == &w.held[0] {
			w.arrivals[version] = time.Now()
			w.record.successes = append(w.record.successes, time.Now())
		}
	}
}

// awaitStreams waits until each stream has ended or meets the condition.
func (w *worker) awaitStreams(ctx context.Context, streams []heldStream, isDone func(heldStream) bool) {
	for next := 0; next < len(streams) && sleep(ctx, 20*ms); {
		w.record.Lock()
		for next < len(streams) && (streams[next].hasEnded || isDone(streams[next])) {
			next++
		}
		w.record.Unlock()
	}
}

// sendRequests returns once all requests have a response, or ctx has ended.
func (w *worker) sendRequests(ctx context.Context) {
	work := w.Work
	if !work.Kind.isSteady() && !work.Kind.isJob() {
		return
	}
	count := work.Count
	if work.Kind.isSteady() {
		count *= int(w.run.Load.Seconds())
	}
	w.record.Lock()
	w.record.Requests = count - w.uncountedRequests()
	w.record.Unlock()
	// A request holds a slot until it has its response.
	slots := make(chan struct{}, count)
	if work.Kind.isJob() {
		slots = make(chan struct{}, max(1, work.Workers))
	}
	takeSlot := func() bool {
		select {
		case slots <- struct{}{}:
			return true
		case <-ctx.Done():
			return false
		}
	}
	for index := range count {
		due := work.Start
		if work.Kind.isSteady() {
			due = time.Duration(index) * time.Second / time.Duration(work.Count)
		}
		if !w.run.sleepUntil(due) || !takeSlot() {
			return
		}
		w.request(index, func() { <-slots })
	}
	for taken := 0; taken < cap(slots) && takeSlot(); {
		taken++
	}
}

// uncountedRequests is how many requests a steady client sends in the grace period.
func (w *worker) uncountedRequests() int {
	if !w.Work.Kind.isSteady() {
		return 0
	}
	return w.Work.Count * int(w.run.Grace.Seconds())
}

// request sends one request. A response that breaks a guarantee counts as a failure.
func (w *worker) request(index int, done func()) {
	operation, key, number := "get", busyKey, 0
	// The response must have at least this version, or this many keys.
	var least int64
	switch w.Work.Kind {
	case Gets, GetBurst:
		least = w.run.busyVersion.Load()
	case Puts, Import:
		operation, key, number = "put", fmt.Sprint(w.prefix, index), w.Work.Bytes
	case Lists:
		operation, key, least = "list", w.prefix+"data/", int64(dataKeys(w.Work.Bytes))
	case StreamedLists:
		operation, key, least = "stream", w.prefix+"data/", int64(dataKeys(w.Work.Bytes))
	case Probes:
		operation, key = "probe", []string{"/readyz", "/livez"}[index%2]
	case Reconfigure:
		// Nothing listens at the learner's URL, because it is never started.
		operation, key = "reconfigure", w.run.url(harnessHost, w.run.peerPort)
	case Tour:
		operation, key, number = "tour", w.prefix, index
	case Defragment:
		operation = "defragment"
	case Snapshot:
		operation, least = "snapshot", int64(dataKeys(w.Work.Bytes)*dataValueBytes)
	case LockWait:
		operation, key = "lock", w.prefix+"lock"
	}
	sent := time.Now()
	w.driver.send(operation, key, number, func(result int64, err error) {
		defer done()
		if err == nil && result < least {
			err = fmt.Errorf("a stale or partial response: %d instead of at least %d", result, least)
		}
		w.record.Lock()
		defer w.record.Unlock()
		if w.isFinished {
			return
		}
		if err == nil && w.Work.Kind.isSteady() {
			if w.record.SuccessesBySecond == nil {
				w.record.SuccessesBySecond = map[int]int{}
			}
			w.record.SuccessesBySecond[index/w.Work.Count]++
		}
		if index < w.uncountedRequests() {
			return
		}
		w.record.Latencies = append(w.record.Latencies, time.Since(sent))
		if err != nil {
			w.record.noteError(err)
			return
		}
		w.record.successes = append(w.record.successes, time.Now())
		if operation == "put" {
			w.acknowledged = append(w.acknowledged, key)
		}
	})
}

// experience sums up what the client saw. existing has its keys, and lastVersion is that of its watched key.
func (w *worker) experience(existing map[string]bool, lastVersion int64) Experience {
	w.record.Lock()
	defer w.record.Unlock()
	r, record := w.run, &w.record
	if record.Requests > 0 {
		record.Failures = record.Requests - len(record.successes)
	}
	for _, key := range w.acknowledged {
		if !existing[key] {
			record.LostWrites++
		}
	}
	record.Streams = len(w.held)
	for index, stream := range w.held {
		switch {
		case w.Work.Kind == RenewedLeases && (stream.hasEnded || !existing[fmt.Sprint(w.prefix, index)]):
			record.LostLeases++
		case stream.hasEnded:
			record.EndedStreams++
		case w.Work.Kind.isWatch() && stream.version < lastVersion:
			record.MissedEvents++
		}
	}
	if w.Work.Kind == BusyWatch {
		w.measureWatchLag()
	}
	switch kind := w.Work.Kind; {
	case kind.isSteady() || kind == BusyWatch && record.EndedStreams == 0:
		record.LongestPause = record.longestPause(r.began, r.began.Add(r.Load))
	case kind.isJob() && record.Failures == 0:
		start := w.Work.Start
		if kind == LockWait {
			start = r.Load
		}
		record.JobTime = max(ms, record.successes[len(record.successes)-1].Sub(r.began.Add(start)))
	}
	return record.Experience
}

// measureWatchLag covers the writes that were acknowledged after the grace period and during the load. An event that has
// not arrived counts as arriving now. It needs the lock.
func (w *worker) measureWatchLag() {
	r := w.run
	for version, value := range r.busyTimes.Range {
		acknowledged := value.(time.Time)
		if at := acknowledged.Sub(r.began); at < r.Grace || r.Load < at {
			continue
		}
		arrived, hasArrived := w.arrivals[version.(int64)]
		if !hasArrived {
			arrived = time.Now()
		}
		w.record.WatchLag = max(w.record.WatchLag, arrived.Sub(acknowledged))
		if !hasArrived || arrived.After(r.began.Add(r.end())) {
			w.record.EventsAfterHealing++
		}
	}
}

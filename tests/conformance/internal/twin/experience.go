package twin

import (
	"strings"
	"time"
)

const (
	// An abandoned lease may live for this many election timeouts longer. A new leader adds one to it.
	leaseMargin = 4 * time.Second
	// A pause or a job may take twice as long, and this much more.
	timeMargin = time.Second
)

// Experience is what one client saw in one run. A zero duration was not measured.
type Experience struct {
	// Failures include stale responses, and the requests that had none when the run ended.
	Requests, Failures int
	// LostWrites were acknowledged, but their keys do not exist.
	LostWrites int
	// Streams counts the watchers or leases.
	Streams, EndedStreams, MissedEvents, LostLeases int
	// FirstError is what the client's program saw first, after the retries of its library.
	FirstError string
	// LeaseLifetime is that of an abandoned lease. It ends with the load at the latest.
	LeaseLifetime time.Duration
	// LongestPause is the longest time without a successful response or an event.
	LongestPause time.Duration
	// JobTime is set only if all requests of a finite job succeeded.
	JobTime time.Duration
	// The drills use these four, and twins are not compared by them. Latencies include those of failed requests.
	Latencies []time.Duration
	// SuccessesBySecond counts a steady client's successful requests by the second of the load in which they were due. It
	// includes the grace period.
	SuccessesBySecond map[int]int
	// WatchLag is the longest time from the acknowledgment of a write to its event.
	WatchLag time.Duration
	// EventsAfterHealing had not arrived when the load and the faults ended.
	EventsAfterHealing int
	// HasBrokenDown is set for the cluster if a member has exited, or the harness could not use it.
	HasBrokenDown bool
}

// Harm is a way to be worse off.
type Harm string

const (
	Breakdown      Harm = "the cluster breaks down"
	LostWrite      Harm = "an acknowledged write is lost"
	FailedRequests Harm = "more requests fail"
	EndedStream    Harm = "a stream ends"
	MissedEvent    Harm = "an event is missed"
	LostLease      Harm = "a renewed lease is lost"
	LongerLease    Harm = "an abandoned lease lives longer"
	LongerPause    Harm = "the longest pause is longer"
	SlowerJob      Harm = "a job takes longer"
)

// harms has the gravest first.
var harms = []Harm{Breakdown, LostWrite, FailedRequests, EndedStream, MissedEvent, LostLease, LongerLease, LongerPause, SlowerJob}

// isSuffered reports whether the client that saw own is worse off in this way than its twin.
func (h Harm) isSuffered(own, twin Experience) bool {
	switch h {
	case Breakdown:
		return own.HasBrokenDown && !twin.HasBrokenDown
	case LostWrite:
		return own.LostWrites > 0
	case FailedRequests:
		return isClearlyMore(own.Failures, twin.Failures, twin.Requests)
	case EndedStream:
		return isClearlyMore(own.EndedStreams, twin.EndedStreams+twin.MissedEvents, twin.Streams)
	case MissedEvent:
		return isClearlyMore(own.MissedEvents, twin.EndedStreams+twin.MissedEvents, twin.Streams)
	case LostLease:
		return isClearlyMore(own.LostLeases, twin.LostLeases, twin.Streams)
	case LongerLease:
		return own.LeaseLifetime > twin.LeaseLifetime+leaseMargin
	case LongerPause:
		return takesMuchLonger(own.LongestPause, twin.LongestPause)
	case SlowerJob:
		return takesMuchLonger(own.JobTime, twin.JobTime)
	}
	panic("unknown harm: " + h)
}

// isClearlyMore compares two counts of failures among total. Where both twins fail, the count depends on the random
// length of an election, so the margin grows with it.
func isClearlyMore(own, twin, total int) bool { return own > twin+twin/2+total/100 }

func takesMuchLonger(own, twin time.Duration) bool { return twin > 0 && own > 2*twin+timeMargin }

func (e Experience) String() string {
	parts := nonEmpty(
		only(e.HasBrokenDown, "it broke down"),
		only(e.Requests > 0, "%d of %d requests failed", e.Failures, e.Requests),
		only(e.LostWrites > 0, "%d acknowledged writes were lost", e.LostWrites),
		only(e.EndedStreams > 0, "%d of %d watches ended", e.EndedStreams, e.Streams),
		only(e.MissedEvents > 0, "%d events were missed", e.MissedEvents),
		only(e.LostLeases > 0, "%d of %d leases were lost", e.LostLeases, e.Streams),
		only(e.LeaseLifetime > 0, "the lease lived for %.1fs", e.LeaseLifetime.Seconds()),
		only(e.LongestPause > 0, "the longest pause was %.1fs", e.LongestPause.Seconds()),
		only(e.JobTime > 0, "the job took %.1fs", e.JobTime.Seconds()),
		only(e.FirstError != "", "the first error was %.200q", e.FirstError),
	)
	if len(parts) == 0 {
		return "nothing went wrong"
	}
	return strings.Join(parts, ", ")
}

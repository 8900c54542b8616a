package twin

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"detcd.io/conformance/internal/machine"
)

const ms = time.Millisecond

// Situation is all that both servers get alike: the cluster, its faults and its clients.
//
// Members are numbered from the first leader, which is member 0. Times count from the start of the load.
type Situation struct {
	Cluster Cluster
	// Load is how long load is offered. All drawn faults end then at the latest.
	Load time.Duration
	// Grace is the first part of the load. Its requests and events do not count.
	Grace time.Duration
	// Compaction is the interval at which an operator compacts, or zero.
	Compaction time.Duration
	Background Background
	Spells     []Spell
	Clients    []Client
}

// Background is where the harness sends its own four writes per second.
type Background int

const (
	AtAllMembers Background = iota
	AtLeader
	NoBackground
)

// Cluster has the settings that last for a whole run. A zero value means no limit or no delay.
type Cluster struct {
	Members int
	Limits
	RoundTrip time.Duration
	// IsOneDistant limits RoundTrip to the links of follower 1. That is no spell, because TCP takes many seconds to adapt
	// to a round trip that changes.
	IsOneDistant bool
	TLS, Auth    bool
	// OnLoopback keeps the members on the harness's host, so that routing their packets costs no CPU. Their links can then
	// not be impaired, and the situation can have no clients.
	OnLoopback bool
}

// Limits confine one process with a cgroup.
type Limits = machine.Limits

// Fault is what goes wrong during a spell.
type Fault int

const (
	// SlowDisk delays every fsync of Member.
	SlowDisk Fault = iota
	SlowDisks
	// SlowDisksInTurn moves the delay to the next member after each turn.
	SlowDisksInTurn
	// ThinLinks limits the bandwidth between all members.
	ThinLinks
	// A member that is Killed or Stopped is started again when the spell ends.
	Killed
	Stopped
	Paused
	// A Drained member is stopped only once all others pass /readyz, as under a disruption budget in Kubernetes.
	Drained
	// An Isolated member reaches no peer, but its clients still reach it.
	Isolated
	// LeaderMoves transfers leadership to the next member, once for each second of the spell.
	LeaderMoves
)

// turn is how long each disk is slow under SlowDisksInTurn.
const turn = 4 * time.Second

// Spell is a fault, and the time for which it lasts. Start is negative if the fault precedes the load.
type Spell struct {
	Start, Length time.Duration
	Fault         Fault
	Member        int
	Fsync         time.Duration
	// OnlyWAL leaves the store's fsyncs fast, as if the WAL had a disk of its own. OnlyStore is the reverse.
	OnlyWAL, OnlyStore bool
	BytesPerSecond     int
	RoundTrip          time.Duration
	// An isolated member loses only IP packets of at least MinBytes, only those that it sends, or only those between it and
	// the first leader.
	MinBytes                   int
	OnlyOutgoing, OnlyToLeader bool
}

// Library is the client library, and the name of its driver.
type Library string

const (
	Go     Library = "go"
	GRPC   Library = "grpc"
	JSON   Library = "json"
	Jetcd  Library = "jetcd"
	Python Library = "python"
	Node   Library = "node"
)

// Route is how a client reaches the cluster.
type Route int

const (
	AllMembers Route = iota
	OneMember
	// Balancer is a TCP load balancer in front of all members.
	Balancer
	// OneMemberThenAll opens its streams at Member, and then adds the other endpoints. It needs the Go client.
	OneMemberThenAll
)

// Client is one process, on a host of its own.
type Client struct {
	Library Library
	// Attempts is the Go client's MaxUnaryRetries. Zero selects its default of 100.
	Attempts int
	Route    Route
	Member   int
	// Deadline, Cores and BytesPerSecond are unlimited if they are zero.
	Deadline       time.Duration
	Cores          float64
	BytesPerSecond int
	Work           Work
}

// Kind is what a client does.
type Kind int

const (
	// These send Count requests per second, without waiting for responses.
	Gets Kind = iota
	Puts
	StreamedLists
	// Probes get /readyz and /livez in turn.
	Probes
	Tour
	// These are finite jobs that begin at Start. They send Count requests, Workers at a time.
	Import
	GetBurst
	Lists
	Defragment
	Snapshot
	// Reconfigure adds a learner, removes it again, and transfers leadership.
	Reconfigure
	// LockWait waits for a lock that its holder releases when the load ends.
	LockWait
	// These hold Count watchers or leases, and open Workers at a time, or else all at once. A quiet key changes only after the load.
	BusyWatch
	QuietWatch
	RenewedLeases
	// AbandonedLease is a lease whose holder dies when the load begins.
	AbandonedLease
)

// Work is a kind with its sizes.
type Work struct {
	Kind           Kind
	Count, Workers int
	// Bytes is the size of a put, or of the data that is listed, defragmented or downloaded.
	Bytes      int
	Start, TTL time.Duration
	// OwnStreams gives each watcher of a Go client a stream of its own.
	OwnStreams bool
}

func (k Kind) isSteady() bool { return k <= Tour }
func (k Kind) isJob() bool    { return Import <= k && k <= LockWait }
func (k Kind) isWatch() bool  { return k == BusyWatch || k == QuietWatch }
func (k Kind) readsData() bool {
	return k == StreamedLists || k == Lists || k == Defragment || k == Snapshot
}

// end is when the load and all faults have ended.
func (s Situation) end() time.Duration {
	end := s.Load
	for _, spell := range s.Spells {
		end = max(end, spell.Start+spell.Length)
	}
	return end
}

func (s Situation) has(faults ...Fault) bool {
	return slices.ContainsFunc(s.Spells, func(spell Spell) bool { return slices.Contains(faults, spell.Fault) })
}

// String is one sentence.
func (s Situation) String() string {
	parts := []string{fmt.Sprintf("%v runs for %v", s.Cluster, s.Load)}
	if s.Compaction > 0 {
		parts[0] += fmt.Sprintf(" and is compacted every %v", s.Compaction)
	}
	parts[0] += map[Background]string{AtLeader: ", with background writes only through the first leader", NoBackground: ", without background writes"}[s.Background]
	for _, spell := range s.Spells {
		parts = append(parts, spell.String())
	}
	for _, client := range s.Clients {
		parts = append(parts, client.String())
	}
	return strings.Join(parts, "; ") + "."
}

func (c Cluster) String() string {
	return fmt.Sprint("A cluster of ", c.Members) + with(
		only(c.MemoryMiB > 0, "%d MiB", c.MemoryMiB), only(c.Cores > 0, "%.2g cores", c.Cores),
		only(c.RoundTrip > 0, "round trips of %v%s", c.RoundTrip, only(c.IsOneDistant, " to follower 1")), only(c.TLS, "TLS"), only(c.Auth, "authentication"))
}

func (s Spell) String() string {
	fsyncs := fmt.Sprintf("%sfsyncs take %v", only(s.OnlyWAL, "WAL ")+only(s.OnlyStore, "store "), s.Fsync)
	fault := map[Fault]string{
		SlowDisk:        fsyncs + " on " + memberName(s.Member),
		SlowDisks:       fsyncs + " on all members",
		SlowDisksInTurn: fsyncs + " on each member in turn",
		ThinLinks:       fmt.Sprintf("peer links carry %s/s", size(s.BytesPerSecond)),
		Killed:          memberName(s.Member) + " is killed",
		Stopped:         memberName(s.Member) + " is stopped",
		Paused:          memberName(s.Member) + " is paused",
		Drained:         memberName(s.Member) + " is drained",
		Isolated:        memberName(s.Member) + " is isolated" + with(only(s.MinBytes > 0, "packets from %d B on", s.MinBytes), only(s.OnlyOutgoing, "outgoing packets only"), only(s.OnlyToLeader, "the leader's link only")),
		LeaderMoves:     "the leader moves every second",
	}[s.Fault]
	if s.Start < 0 {
		return fmt.Sprintf("from %v before the load on, %s for %v", -s.Start, fault, s.Length)
	}
	return fmt.Sprintf("from %v on, %s for %v", s.Start, fault, s.Length)
}

func (c Client) String() string {
	route := map[Route]string{
		AllMembers: "all members", OneMember: memberName(c.Member), Balancer: "a load balancer",
		OneMemberThenAll: memberName(c.Member) + " at first",
	}[c.Route]
	habits := with(only(c.Attempts > 0, "%d attempts", c.Attempts), only(c.Deadline > 0, "a deadline of %v", c.Deadline),
		only(c.Cores > 0, "%.2g cores", c.Cores), only(c.BytesPerSecond > 0, "%s/s", size(c.BytesPerSecond)))
	return fmt.Sprintf("a %s client%s %v through %s", c.Library, habits, c.Work, route)
}

func (w Work) String() string {
	return map[Kind]string{
		Gets:           fmt.Sprintf("gets %d times a second", w.Count),
		Puts:           fmt.Sprintf("puts %s %d times a second", size(w.Bytes), w.Count),
		StreamedLists:  fmt.Sprintf("streams a list of %s %d times a second", size(w.Bytes), w.Count),
		Probes:         fmt.Sprintf("sends %d health probes a second", w.Count),
		Reconfigure:    fmt.Sprintf("adds and removes a learner, and moves the leader, at %v", w.Start),
		Tour:           fmt.Sprintf("makes %d other calls a second", w.Count),
		Import:         fmt.Sprintf("sends %d puts of %s, %d at a time, at %v", w.Count, size(w.Bytes), w.Workers, w.Start),
		GetBurst:       fmt.Sprintf("sends %d gets, %d at a time, at %v", w.Count, w.Workers, w.Start),
		Lists:          fmt.Sprintf("sends %d lists of %s, %d at a time, at %v", w.Count, size(w.Bytes), w.Workers, w.Start),
		Defragment:     fmt.Sprintf("defragments %s at %v", size(w.Bytes), w.Start),
		Snapshot:       fmt.Sprintf("saves a snapshot of %s at %v", size(w.Bytes), w.Start),
		LockWait:       "waits for a lock",
		BusyWatch:      fmt.Sprintf("has %d watchers of a busy key", w.Count),
		QuietWatch:     fmt.Sprintf("has %d watchers of a quiet key%s", w.Count, only(w.OwnStreams, ", each with a stream,")),
		RenewedLeases:  fmt.Sprintf("renews %d leases of %v", w.Count, w.TTL),
		AbandonedLease: fmt.Sprintf("abandons a lease of %v", w.TTL),
	}[w.Kind]
}

func memberName(member int) string {
	if member == 0 {
		return "the first leader"
	}
	return fmt.Sprint("follower ", member)
}

func size(bytes int) string {
	switch {
	case bytes >= 10_000_000:
		return fmt.Sprint(bytes/1_000_000, " MB")
	case bytes >= 10_000:
		return fmt.Sprint(bytes/1_000, " kB")
	}
	return fmt.Sprint(bytes, " B")
}

// only formats a text if the condition holds, and is empty otherwise.
func only(condition bool, format string, args ...any) string {
	if !condition {
		return ""
	}
	return fmt.Sprintf(format, args...)
}

func nonEmpty(texts ...string) []string {
	return slices.DeleteFunc(texts, func(text string) bool { return text == "" })
}

func with(features ...string) string {
	features = nonEmpty(features...)
	return only(len(features) > 0, " with %s", strings.Join(features, " and "))
}

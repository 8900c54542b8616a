// Package sick measures what a client library sees while one member has a slow disk or a broken link. It is a preset of
// the twin harness.
package sick

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"

	"detcd.io/conformance/internal/twin"
)

const (
	ms, hang = time.Millisecond, time.Hour
	// rate is that of the puts, and that of the linearizable gets, per second.
	rate     = 150
	deadline = 2 * time.Second
	// There are this many watchers, and this many holders of a lease.
	holders, ttl = 6, 10 * time.Second
	// The same for the other libraries.
	otherRate, otherHolders = 20, 3
	// The fault begins after warmUp. The observed time begins after grace more.
	warmUp, grace, observed = time.Second, 5 * time.Second, 10 * time.Second
	// largePacketBytes is the smallest IP packet with over 300 bytes of data.
	largePacketBytes = 301 + 52
)

type fault struct {
	name string
	// spell is nil if nothing goes wrong. The situation sets its member and its time.
	spell        *twin.Spell
	followerOnly bool
}

var faults = []fault{
	{name: "none", followerOnly: true},
	{name: "fsync-200ms", spell: &twin.Spell{Fault: twin.SlowDisk, Fsync: 200 * ms}},
	{name: "fsync-900ms", spell: &twin.Spell{Fault: twin.SlowDisk, Fsync: 900 * ms}},
	{name: "fsync-hangs", spell: &twin.Spell{Fault: twin.SlowDisk, Fsync: hang}},
	{name: "store-hangs", spell: &twin.Spell{Fault: twin.SlowDisk, Fsync: hang, OnlyStore: true}},
	{name: "isolated", spell: &twin.Spell{Fault: twin.Isolated}},
	{name: "cut-from-leader", spell: &twin.Spell{Fault: twin.Isolated, OnlyToLeader: true}, followerOnly: true},
	{name: "large-packets", spell: &twin.Spell{Fault: twin.Isolated, MinBytes: largePacketBytes}},
	{name: "large-packets-out", spell: &twin.Spell{Fault: twin.Isolated, MinBytes: largePacketBytes, OnlyOutgoing: true}},
}

func (f fault) situation(library twin.Library, members, victim int) twin.Situation {
	s := twin.Situation{Cluster: twin.Cluster{Members: members}, Grace: warmUp + grace, Load: warmUp + grace + observed}
	if f.spell != nil {
		spell := *f.spell
		// The fault outlasts the last deadline, so that no request succeeds only because it was healed.
		spell.Member, spell.Start, spell.Length = victim, warmUp, grace+observed+deadline
		s.Spells = []twin.Spell{spell}
	}
	if library != twin.Go {
		s.Clients = otherClients(library)
		return s
	}
	s.Clients = []twin.Client{
		{Library: twin.Go, Deadline: deadline, Work: twin.Work{Kind: twin.Puts, Count: rate, Bytes: 400}},
		{Library: twin.Go, Deadline: deadline, Work: twin.Work{Kind: twin.Gets, Count: rate}},
	}
	// Starting at one endpoint spreads the streams evenly.
	for index := range holders {
		for _, work := range []twin.Work{{Kind: twin.BusyWatch, Count: 1}, {Kind: twin.RenewedLeases, Count: 1, TTL: ttl}} {
			s.Clients = append(s.Clients, twin.Client{Library: twin.Go, Route: twin.OneMemberThenAll, Member: index % members, Work: work})
		}
	}
	return s
}

// otherClients are fewer and lighter than the Go clients, because each is an interpreter or a JVM.
func otherClients(library twin.Library) []twin.Client {
	route := twin.AllMembers
	if !library.Balances() {
		route = twin.Balancer
	}
	clients := []twin.Client{
		{Library: library, Route: route, Deadline: deadline, Work: twin.Work{Kind: twin.Puts, Count: otherRate, Bytes: 400}},
		{Library: library, Route: route, Deadline: deadline, Work: twin.Work{Kind: twin.Gets, Count: otherRate}},
	}
	// A load balancer gives consecutive connections to different members.
	for _, work := range []twin.Work{{Kind: twin.BusyWatch, Count: 1}, {Kind: twin.RenewedLeases, Count: 1, TTL: ttl}} {
		for range otherHolders {
			clients = append(clients, twin.Client{Library: library, Route: route, Work: work})
		}
	}
	return clients
}

// Options select the rows, and the clients' library.
type Options struct {
	Only     string
	Clusters []string
	Library  twin.Library
}

// Run prints a Markdown row for each cluster, fault and role whose CLUSTER/FAULT/ROLE matches Only. A cluster has one
// letter per member: d for detcd, e for etcd. A detcd cluster fails the run if it misses the goals of the library.
func Run(ctx context.Context, site *twin.Site, servers twin.Servers, o Options) error {
	selected, err := regexp.Compile(o.Only)
	if err != nil {
		return err
	}
	fmt.Println("| cluster | fault | on | succeeded | p99 | watch lag | leases lost | succeeded by second, % |\n|---|---|---|--:|--:|--:|--:|---|")
	var errs []error
	for _, kinds := range o.Clusters {
		lineup, err := servers.Lineup(kinds)
		if err != nil {
			return err
		}
		for _, f := range faults {
			for victim, role := range []string{"leader", "follower"} {
				name := kinds + "/" + f.name + "/" + role
				if victim == 0 && f.followerOnly || victim >= len(kinds) || !selected.MatchString(name) {
					continue
				}
				outcome, err := site.Play(ctx, f.situation(o.Library, len(kinds), victim), lineup...)
				if errors.Is(err, twin.ErrNeedsHosts) {
					fmt.Printf("| %s | %s | %s | skipped | | | | |\n", kinds, f.name, role)
					errs = append(errs, nil)
					continue
				}
				if err == nil {
					err = outcome.Breakdown()
				}
				if err != nil {
					return fmt.Errorf("%s: %w", name, err)
				}
				r := summarize(outcome)
				fmt.Printf("| %s | %s | %s | %.1f %% | %d ms | %d ms | %d | %s |\n", kinds, f.name, role, r.percent, r.p99/ms, r.lag/ms, r.lostLeases, bySecond(outcome, r.requests))
				if !strings.Contains(kinds, "e") && !r.meetsGoals(o.Library) {
					err = fmt.Errorf("%s showed at the clients", name)
				}
				errs = append(errs, err)
			}
		}
	}
	if len(errs) == 0 {
		return fmt.Errorf("no row matches %q; an example is ddd/isolated/leader", o.Only)
	}
	return errors.Join(errs...)
}

type result struct {
	requests   int
	percent    float64
	p99, lag   time.Duration
	lostLeases int
	// watchFailures counts ended watches and missed events.
	watchFailures int
	// lateEvents did not arrive while the fault lasted.
	lateEvents int
}

// meetsGoals requires less of the other libraries, because they wait at a stalled member as they do on etcd.
func (r result) meetsGoals(library twin.Library) bool {
	if r.lostLeases > 0 || r.watchFailures > 0 {
		return false
	}
	return library != twin.Go || r.percent >= 99.9 && r.lateEvents == 0
}

func summarize(outcome twin.Outcome) (r result) {
	var failures int
	var latencies []time.Duration
	for _, e := range outcome.Experiences {
		r.requests += e.Requests
		failures += e.Failures + e.LostWrites
		latencies = append(latencies, e.Latencies...)
		r.lag = max(r.lag, e.WatchLag)
		r.lostLeases += e.LostLeases
		r.watchFailures += e.EndedStreams + e.MissedEvents
		r.lateEvents += e.EventsAfterHealing
	}
	r.percent = 100 * float64(r.requests-failures) / float64(r.requests)
	if slices.Sort(latencies); len(latencies) > 0 {
		r.p99 = latencies[len(latencies)*99/100]
	}
	return r
}

// bySecond lists the share of the requests that succeeded, for each second in which they were due. The first second
// precedes the fault. requests is the number of those in the observed time.
func bySecond(outcome twin.Outcome, requests int) string {
	perSecond := float64(requests) / observed.Seconds()
	var shares []string
	for second := range int((warmUp + grace + observed).Seconds()) {
		successes := 0
		for _, e := range outcome.Experiences {
			successes += e.SuccessesBySecond[second]
		}
		shares = append(shares, fmt.Sprintf("%.0f", 100*float64(successes)/perSecond))
	}
	return strings.Join(shares, " ")
}

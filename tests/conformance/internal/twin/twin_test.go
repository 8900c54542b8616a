package twin

import (
	"os"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"
)

func TestGeneratorRepeatsItselfAndReachesEveryChoice(t *testing.T) {
	seen := map[any]bool{}
	healthy := 0
	const seeds = 3_000
	for seed := range uint64(seeds) {
		situation := Draw(seed, AllLibraries)
		if !reflect.DeepEqual(situation, Draw(seed, AllLibraries)) {
			t.Fatalf("seed %d draws two situations", seed)
		}
		if len(situation.Spells) == 0 {
			healthy++
		}
		seen[situation.Background] = true
		for _, spell := range situation.Spells {
			seen[spell.Fault] = true
			if spell.Start+spell.Length > situation.Load || spell.Member >= situation.Cluster.Members {
				t.Errorf("seed %d has an impossible spell: %v", seed, situation)
			}
		}
		for _, client := range situation.Clients {
			seen[client.Library], seen[client.Route], seen[client.Work.Kind] = true, true, true
			if !client.Library.can(client.Work) || client.Route == AllMembers && !client.Library.Balances() {
				t.Errorf("seed %d has an impossible client: %v", seed, client)
			}
		}
	}
	if choices := int(NoBackground+1) + int(Isolated+1) + len(AllLibraries) + int(Balancer+1) + int(AbandonedLease+1); len(seen) != choices {
		t.Errorf("reached %d of %d choices: %v", len(seen), choices, seen)
	}
	if healthy < seeds*3/10 || healthy > seeds*4/10 {
		t.Errorf("%d of %d situations are healthy, not about a third", healthy, seeds)
	}
}

func TestEachHarmHasItsMargin(t *testing.T) {
	for _, c := range []struct {
		harm                 Harm
		twin, similar, worse Experience
	}{
		{FailedRequests, Experience{Requests: 50}, Experience{}, Experience{Failures: 1}},
		{FailedRequests, Experience{Requests: 1_000, Failures: 100}, Experience{Failures: 160}, Experience{Failures: 161}},
		{EndedStream, Experience{Streams: 1}, Experience{}, Experience{EndedStreams: 1}},
		{MissedEvent, Experience{Streams: 2, EndedStreams: 1}, Experience{MissedEvents: 1}, Experience{MissedEvents: 2}},
		{LostLease, Experience{Streams: 1}, Experience{}, Experience{LostLeases: 1}},
		{LostWrite, Experience{}, Experience{}, Experience{LostWrites: 1}},
		{LongerLease, Experience{LeaseLifetime: 10 * second}, Experience{LeaseLifetime: 14 * second}, Experience{LeaseLifetime: 15 * second}},
		{LongerPause, Experience{LongestPause: second}, Experience{LongestPause: 3 * second}, Experience{LongestPause: 3*second + ms}},
		{SlowerJob, Experience{JobTime: second}, Experience{JobTime: 3 * second}, Experience{JobTime: 3*second + ms}},
	} {
		if c.harm.isSuffered(c.similar, c.twin) || !c.harm.isSuffered(c.worse, c.twin) {
			t.Errorf("%s, beside a twin for which %v", c.harm, c.twin)
		}
	}
	if SlowerJob.isSuffered(Experience{JobTime: time.Hour}, Experience{Failures: 1}) {
		t.Error("a slow job is worse than one that failed")
	}
}

// pairWith has one failed request, of the client at this position. With a negative position, nothing fails.
func pairWith(situation Situation, position int, cause string) Pair {
	outcome := func() Outcome { return Outcome{Experiences: make([]Experience, len(situation.Clients)+1)} }
	pair := Pair{outcome(), outcome()}
	if position >= 0 {
		pair.Subject.Experiences[position] = Experience{Requests: 1, Failures: 1, FirstError: cause}
	}
	return pair
}

func TestDifferenceMustShowInFourOfFiveReruns(t *testing.T) {
	situation := Situation{Clients: []Client{writer}}
	for shows, expected := range map[string]int{"yyyyy": 1, "ynyyy": 1, "yyyyn": 1, "ynyyn": 0, "nn": 0} {
		remaining := shows
		play := func(Situation) (Pair, error) {
			position := strings.Index("y", remaining[:1])
			remaining = remaining[1:]
			return pairWith(situation, position, ""), nil
		}
		confirmed, err := confirm(play, differences(situation, pairWith(situation, 0, "")))
		if err != nil || len(confirmed) != expected || remaining != "" {
			t.Errorf("%s: %d findings, %q was not run, %v", shows, len(confirmed), remaining, err)
		}
	}
}

func TestDifferenceDoesNotCountIfEtcdWasShortOfMemory(t *testing.T) {
	situation := Situation{Cluster: limited(1, 300), Clients: []Client{writer}}
	for peakMiB, expected := range map[int]int{200: 1, 201: 0} {
		pair := pairWith(situation, 0, "")
		pair.Twin.PeakMiB = peakMiB
		if found := differences(situation, pair); len(found) != expected {
			t.Errorf("%d MiB: %v", peakMiB, found)
		}
	}
	pair := pairWith(situation, 0, "")
	pair.Twin.Experiences[1].HasBrokenDown = true
	if found := differences(situation, pair); len(found) != 0 {
		t.Errorf("etcd was killed: %v", found)
	}
}

func TestDrainThatOnlyEtcdHoldsBackIsNoHarmToTheClientsOfThatMember(t *testing.T) {
	situation := Situation{Clients: []Client{prober, writer}}
	count := func(position int, evictedOnEtcd []int) int {
		pair := pairWith(situation, position, "")
		pair.Subject.Evicted, pair.Twin.Evicted = []int{prober.Member}, evictedOnEtcd
		return len(differences(situation, pair))
	}
	if counts := []int{count(0, nil), count(0, []int{prober.Member}), count(1, nil)}; !slices.Equal(counts, []int{0, 1, 1}) {
		t.Errorf("findings: %v", counts)
	}
}

func TestStreamIsExcusedOnlyIfADrainStoppedItsMemberOnDetcdAlone(t *testing.T) {
	situation := Situation{Clients: []Client{writer}}
	classOf := func(cause string, evictedOnEtcd []int) string {
		pair := pairWith(situation, 0, cause)
		pair.Subject.Evicted, pair.Twin.Evicted = []int{0}, evictedOnEtcd
		return classify(Finding{situation, 0, EndedStream, pair})
	}
	const stopped = "rpc error: code = Unavailable desc = etcdserver: server stopped"
	classes := []string{classOf(stopped, nil), classOf(stopped, []int{0}), classOf("no leader", nil)}
	if !slices.Equal(classes, []string{allowsDrain, "", ""}) {
		t.Errorf("exceptions: %q", classes)
	}
}

func TestRequestsAtAStoppedMemberAreExcusedOnlyBesideAJSONStream(t *testing.T) {
	classOf := func(library Library) string {
		watcher := Client{Library: library, Work: Work{Kind: QuietWatch}}
		situation := Situation{Cluster: Cluster{Members: 1}, Spells: []Spell{{Fault: Stopped}}, Clients: []Client{writer, watcher}}
		return classify(Finding{situation, 0, SlowerJob, pairWith(situation, 0, "")})
	}
	if classes := []string{classOf(JSON), classOf(Go)}; !slices.Equal(classes, []string{stopsAtOnce, ""}) {
		t.Errorf("exceptions: %q", classes)
	}
}

func TestSlowerJobIsExcusedOnlyIfADrainStoppedTheLeaderOnSlowDisks(t *testing.T) {
	classOf := func(fsync time.Duration, evicted int) string {
		situation := Situation{Spells: []Spell{{Fault: SlowDisks, Fsync: fsync}}, Clients: []Client{writer}}
		pair := pairWith(situation, 0, "")
		pair.Subject.Evicted = []int{evicted}
		return classify(Finding{situation, 0, SlowerJob, pair})
	}
	classes := []string{classOf(second, 0), classOf(100*ms, 0), classOf(second, 1)}
	if !slices.Equal(classes, []string{allowsDrain, "", ""}) {
		t.Errorf("exceptions: %q", classes)
	}
}

func TestLostLeaseIsExcusedOnlyIfEtcdRenewedItWithoutAQuorum(t *testing.T) {
	holder := Client{Library: Go, Work: Work{Kind: RenewedLeases, Count: 1, TTL: 9 * second}}
	classOf := func(spell Spell, outageOnEtcd time.Duration) string {
		situation := Situation{Spells: []Spell{spell}, Clients: []Client{holder}}
		pair := pairWith(situation, 0, "")
		pair.Twin.Experiences[1].LongestPause = outageOnEtcd
		return classify(Finding{situation, 0, LostLease, pair})
	}
	leader, follower := Spell{Fault: Isolated}, Spell{Fault: Isolated, Member: 1}
	classes := []string{classOf(leader, 6*second), classOf(leader, 5*second), classOf(follower, 6*second)}
	if !slices.Equal(classes, []string{needsQuorum, "", ""}) {
		t.Errorf("exceptions: %q", classes)
	}
}

func TestShrinkingKeepsOnlyWhatTheHarmNeeds(t *testing.T) {
	victim, cause := Client{Library: GRPC}, Spell{Fault: Paused}
	situation := Situation{
		Cluster: Cluster{Members: 3, TLS: true, Limits: Limits{MemoryMiB: 256}},
		Spells:  []Spell{{Fault: SlowDisks}, cause, {Fault: Isolated}}, Clients: []Client{writer, victim, writer},
	}
	play := func(s Situation) (Pair, error) {
		if !slices.Contains(s.Spells, cause) || s.Cluster.MemoryMiB == 0 {
			return pairWith(s, -1, ""), nil
		}
		return pairWith(s, slices.Index(s.Clients, victim), ""), nil
	}
	shrunk, err := shrink(play, differences(situation, pairWith(situation, 1, ""))[0])
	expected := Situation{Cluster: limited(3, 256), Spells: []Spell{cause}, Clients: []Client{victim}}
	if err != nil || !reflect.DeepEqual(shrunk.Situation, expected) || shrunk.Client() != victim {
		t.Errorf("%v, %v", shrunk, err)
	}
}

func TestExceptionHidesNoOtherFinding(t *testing.T) {
	situation := Situation{Clients: []Client{writer}}
	classOf := func(cause string, harm Harm) string {
		return classify(Finding{situation, 0, harm, pairWith(situation, 0, cause)})
	}
	// None of these is excused on a healthy cluster.
	for cause, harm := range map[string]Harm{"request timed out": FailedRequests, "there is no connection available": FailedRequests, "too many requests": FailedRequests} {
		if name := classOf(cause, harm); name != "" {
			t.Errorf("%q passes for %s", cause, name)
		}
	}
}

func TestEveryExceptionIsPinnedAndDocumented(t *testing.T) {
	page, err := os.ReadFile("../../../../docs/internals/twin.md")
	if err != nil {
		t.Fatal(err)
	}
	for _, exception := range exceptions {
		isPinned := slices.ContainsFunc(pins, func(p pin) bool { return p.exception == exception.name })
		if isDocumented := strings.Contains(string(page), "`"+exception.name+"`"); !isPinned || !isDocumented {
			t.Errorf("%s: pinned %t, documented %t", exception.name, isPinned, isDocumented)
		}
	}
}

func TestSlowestSpellSetsTheDelay(t *testing.T) {
	situation := Situation{Cluster: three, Spells: []Spell{
		{Length: 3 * turn, Fault: SlowDisksInTurn, Fsync: 100 * ms},
		{Start: -leadIn, Length: leadIn + 2*turn, Fault: SlowDisk, Member: 1, Fsync: second, OnlyWAL: true},
	}}
	for _, c := range []struct {
		member   int
		at       time.Duration
		expected fsyncDelays
	}{
		{0, -second, fsyncDelays{}},
		{1, -second, fsyncDelays{wal: second}},
		{0, 0, fsyncDelays{100 * ms, 100 * ms}},
		{0, turn, fsyncDelays{}},
		{1, turn, fsyncDelays{second, 100 * ms}},
		{0, 3 * turn, fsyncDelays{}},
	} {
		if delays := situation.fsyncDelay(c.member, c.at); delays != c.expected {
			t.Errorf("member %d at %v: %v", c.member, c.at, delays)
		}
	}
}

func TestOnlyAGapOrARepetitionCountsAsAMissedEvent(t *testing.T) {
	for _, test := range []struct {
		versions []int64
		missed   int
	}{{[]int64{2, 3}, 0}, {[]int64{1, 2, 3}, 0}, {[]int64{1, 3}, 1}, {[]int64{2, 2}, 1}, {[]int64{2, 1}, 1}} {
		w := worker{held: make([]heldStream, 1), arrivals: map[int64]time.Time{}}
		for _, version := range test.versions {
			w.onStreamReply(&w.held[0], version, nil)
		}
		if w.record.MissedEvents != test.missed {
			t.Errorf("versions %v count as %d missed events", test.versions, w.record.MissedEvents)
		}
	}
}

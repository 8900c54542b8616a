package twin

import (
	"fmt"
	"regexp"
	"slices"
	"time"
)

const second = time.Second

// A pin is a situation with a name. Each has shown a fault, or covers the harness.
type pin struct {
	name string
	// exception names the deliberate trade that the situation shows.
	exception string
	Situation
}

// matches reports whether the expression matches the pin's name or its exception.
func (p pin) matches(selected *regexp.Regexp) bool {
	return selected.MatchString(p.name) || p.exception != "" && selected.MatchString(p.exception)
}

var (
	three = Cluster{Members: 3}
	// A sick member is noticed only while the cluster has writes.
	writer = Client{Library: Go, Work: Work{Kind: Puts, Count: 20, Bytes: 400}}
	prober = Client{Library: JSON, Route: OneMember, Member: 1, Deadline: toolTimeout, Work: Work{Kind: Probes, Count: 4}}
)

func limited(members, memoryMiB int) Cluster {
	return Cluster{Members: members, Limits: Limits{MemoryMiB: memoryMiB}}
}

// job is a situation in which one Go client does finite work on a cluster without faults.
func job(cluster Cluster, work Work) Situation {
	return Situation{Cluster: cluster, Load: 3 * second, Clients: []Client{{Library: Go, Work: work}}}
}

var pins = append([]pin{
	{"healthy", "", Situation{
		Cluster: Cluster{Members: 3, Limits: Limits{MemoryMiB: 512}, TLS: true, Auth: true}, Load: 3 * second, Compaction: second,
		Clients: []Client{
			{Library: Go, Work: Work{Kind: Tour, Count: 10}},
			{Library: GRPC, Route: Balancer, Work: Work{Kind: RenewedLeases, Count: 3, TTL: 10 * second}},
			{Library: JSON, Route: OneMember, Work: Work{Kind: BusyWatch, Count: 2}},
			{Library: Go, Work: Work{Kind: LockWait, Count: 1}},
			{Library: Go, Cores: 0.5, BytesPerSecond: 1_000_000, Work: Work{Kind: Import, Count: 100, Workers: 10, Bytes: 10_000}},
		},
	}},
	{"reconfiguration", "", Situation{
		Cluster: Cluster{Members: 3, TLS: true, Auth: true}, Load: 3 * second,
		Clients: []Client{{Library: Go, Deadline: drainTimeout, Work: Work{Kind: Reconfigure, Count: 1}}, prober},
	}},
	{"healthy-other-languages", "", Situation{
		Cluster: Cluster{Members: 3, TLS: true, Auth: true}, Load: 8 * second,
		Clients: []Client{
			{Library: Jetcd, Work: Work{Kind: BusyWatch, Count: 2}},
			{Library: Jetcd, Work: Work{Kind: RenewedLeases, Count: 2, TTL: 5 * second}},
			{Library: Python, Route: Balancer, Work: Work{Kind: RenewedLeases, Count: 2, TTL: 5 * second}},
			{Library: Node, Work: Work{Kind: QuietWatch, Count: 2}},
			{Library: Node, Work: Work{Kind: Puts, Count: 10, Bytes: 100}},
		},
	}},

	{"sick/leader-restarts-on-slow-disks", "", Situation{
		Cluster: three, Load: 15 * second, Clients: []Client{writer},
		Spells: []Spell{{Length: 15 * second, Fault: SlowDisks, Fsync: 500 * ms}, {Start: 2 * second, Length: second, Fault: Stopped}},
	}},
	{"sick/leader-dies-beside-a-slow-follower", "", Situation{
		Cluster: three, Load: 25 * second, Clients: []Client{writer},
		Spells: []Spell{{Length: 25 * second, Fault: SlowDisk, Member: 1, Fsync: second}, {Start: second, Length: 24 * second, Fault: Killed}},
	}},
	{"sick/slow-leader-beside-a-silent-follower", "", Situation{
		Cluster: three, Load: 15 * second, Clients: []Client{writer},
		Spells: []Spell{{Length: 15 * second, Fault: Isolated, Member: 2}, {Start: second, Length: 14 * second, Fault: SlowDisk, Fsync: 1500 * ms}},
	}},
	{"sick/paused-leader", "", Situation{
		Cluster: three, Load: 7 * second, Spells: []Spell{{Start: second, Length: 3 * second, Fault: Paused}},
		Clients: []Client{{Library: Go, Route: OneMember, Member: 1, Work: Work{Kind: Puts, Count: 50, Bytes: 400}}},
	}},
	{"sick/two-short-partitions", "", Situation{
		Cluster: three, Load: 8 * second,
		Spells:  []Spell{{Start: 1400 * ms, Length: 2868 * ms, Fault: Isolated, Member: 2}, {Start: 1800 * ms, Length: 1365 * ms, Fault: Isolated}},
		Clients: []Client{{Library: Go, Route: OneMember, Member: 2, Deadline: 5 * second, Work: Work{Kind: Puts, Count: 15, Bytes: 33}}},
	}},
	{"sick/drain-beside-a-hung-disk", "", Situation{
		// Under a light load, the hung member still receives and applies entries.
		Cluster: three, Load: 20 * second, Background: AtLeader,
		Spells: []Spell{{Length: 20 * second, Fault: SlowDisk, Member: 1, Fsync: time.Hour}, {Start: 10 * second, Length: 10 * second, Fault: Drained, Member: 2}},
	}},
	{"sick/drain-beside-a-slow-disk", "", Situation{
		Cluster: three, Load: 8 * second, Compaction: second,
		Spells: []Spell{{Length: 8 * second, Fault: SlowDisk, Member: 2, Fsync: 1869 * ms}, {Start: 1500 * ms, Length: 3700 * ms, Fault: Drained}},
	}},
	{"sick/upload-beside-a-distant-follower", "", Situation{
		Cluster: Cluster{Members: 3, RoundTrip: 200 * ms, IsOneDistant: true}, Load: 6 * second,
		Clients: []Client{prober, {Library: Go, Route: OneMember, Work: Work{Kind: Import, Count: 300, Workers: 10, Bytes: 100_000}}},
	}},
	{"sick/probes-in-a-short-partition", "", Situation{
		Cluster: three, Load: 8 * second, Spells: []Spell{{Start: second, Length: 4500 * ms, Fault: Isolated, Member: 1}},
		Clients: []Client{prober},
	}},
	{"sick/hiccup-under-a-quiet-watch", "", Situation{
		Cluster: three, Load: 7 * second, Compaction: 500 * ms,
		Spells:  []Spell{{Start: 2 * second, Length: 3 * second, Fault: SlowDisk, Fsync: 150 * ms}},
		Clients: []Client{writer, {Library: Go, Route: OneMember, Work: Work{Kind: QuietWatch, Count: 1}}, {Library: Go, Route: OneMember, Work: Work{Kind: LockWait, Count: 1}}},
	}},
	{"sick/partition-under-a-moving-watch", "", Situation{
		Cluster: three, Load: 9 * second, Compaction: 300 * ms,
		Spells:  []Spell{{Start: second, Length: 6 * second, Fault: Isolated, Member: 1}},
		Clients: []Client{writer, {Library: Go, Route: OneMemberThenAll, Member: 1, Work: Work{Kind: QuietWatch, Count: 1}}},
	}},
	{"sick/partition-before-the-first-compaction", "", Situation{
		Cluster: three, Load: 9 * second, Compaction: 300 * ms,
		Spells:  []Spell{{Start: 100 * ms, Length: 6 * second, Fault: Isolated, Member: 1}},
		Clients: []Client{writer, {Library: Go, Route: OneMemberThenAll, Member: 1, Work: Work{Kind: QuietWatch, Count: 1}}},
	}},
	{"sick/partition-under-a-plain-watch", "", Situation{
		Cluster: three, Load: 13 * second, Spells: []Spell{{Length: 13 * second, Fault: Isolated, Member: 1}},
		Clients: []Client{{Library: GRPC, Route: OneMember, Member: 1, Work: Work{Kind: QuietWatch, Count: 1}}, {Library: JSON, Route: OneMember, Member: 1, Work: Work{Kind: QuietWatch, Count: 1}}},
	}},
	{"sick/streamed-lists-at-a-slow-member", "", Situation{
		Cluster: three, Load: 6 * second, Spells: []Spell{{Length: 6 * second, Fault: SlowDisk, Fsync: 150 * ms}},
		Clients: []Client{writer, {Library: Go, Work: Work{Kind: StreamedLists, Count: 20, Bytes: 10_000}}},
	}},
	{"sick/three-attempts-at-a-slow-member", "", Situation{
		Cluster: three, Load: 6 * second, Spells: []Spell{{Length: 6 * second, Fault: SlowDisk, Fsync: 150 * ms}},
		Clients: []Client{writer, {Library: Go, Attempts: 3, Route: OneMember, Work: Work{Kind: Gets, Count: 20}}},
	}},
	{"sick/three-attempts-in-a-short-partition", "", Situation{
		Cluster: three, Load: 8 * second, Spells: []Spell{{Start: 1500 * ms, Length: 4 * second, Fault: Isolated, Member: 1}},
		Clients: []Client{
			{Library: Go, Attempts: 3, Route: OneMember, Member: 1, Work: Work{Kind: Gets, Count: 20}},
			{Library: Go, Attempts: 3, Route: OneMember, Member: 1, Deadline: 5 * second, Work: Work{Kind: Gets, Count: 20}},
		},
	}},
	{"sick/renewals-at-an-isolated-member", "", Situation{
		Cluster: three, Load: 15 * second, Spells: []Spell{{Start: 3 * second, Length: 12 * second, Fault: Isolated, Member: 1}},
		// Each client has one keep-alive stream, at any member.
		Clients: []Client{jetcdHolder, jetcdHolder, jetcdHolder, jetcdHolder},
	}},
	{"sick/abandoned-lease-under-handovers", "", Situation{
		Cluster: three, Load: 22 * second, Spells: []Spell{{Start: 5 * second, Length: 17 * second, Fault: SlowDisksInTurn, Fsync: 200 * ms}},
		Clients: []Client{writer, {Library: Go, Work: Work{Kind: AbandonedLease, TTL: 10 * second}}},
	}},
	{"sick/moving-watches-exceed-the-memory", "", Situation{
		Cluster: limited(3, 135), Load: 12 * second,
		Spells: []Spell{
			// After an earlier pause, the watches would stay.
			{Start: 2300 * ms, Length: 9700 * ms, Fault: Paused, Member: 2},
			{Start: 2300 * ms, Length: 9700 * ms, Fault: Isolated},
		},
		Clients: []Client{{Library: Go, Work: Work{Kind: QuietWatch, Count: 4_741, OwnStreams: true}}},
	}},
	{"sick/partition-beside-a-paused-member", "", Situation{
		Cluster: three, Load: 14 * second,
		Spells: []Spell{
			{Start: 500 * ms, Length: 13500 * ms, Fault: Paused, Member: 1},
			{Start: 3 * second, Length: 4 * second, Fault: Isolated, Member: 2},
		},
		Clients: []Client{{Library: Go, Deadline: 5 * second, Work: Work{Kind: Gets, Count: 20}}},
	}},
	{"sick/short-partition-and-pause-under-renewals", "", Situation{
		Cluster: three, Load: 16 * second,
		Spells: []Spell{
			{Start: 2800 * ms, Length: 2500 * ms, Fault: Isolated, Member: 1},
			{Start: 3 * second, Length: 13 * second, Fault: Paused, Member: 2},
		},
		Clients: slices.Repeat([]Client{{Library: Go, Route: OneMemberThenAll, Member: 1, Work: Work{Kind: RenewedLeases, Count: 1, TTL: 10 * second}}}, 4),
	}},
	{"sick/short-partition-and-pause-under-watches", "", Situation{
		Cluster: three, Load: 20 * second,
		Spells: []Spell{
			{Start: 500 * ms, Length: 2200 * ms, Fault: Isolated, Member: 1},
			{Start: second, Length: 19 * second, Fault: Paused, Member: 2},
		},
		Clients: slices.Repeat([]Client{{Library: Go, Route: OneMemberThenAll, Member: 1, Work: Work{Kind: BusyWatch, Count: 1}}}, 6),
	}},
	{"sick/uploads-as-the-leader-hangs", "", Situation{
		Cluster: three, Load: 12 * second, Spells: []Spell{{Start: 600 * ms, Length: 11 * second, Fault: Paused}},
		Clients: []Client{{
			Library: Go, Route: OneMember, Member: 1, BytesPerSecond: 5_000_000,
			Work: Work{Kind: Import, Count: 180, Workers: 180, Bytes: 83_000, Start: 300 * ms},
		}},
	}},
	{"sick/only-member-restarts-on-a-slow-disk", "", Situation{
		Cluster: Cluster{Members: 1}, Load: 30 * second,
		Spells: []Spell{{Length: 30 * second, Fault: SlowDisks, Fsync: 1450 * ms}, {Start: 3 * second, Length: 150 * ms, Fault: Stopped}},
	}},
	{"sick/leader-is-isolated-on-slow-disks", needsQuorum, Situation{
		Cluster: three, Load: 12 * second,
		Spells:  []Spell{{Length: 12 * second, Fault: SlowDisks, Fsync: 2400 * ms}, {Start: 2 * second, Length: 10 * second, Fault: Isolated}},
		Clients: []Client{{Library: Go, Route: OneMember, Work: Work{Kind: RenewedLeases, Count: 5, TTL: 10 * second}}},
	}},

	{"stop/only-endpoint-of-a-lease", stopsAtOnce, Situation{
		Cluster: three, Load: 12 * second, Spells: []Spell{{Start: 1900 * ms, Length: 9 * second, Fault: Stopped}},
		Clients: []Client{{Library: Go, Route: OneMember, Work: Work{Kind: RenewedLeases, Count: 9, TTL: 5 * second}}},
	}},
	{"stop/requests-beside-a-json-watch", stopsAtOnce, Situation{
		Cluster: Cluster{Members: 1}, Load: 10 * second, Spells: []Spell{{Start: second, Length: 9 * second, Fault: Stopped}},
		Clients: []Client{
			{Library: GRPC, Route: OneMember, Deadline: second, Work: Work{Kind: Gets, Count: 10}},
			{Library: JSON, Route: OneMember, Work: Work{Kind: QuietWatch, Count: 1}},
		},
	}},
	{"stop/beside-a-short-partition", stopsAtOnce, Situation{
		Cluster: three, Load: 12 * second,
		Spells:  []Spell{{Start: 600 * ms, Length: 11 * second, Fault: Stopped}, {Start: 2500 * ms, Length: 3700 * ms, Fault: Isolated, Member: 2}},
		Clients: []Client{{Library: Go, Route: OneMember, Work: Work{Kind: LockWait, Count: 1}}},
	}},
	{"stop/drain-while-all-disks-are-slow", allowsDrain, Situation{
		Cluster: three, Load: 12 * second,
		Spells:  []Spell{{Length: 12 * second, Fault: SlowDisks, Fsync: 1800 * ms}, {Start: 2700 * ms, Length: 1600 * ms, Fault: Drained}},
		Clients: []Client{{Library: GRPC, Route: Balancer, Work: Work{Kind: QuietWatch, Count: 3}}},
	}},

	{"load/many-lists", "", job(limited(1, 4096), Work{Kind: Lists, Count: 1_000, Workers: 1_000, Bytes: 1_000_000})},
	{"load/lists-in-512-mib", "", job(limited(1, 512), Work{Kind: Lists, Count: 100, Workers: 100, Bytes: 500_000})},
	{"load/large-read", "", job(limited(1, 384), Work{Kind: Lists, Count: 1, Workers: 1, Bytes: 60_000_000})},
	{"load/many-watch-streams", "", job(limited(1, 384), Work{Kind: QuietWatch, Count: 3_000, OwnStreams: true})},
	{"load/many-watchers", "", job(limited(1, 1024), Work{Kind: QuietWatch, Count: 50_000})},
	{"load/burst-of-puts", "", job(limited(1, 4096), Work{Kind: Import, Count: 3_000, Workers: 3_000, Bytes: 100_000})},
	{"load/closed-loop-in-512-mib", "", Situation{
		Cluster: limited(1, 512), Load: 5 * second, Spells: []Spell{{Length: 5 * second, Fault: SlowDisks, Fsync: 10 * ms}},
		Clients: []Client{{Library: Go, Work: Work{Kind: Import, Count: 4_000, Workers: 1_000, Bytes: 20_000}}},
	}},
	{"load/slow-client", "", Situation{
		Cluster: Cluster{Members: 1}, Load: 3 * second,
		Clients: []Client{{Library: Go, Cores: 0.2, Work: Work{Kind: GetBurst, Count: 30_000, Workers: 30_000}}},
	}},
	{"load/import-as-disks-slow-down", "", Situation{
		Cluster: Cluster{Members: 1}, Load: 12 * second, Background: NoBackground,
		Spells:  []Spell{{Start: second, Length: 11 * second, Fault: SlowDisks, Fsync: 300 * ms, OnlyWAL: true}},
		Clients: []Client{{Library: Go, Work: Work{Kind: Import, Count: 3_000, Workers: 3_000, Bytes: 50_000, Start: 1100 * ms}}},
	}},
	{"load/import-in-256-mib-on-slow-disks", "", Situation{
		Cluster: limited(3, 256), Load: 12 * second, Spells: []Spell{{Length: 12 * second, Fault: SlowDisks, Fsync: 800 * ms}},
		Clients: []Client{{Library: Go, Work: Work{Kind: Import, Count: 150, Workers: 150, Bytes: 100_000, Start: 2 * second}}},
	}},
	{"load/defragment-a-follower", "", Situation{
		Cluster: three, Load: 8 * second, Background: AtLeader, Spells: []Spell{{Length: 8 * second, Fault: SlowDisks, Fsync: 10 * ms}},
		Clients: []Client{
			{Library: Go, Route: OneMember, Member: 1, Deadline: toolTimeout, Work: Work{Kind: Defragment, Count: 1, Bytes: 150_000_000, Start: second}},
			{Library: Go, Route: OneMember, Work: Work{Kind: Puts, Count: 20, Bytes: 400}},
		},
	}},
	{"load/defragment-on-slow-disks", "", Situation{
		Cluster: three, Load: 8 * second, Spells: []Spell{{Length: 8 * second, Fault: SlowDisks, Fsync: 200 * ms}},
		Clients: []Client{{Library: Go, Route: OneMember, Member: 1, Work: Work{Kind: Defragment, Count: 1, Bytes: 60_000_000, Start: second}}},
	}},
	{"load/snapshot-on-slow-disks", "", Situation{
		Cluster: three, Load: 8 * second, Spells: []Spell{{Length: 8 * second, Fault: SlowDisks, Fsync: 1500 * ms}},
		Clients: []Client{{Library: Go, Route: OneMember, Member: 1, Work: Work{Kind: Snapshot, Count: 1, Bytes: 11_000_000}}},
	}},
}, fsyncSweep()...)

// fsyncSweep repeats the situations in which an election meets slow disks, for fsyncs from 0.1 to 3 s.
func fsyncSweep() (sweep []pin) {
	for _, fsync := range []time.Duration{100 * ms, 300 * ms, second, 3 * second} {
		load := 8*second + 6*fsync
		add := func(name string, spells ...Spell) {
			situation := Situation{Cluster: three, Load: load, Clients: []Client{writer}, Spells: spells}
			sweep = append(sweep, pin{fmt.Sprintf("fsync/%s/%v", name, fsync), "", situation})
		}
		add("leader-restarts", Spell{Length: load, Fault: SlowDisks, Fsync: fsync}, Spell{Start: 2 * second, Length: second, Fault: Stopped})
		add("leader-dies", Spell{Length: load, Fault: SlowDisk, Member: 1, Fsync: fsync}, Spell{Start: second, Length: load - second, Fault: Killed})
		add("follower-is-silent", Spell{Length: load, Fault: Isolated, Member: 2}, Spell{Start: second, Length: load - second, Fault: SlowDisk, Fsync: fsync})
	}
	return sweep
}

var jetcdHolder = Client{Library: Jetcd, Work: Work{Kind: RenewedLeases, Count: 1, TTL: 10 * second}}

package twin

import (
	"math"
	"math/rand/v2"
	"slices"
	"time"
)

const (
	// leadIn is how long a fault can precede the load.
	leadIn = 2 * time.Second
	// These keep a job within what etcd serves in the time of a run.
	importBytesMax = 200_000_000
	listedBytesMax = 1_000_000_000
	// toolTimeout is the default of etcdctl's --command-timeout.
	toolTimeout = 5 * time.Second
	clientsMax  = 5
)

// generator knows nothing about detcd's policies. It draws what ordinary clusters meet.
type generator struct {
	*rand.Rand
	Situation
	libraries []Library
}

// Draw returns the situation of a seed. Its clients use only these libraries, which must include Go.
func Draw(seed uint64, libraries []Library) Situation {
	g := generator{Rand: rand.New(rand.NewPCG(seed, 0)), libraries: libraries}
	g.Load = pick(&g, 8*time.Second, 12*time.Second, 12*time.Second)
	g.Compaction = pick(&g, 0, time.Second, time.Second)
	g.drawCluster()
	if isHealthy := g.IntN(3) == 0; !isHealthy {
		g.drawSpells()
	}
	for range 2 + g.IntN(clientsMax-1) {
		g.drawClient()
	}
	// If a member is cut off, the background writes show whether the others still commit.
	if !g.has(Killed, Stopped, Paused, Drained, Isolated) {
		g.Background = pick(&g, AtAllMembers, AtLeader, NoBackground)
	}
	return g.Situation
}

func pick[T any](g *generator, choices ...T) T { return choices[g.IntN(len(choices))] }

func (g *generator) chance(percent int) bool { return g.IntN(100) < percent }

// logarithmic makes a hiccup as likely as an outage, and a small job as likely as a large one.
func (g *generator) logarithmic(low, high int) int {
	return int(math.Round(float64(low) * math.Pow(float64(high)/float64(low), g.Float64())))
}

// workSize favors large sizes on a healthy cluster, where only the size of the work can do harm.
func (g *generator) workSize(low, high int) int {
	size := g.logarithmic(low, high)
	if len(g.Spells) == 0 {
		size = max(size, g.logarithmic(low, high), g.logarithmic(low, high))
	}
	return size
}

func (g *generator) millis(low, high int) time.Duration {
	return time.Duration(g.logarithmic(low, high)) * ms
}

// member draws the first leader as often as all followers together.
func (g *generator) member() int {
	if g.Cluster.Members == 1 || g.chance(50) {
		return 0
	}
	return 1 + g.IntN(g.Cluster.Members-1)
}

func (g *generator) drawCluster() {
	g.Cluster = Cluster{Members: pick(g, 1, 3, 3, 3, 3, 5), TLS: g.chance(25), Auth: g.chance(20)}
	if g.chance(50) {
		g.Cluster.MemoryMiB = g.logarithmic(128, 4096)
	}
	if g.chance(15) {
		g.Cluster.Cores = pick(g, 0.25, 0.5, 1)
	}
	if g.chance(20) && g.Cluster.Members > 1 {
		g.Cluster.RoundTrip = g.millis(2, 200)
		g.Cluster.IsOneDistant = g.chance(30)
	}
}

func (g *generator) drawSpells() {
	// A slow disk is a common reason to restart or lose a member, so the two meet more often than by chance.
	if g.Cluster.Members > 1 && g.chance(25) {
		g.Spells = []Spell{{Length: g.Load, Fault: pick(g, SlowDisk, SlowDisks), Member: g.member(), Fsync: g.millis(100, 3_000)}}
		g.drawSpell(pick(g, Killed, Stopped, Drained, Isolated))
		return
	}
	for range pick(g, 1, 1, 2, 2, 3) {
		g.drawSpell(pick(g, SlowDisk, SlowDisk, SlowDisk, SlowDisk, SlowDisks, SlowDisks, SlowDisksInTurn, ThinLinks, Killed, Stopped, Paused, Isolated))
	}
}

func (g *generator) drawSpell(fault Fault) {
	spell := Spell{
		Fault:  fault,
		Member: g.member(),
		Start:  time.Duration(g.IntN(30)) * 100 * ms,
		Length: g.millis(100, 10_000),
	}
	if g.chance(25) {
		spell.Start = -leadIn
	}
	if restOfLoad := g.Load - spell.Start; g.chance(40) || spell.Length > restOfLoad {
		spell.Length = restOfLoad
	}
	switch spell.Fault {
	case SlowDisk, SlowDisks, SlowDisksInTurn:
		spell.Fsync, spell.OnlyWAL = g.millis(10, 3_000), g.chance(30)
	case ThinLinks:
		spell.BytesPerSecond = g.logarithmic(500_000, 50_000_000)
	}
	// A process cannot be stopped while it is paused, or the reverse.
	conflicts := func(other Spell) bool {
		return other.Member == spell.Member && other.Fault.stopsProcess() && spell.Fault.stopsProcess()
	}
	if !slices.ContainsFunc(g.Spells, conflicts) {
		g.Spells = append(g.Spells, spell)
	}
}

func (f Fault) stopsProcess() bool { return f == Killed || f == Stopped || f == Paused || f == Drained }

func (g *generator) drawClient() {
	client := Client{Work: g.drawWork(), Library: Go, Route: pick(g, AllMembers, OneMember, OneMember, Balancer), Member: g.member()}
	kind := client.Work.Kind
	if library := pick(g, GRPC, JSON, Jetcd, Python, Node); g.chance(50) && slices.Contains(g.libraries, library) && library.can(client.Work) {
		client.Library = library
	}
	if kind == Probes {
		client.Library, client.Route = JSON, OneMember
	}
	if client.Library == Go {
		client.Attempts = pick(g, 0, 0, 3)
	}
	if client.Route == AllMembers && !client.Library.Balances() {
		client.Route = Balancer
	}
	switch {
	case kind == Defragment:
		client.Route, client.Deadline = OneMember, toolTimeout
	case kind == Probes:
		client.Deadline = toolTimeout
	case kind == Reconfigure:
		client.Route, client.Deadline = AllMembers, drainTimeout
	case kind == Snapshot:
		client.Route = OneMember
	case kind != LockWait && (kind.isSteady() || kind.isJob()):
		client.Deadline = pick(g, 0, 0, time.Second, 5*time.Second, 30*time.Second)
	}
	// An interpreter or a JVM would not even start in time on a fraction of a core.
	if g.chance(20) && client.Library.isBuiltIn() {
		client.Cores = pick(g, 0.1, 0.2, 0.5)
	}
	if g.chance(10) {
		client.BytesPerSecond = g.logarithmic(1_000_000, 50_000_000)
	}
	if kind == AbandonedLease {
		client = Client{Library: Go, Work: client.Work}
		g.Load = max(g.Load, client.Work.TTL+10*time.Second)
	}
	g.Clients = append(g.Clients, client)
}

func (g *generator) drawWork() Work {
	work := Work{Count: 1, Kind: pick(g, Gets, Gets, Puts, Puts, StreamedLists, Probes, Tour, Import, Import, GetBurst, Lists, Lists,
		Defragment, Snapshot, Reconfigure, LockWait, BusyWatch, QuietWatch, QuietWatch, RenewedLeases, RenewedLeases, AbandonedLease)}
	// Light work on a healthy cluster would show nothing.
	if len(g.Spells) == 0 && len(g.Clients) == 0 {
		work.Kind = pick(g, Import, Import, GetBurst, Lists, Lists, QuietWatch, Defragment, Snapshot)
	}
	// Two large jobs at once would only measure this machine.
	isLarge := func(kind Kind) bool { return kind.isJob() && kind != LockWait }
	if isLarge(work.Kind) && slices.ContainsFunc(g.Clients, func(other Client) bool { return isLarge(other.Work.Kind) }) {
		work.Kind = pick(g, Gets, Puts, QuietWatch)
	}
	switch work.Kind {
	case Gets, Tour:
		work.Count = g.logarithmic(4, 100)
	case Probes:
		work.Count = 2
	case Puts:
		work.Count, work.Bytes = g.logarithmic(4, 300), g.logarithmic(10, 20_000)
	case StreamedLists:
		work.Count, work.Bytes = g.logarithmic(2, 20), g.logarithmic(10_000, 500_000)
	case Import:
		work.Count = g.workSize(100, 10_000)
		work.Bytes = min(g.workSize(1_000, 200_000), importBytesMax/work.Count)
	case GetBurst:
		work.Count = g.workSize(500, 30_000)
	case Lists:
		work.Bytes = g.workSize(100_000, 60_000_000)
		work.Count = g.workSize(1, min(1_000, listedBytesMax/work.Bytes))
	case Defragment, Snapshot:
		work.Bytes = g.workSize(5_000_000, 150_000_000)
	case BusyWatch:
		work.Count = g.logarithmic(1, 100)
	case QuietWatch:
		work.Count, work.OwnStreams = g.workSize(1, 50_000), g.chance(50)
		if len(g.Spells) > 0 && g.chance(50) {
			work.Count = 1
		}
		if work.OwnStreams {
			work.Count = min(work.Count, 5_000)
		}
	case RenewedLeases:
		work.Count, work.TTL = g.logarithmic(1, 300), pick(g, 5*time.Second, 10*time.Second)
	case AbandonedLease:
		work.TTL = pick(g, 5*time.Second, 10*time.Second)
	}
	if work.Kind.isJob() && work.Kind != LockWait {
		work.Workers = pick(g, work.Count, g.logarithmic(max(1, work.Count/30), work.Count))
		work.Start = time.Duration(g.IntN(30)) * 100 * ms
		// A burst of writes is a common cause of a slow disk.
		if len(g.Spells) > 0 && g.chance(50) {
			work.Start = max(0, g.Spells[0].Start)
		}
	}
	return work
}

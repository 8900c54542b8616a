package twin

import (
	"fmt"
	"slices"
)

const (
	reruns = 5
	// A difference counts if at most this many reruns lack it.
	missesMax = 1
)

// Pair is one situation's outcome on the server under test, and on etcd.
type Pair struct{ Subject, Twin Outcome }

// A player runs a situation on both servers.
type player func(Situation) (Pair, error)

// Finding is one way in which one client is worse off than on etcd.
type Finding struct {
	Situation Situation
	// Position is an index into the situation's clients. One past the last stands for the cluster as a whole.
	Position int
	Harm     Harm
	Pair     Pair
}

// Client is the client that is worse off. For the cluster as a whole, it is the zero value.
func (f Finding) Client() Client {
	if f.isOfCluster() {
		return Client{}
	}
	return f.Situation.Clients[f.Position]
}

func (f Finding) isOfCluster() bool { return f.Position == len(f.Situation.Clients) }

// Subject is what that client saw on the server under test.
func (f Finding) Subject() Experience { return f.Pair.Subject.Experiences[f.Position] }

func (f Finding) String() string {
	return fmt.Sprintf("%s\n  situation: %v\n%s  detcd:     %v\n  etcd:      %v", f.Harm, f.Situation,
		only(!f.isOfCluster(), "  client:    %v\n", f.Client()), f.Subject(), f.Pair.Twin.Experiences[f.Position])
}

// isConclusive is false if etcd broke down, or used more than two thirds of its memory limit. It then served the
// situation only by luck.
func (p Pair) isConclusive(situation Situation) bool {
	limit := situation.Cluster.MemoryMiB
	return !p.Twin.Experiences[len(situation.Clients)].HasBrokenDown && (limit == 0 || 3*p.Twin.PeakMiB <= 2*limit)
}

// shows reports whether the finding's harm is in this pair too.
func (f Finding) shows(pair Pair) bool {
	return pair.isConclusive(f.Situation) && !f.hasLostItsOnlyMemberAlone(pair) &&
		f.Harm.isSuffered(pair.Subject.Experiences[f.Position], pair.Twin.Experiences[f.Position])
}

// hasLostItsOnlyMemberAlone reports whether a drain has stopped the client's only member, but is still waiting on etcd.
// The operator wants that member stopped, so its absence is no harm. What the drain does to other clients still counts.
func (f Finding) hasLostItsOnlyMemberAlone(pair Pair) bool {
	client := f.Client()
	return !f.isOfCluster() && client.Route == OneMember &&
		slices.Contains(pair.Subject.Evicted, client.Member) && !slices.Contains(pair.Twin.Evicted, client.Member)
}

// differences returns the gravest harm of each client, because one harm often brings others with it.
func differences(situation Situation, pair Pair) (found []Finding) {
	for position := range pair.Subject.Experiences {
		for _, harm := range harms {
			if finding := (Finding{situation, position, harm, pair}); finding.shows(pair) {
				found = append(found, finding)
				break
			}
		}
	}
	return found
}

// confirm returns those differences of one situation that show in four of five reruns.
func confirm(play player, candidates []Finding) ([]Finding, error) {
	misses := map[int]int{}
	for rerun := 0; rerun < reruns && len(candidates) > 0; rerun++ {
		pair, err := play(candidates[0].Situation)
		if err != nil {
			return nil, err
		}
		candidates = slices.DeleteFunc(candidates, func(f Finding) bool {
			if !f.shows(pair) {
				misses[f.Position]++
			}
			return misses[f.Position] > missesMax
		})
	}
	return candidates, nil
}

// shrink removes the parts of a situation that the harm does not need. One pair decides each step, because the finding
// is confirmed and a pair takes half a minute.
func shrink(play player, finding Finding) (Finding, error) {
	steps := []func(*Finding) bool{dropOtherClients}
	for index := range slices.Backward(finding.Situation.Spells) {
		steps = append(steps, func(f *Finding) bool {
			f.Situation.Spells = slices.Delete(slices.Clone(f.Situation.Spells), index, index+1)
			return true
		})
	}
	for _, step := range append(steps, dropSettings, dropMemoryLimit) {
		smaller := finding
		if !step(&smaller) {
			continue
		}
		var err error
		if smaller.Pair, err = play(smaller.Situation); err != nil {
			return finding, err
		}
		if smaller.shows(smaller.Pair) {
			finding = smaller
		}
	}
	return finding, nil
}

// Each of these steps reports whether it has changed the finding.

func dropOtherClients(f *Finding) bool {
	before := len(f.Situation.Clients)
	f.Situation.Clients = f.Situation.Clients[f.Position:min(f.Position+1, before)]
	f.Position = 0
	return len(f.Situation.Clients) < before
}

func dropSettings(f *Finding) bool {
	before := f.Situation.Cluster
	f.Situation.Cluster = Cluster{Members: before.Members, Limits: Limits{MemoryMiB: before.MemoryMiB}}
	return f.Situation.Cluster != before
}

func dropMemoryLimit(f *Finding) bool {
	hadLimit := f.Situation.Cluster.MemoryMiB > 0
	f.Situation.Cluster.MemoryMiB = 0
	return hadLimit
}

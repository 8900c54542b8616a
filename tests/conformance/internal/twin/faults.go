package twin

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"syscall"
	"time"

	"detcd.io/conformance/internal/machine"
)

// fsyncTick is the interval at which the delays of the disks are updated.
const fsyncTick = 20 * ms

type fsyncDelays struct{ wal, store time.Duration }

// fsyncDelay is the delay of a member's disk at one time. Of overlapping spells, the slowest counts.
func (s Situation) fsyncDelay(member int, at time.Duration) (delay fsyncDelays) {
	for _, spell := range s.Spells {
		elapsed := at - spell.Start
		hasTurn := spell.Fault == SlowDisksInTurn && int(elapsed/turn)%s.Cluster.Members == member
		isSlow := spell.Fault == SlowDisks || spell.Fault == SlowDisk && spell.Member == member || hasTurn
		if isSlow && 0 <= elapsed && elapsed < spell.Length {
			if !spell.OnlyStore {
				delay.wal = max(delay.wal, spell.Fsync)
			}
			if !spell.OnlyWAL {
				delay.store = max(delay.store, spell.Fsync)
			}
		}
	}
	return delay
}

func (s Situation) impairsLinks() bool {
	hasThinLink := func(client Client) bool { return client.BytesPerSecond > 0 }
	return s.Cluster.RoundTrip > 0 || s.has(ThinLinks, Isolated) || slices.ContainsFunc(s.Clients, hasThinLink)
}

// faultSteps returns tasks that together inject all faults. Each returns once its faults are healed.
func (r *run) faultSteps() []func() error {
	steps := []func() error{r.slowDownDisks}
	for _, spell := range r.Spells {
		steps = append(steps, func() error { return r.inject(spell) })
	}
	return steps
}

// slowDownDisks runs until the load and the faults have ended.
func (r *run) slowDownDisks() error {
	delays := make([]fsyncDelays, len(r.members))
	for isLast := false; !isLast && sleep(r.ctx, fsyncTick); {
		elapsed := time.Since(r.began)
		isLast = elapsed >= r.end()
		for index, m := range r.members {
			if delay := r.fsyncDelay(index, elapsed); delay != delays[index] {
				delays[index] = delay
				if err := m.disk.SetDelays(delay.wal, delay.store); err != nil {
					return err
				}
			}
		}
	}
	return nil
}

// inject runs a spell of a process or of the network, and returns once it is healed.
func (r *run) inject(spell Spell) error {
	if !r.sleepUntil(spell.Start) {
		return nil
	}
	wait := func() { r.sleepUntil(spell.Start + spell.Length) }
	target := r.members[spell.Member]
	if spell.Fault.stopsProcess() && !target.Running() {
		return nil // the run reports the exit
	}
	switch spell.Fault {
	case ThinLinks:
		defer r.network.Impair(machine.Rule{From: hosts(r.members...), To: hosts(r.members...), BytesPerSecond: spell.BytesPerSecond})()
		wait()
	case Isolated:
		peers := r.peersOf(spell.Member)
		if spell.OnlyToLeader {
			peers = r.members[:1]
		}
		rule := machine.Rule{From: hosts(target), To: hosts(peers...), BothWays: !spell.OnlyOutgoing, Loss: 1, MinBytes: spell.MinBytes}
		defer r.network.Impair(rule)()
		wait()
	case LeaderMoves:
		for move := range int(spell.Length / time.Second) {
			if err := r.lead(r.members[(move+1)%len(r.members)]); err != nil || !sleep(r.ctx, time.Second) {
				return err
			}
		}
	case Paused:
		err := syscall.Kill(target.PID(), syscall.SIGSTOP)
		wait()
		return errors.Join(err, syscall.Kill(target.PID(), syscall.SIGCONT))
	case Killed, Stopped, Drained:
		if spell.Fault == Drained && !r.awaitEviction(spell) {
			return nil
		}
		target.wasEvicted = spell.Fault == Drained
		if spell.Fault != Killed {
			// A member that does not stop in time is killed, as under systemd.
			_, _ = target.Stop()
		}
		target.Kill()
		wait()
		return target.launch()
	}
	return nil
}

// awaitEviction waits until every other member is ready. It returns false if the spell ends first.
func (r *run) awaitEviction(spell Spell) bool {
	ctx, cancel := context.WithDeadline(r.ctx, r.began.Add(spell.Start+spell.Length))
	defer cancel()
	isUnready := func(m *member) bool { return !r.isReady(ctx, m) }
	for slices.ContainsFunc(r.peersOf(spell.Member), isUnready) {
		if !sleep(ctx, 200*ms) {
			return false
		}
	}
	return true
}

func (r *run) peersOf(index int) []*member {
	return slices.Delete(slices.Clone(r.members), index, index+1)
}

// isReady probes a member with the kubelet's default timeout.
func (r *run) isReady(ctx context.Context, m *member) bool {
	config, tlsErr := r.authority.Client("")
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, r.clientURLs(m)[0]+"/readyz", nil)
	if tlsErr != nil || err != nil {
		return false
	}
	client := http.Client{Timeout: time.Second, Transport: &http.Transport{TLSClientConfig: config, DisableKeepAlives: true}}
	response, err := client.Do(request)
	if err != nil {
		return false
	}
	defer response.Body.Close()
	return response.StatusCode == http.StatusOK
}

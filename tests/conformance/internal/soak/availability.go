package soak

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"
)

// outageLimit is the time for which a member of a healthy quorum may fail to serve. It includes its own restart.
const outageLimit = 15 * time.Second

const (
	probeTimeout = 3 * time.Second
	// Load shedding lets a write take three times its base latency, and a read waits for it. On a follower with
	// 200 ms round trips, they add up to about probeTimeout.
	overloadProbeTimeout = 2 * probeTimeout
)

// health tracks the injected faults of a server, not its observed state.
type health struct {
	mutex  sync.Mutex
	faults int
	healed time.Time
}

func (h *health) impair() (heal func()) {
	add := func(faults int) {
		h.mutex.Lock()
		defer h.mutex.Unlock()
		h.faults, h.healed = h.faults+faults, time.Now()
	}
	add(1)
	return func() { add(-1) }
}

func (h *health) hasLasted(period time.Duration) bool {
	h.mutex.Lock()
	defer h.mutex.Unlock()
	return h.faults == 0 && time.Since(h.healed) >= period
}

// healthyQuorum returns the members that have had no fault for the period, or nil if they are no quorum.
func (r *run) healthyQuorum(period time.Duration) []*server {
	healthy := slices.DeleteFunc(slices.Clone(r.members), func(s *server) bool {
		return s.isDamaged.Load() || !s.health.hasLasted(period)
	})
	if len(healthy) <= len(r.members)/2 || !r.health.hasLasted(period) {
		return nil
	}
	return healthy
}

func (r *run) startProbes() {
	for _, s := range r.servers() {
		served := time.Now()
		r.repeat(300*ms, overloadProbeTimeout, func(ctx context.Context) {
			timeout := probeTimeout
			if r.isOverloaded.Load() {
				timeout = overloadProbeTimeout
			}
			ctx, cancel := context.WithTimeout(ctx, timeout)
			defer cancel()
			quorum, outage := r.healthyQuorum(outageLimit), time.Since(served)
			err := r.probe(ctx, s)
			if err == nil {
				if served = time.Now(); outage > 5*time.Second {
					r.log("%s serves again after %v", s, outage.Round(time.Second))
				}
			}
			if quorum == nil || r.healthyQuorum(outageLimit) == nil || s.isDamaged.Load() || !s.health.hasLasted(outageLimit+timeout) {
				return
			}
			r.count("probes of a healthy quorum")
			if err != nil && outage > outageLimit && s.isCurrent {
				r.fail("availability: %s has not served for %v, although %v are healthy: %w", s, outage, quorum, err)
			}
		})
	}
}

// probe succeeds if a server serves a write and a linearizable read, and its watch delivers the write.
func (r *run) probe(ctx context.Context, s *server) error {
	if err := r.put(ctx, s.root); err != nil {
		return fmt.Errorf("put: %w", err)
	}
	response, err := s.root.Get(ctx, "/probe")
	if err != nil {
		return fmt.Errorf("get: %w", err)
	}
	for s.cursor.Load() < response.Header.Revision {
		if !sleep(ctx, 20*ms) {
			return fmt.Errorf("its watch is at revision %d of %d", s.cursor.Load(), response.Header.Revision)
		}
	}
	return nil
}

package soak

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"
)

// faultPeriod is the part of a round that has faults.
const faultPeriod = 60 * time.Second

// presets are named lists of faults.
var presets = map[string]string{
	"crashes": "kill,power-cut,blackout,restart,rolling-restart",
	"disks":   "slow-disk,slow-disks,frozen-disk,full-disk,damage,lost-volume,defragment,quota,power-cut",
	"network": "partition,lossy-link,delay,pause,transfer",
	"backup":  "bucket,clock,kill,restart,partition",
	// No process restarts, so that leaks add up.
	"leaks": "partition,lossy-link,delay,pause,transfer,slow-disk,bucket,overload,defragment,snapshot",
}

func selectFaults(list string, isMixed bool) (selected []fault, err error) {
	available := slices.DeleteFunc(slices.Clone(faults), func(f fault) bool { return isMixed && f.needsUniformCluster })
	items := strings.Fields(strings.ReplaceAll(strings.ToLower(list), ",", " "))
	if len(items) == 0 {
		return available, nil
	}
	var names []string
	for _, f := range available {
		names = append(names, f.name)
	}
	subject := "there is"
	if isMixed {
		subject = "a mixed cluster has"
	}
	for _, item := range items {
		if presets[item] == "" && !slices.Contains(names, item) {
			return nil, fmt.Errorf("%s no fault %q: use %v, or a preset of %v", subject, item, names, slices.Sorted(maps.Keys(presets)))
		}
		for name := range strings.SplitSeq(cmp.Or(presets[item], item), ",") {
			if index := slices.Index(names, name); index >= 0 {
				selected = append(selected, available[index])
			}
		}
	}
	return selected, nil
}

type plannedFault struct {
	fault
	start, duration time.Duration
	// seed determines its target and parameters.
	seed uint64
}

// drawSchedule varies the density: dense rounds find races, and sparse ones have faults that outlast outageLimit.
func drawSchedule(random *rand.Rand, faults []fault) (schedule []plannedFault) {
	between := func(low, high time.Duration) time.Duration {
		return low + time.Duration(random.Int64N(int64(high-low)))
	}
	count, isSparse := 12+random.IntN(19), random.IntN(3) == 0
	if isSparse {
		count = 4
	}
	for range count {
		start := between(0, faultPeriod*9/10)
		longest := []time.Duration{2 * time.Second, 10 * time.Second, 30 * time.Second}[random.IntN(3)]
		duration := min(between(longest/4, longest), faultPeriod-start)
		if isSparse {
			start, duration = start/4, between(faultPeriod/2, faultPeriod*3/4)
		}
		schedule = append(schedule, plannedFault{faults[random.IntN(len(faults))], start, duration, random.Uint64()})
	}
	return schedule
}

func (r *run) injectAll(schedule []plannedFault) {
	var injections sync.WaitGroup
	for _, planned := range schedule {
		injections.Go(func() {
			if sleep(r.ctx, planned.start) {
				r.inject(planned)
			}
		})
	}
	injections.Wait()
}

// injection is a fault in progress.
type injection struct {
	*run
	label  string
	target *server
	random *rand.Rand
	// active ends when the fault is due to heal.
	active context.Context
}

func (r *run) inject(planned plannedFault) {
	i := injection{run: r, label: planned.name, random: rand.New(rand.NewPCG(planned.seed, 0))}
	i.target = draw(i, r.members...)
	leader := r.leader()
	if i.random.IntN(3) == 0 {
		i.target = cmp.Or(leader, i.target)
	}
	if planned.needsCurrent && !i.target.isCurrent {
		i.target = r.members[0]
	}
	targets := r.members
	if !planned.isGlobal {
		targets, i.label = []*server{i.target}, i.label+" "+i.target.name
	}
	release := r.claim(targets, planned.uses)
	if release == nil {
		r.log("%s: skipped, because another fault conflicts", i.label)
		return
	}
	defer release()
	if planned.effect == destroyed && !i.mayDestroy() {
		return
	}
	if planned.effect >= down {
		for _, target := range targets {
			defer target.health.impair()()
		}
	}
	if planned.effect == sick && (planned.uses == "fsync" || planned.uses == "volume") {
		defer i.target.diskHealth.impair()()
	}
	// etcd does not route around a sick member.
	if planned.effect == sick && r.isMixed() {
		defer r.health.impair()()
	}
	var cancel context.CancelFunc
	i.active, cancel = context.WithTimeout(r.ctx, planned.duration)
	defer cancel()
	i.note("starts for %v, with leader %v", planned.duration.Round(100*ms), leader)
	if err := planned.inject(i); err != nil {
		r.fail("failed to inject %s: %w", i.label, err)
	}
	i.note("ends")
	r.count(planned.counter())
}

func (f fault) counter() string { return "faults: " + f.name }

// claim reserves the resources of the servers. It returns nil if one is taken.
func (r *run) claim(servers []*server, resources string) (release func()) {
	wanted := map[string]bool{}
	r.mutex.Lock()
	defer r.mutex.Unlock()
	for _, s := range servers {
		for resource := range strings.FieldsSeq(resources) {
			if r.claims[s.name+resource] {
				return nil
			}
			wanted[s.name+resource] = true
		}
	}
	maps.Copy(r.claims, wanted)
	return func() {
		r.mutex.Lock()
		defer r.mutex.Unlock()
		maps.DeleteFunc(r.claims, func(name string, _ bool) bool { return wanted[name] })
	}
}

func (i injection) note(format string, args ...any) { i.log(i.label+": "+format, args...) }

// tolerate logs the error of a request that another fault may have failed, and returns nil.
func (i injection) tolerate(err error) error {
	if err != nil {
		i.note("error: %v", err)
	}
	return nil
}

// wait returns nil when the fault is due to heal.
func (i injection) wait() error {
	<-i.active.Done()
	return nil
}

func draw[T any](i injection, choices ...T) T { return choices[i.random.IntN(len(choices))] }

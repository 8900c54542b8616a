// Package twin runs one situation on detcd and on etcd, and reports every client that does worse on detcd. See
// docs/internals/twin.md.
//
// A situation (situation.go) is drawn from a seed (generator.go) or pinned (pins.go). A run (run.go) starts the members
// (cluster.go), injects the faults (faults.go), and gives each client its work (work.go) through a driver process
// (remote.go, libraries.go). The harness's own requests are in operator.go. Two runs are compared by the rules in
// experience.go, and a difference is confirmed and shrunk in findings.go.
//
// The sick, lease, overload and memory drills are presets of this harness. They play fixed situations on a Site (site.go),
// and check the outcome themselves. A drill that needs a load of its own gets the cluster as a Stage (stage.go).
package twin

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"regexp"
	"slices"
	"time"
)

// Options select the situations.
type Options struct {
	// Situations are drawn from Seed on. None starts after Duration, except the first.
	Seed     uint64
	Duration time.Duration
	// Pinned is a regular expression. If it is set, the pinned situations whose name or exception matches run instead.
	Pinned    string
	Libraries []Library
	// Subject is detcd, or etcd to measure the noise of the comparison.
	Subject, Etcd Server
	Drivers       Drivers
	// Verbose prints what every client saw.
	Verbose bool
}

type campaign struct {
	Options
	ctx  context.Context
	site *Site
	// counts is the summary.
	counts      map[string]int
	newFindings int
	// logs are the directories of the current situation's runs.
	logs []string
}

// Run fails if there is a finding that is not known. It keeps the logs of those in dir, and needs machine.Isolate.
func Run(ctx context.Context, options Options, dir string) (err error) {
	c := &campaign{Options: options, ctx: ctx, counts: map[string]int{}}
	if c.site, err = OpenSite(dir, options.Drivers); err != nil {
		return err
	}
	defer c.site.Close()
	if c.Pinned != "" {
		err = c.runPinned()
	} else {
		err = c.runDrawn()
	}
	for _, name := range slices.Sorted(maps.Keys(c.counts)) {
		fmt.Printf("%6d %s\n", c.counts[name], name)
	}
	if c.newFindings > 0 {
		err = errors.Join(err, fmt.Errorf("%d findings are not covered by an exception", c.newFindings))
	}
	return err
}

func (c *campaign) runDrawn() error {
	started := time.Now()
	for seed := c.Seed; seed == c.Seed || time.Since(started) < c.Duration; seed++ {
		if _, err := c.examine(fmt.Sprint("seed ", seed), Draw(seed, c.Libraries)); err != nil {
			return fmt.Errorf("seed %d: %w", seed, err)
		}
	}
	return nil
}

func (c *campaign) runPinned() error {
	selected, err := regexp.Compile(c.Pinned)
	if err != nil {
		return err
	}
	for _, pin := range pins {
		lacksLibrary := slices.ContainsFunc(pin.Clients, func(client Client) bool { return !slices.Contains(c.Libraries, client.Library) })
		if !pin.matches(selected) || lacksLibrary {
			continue
		}
		excused, err := c.examine(pin.name, pin.Situation)
		if err != nil {
			return fmt.Errorf("%s: %w", pin.name, err)
		}
		if pin.exception != "" && !slices.Contains(excused, pin.exception) {
			fmt.Printf("%s: the exception %s did not show\n", pin.name, pin.exception)
		}
	}
	if len(c.counts) == 0 {
		return fmt.Errorf("no pinned situation of these libraries matches %q; an example is %s", c.Pinned, pins[0].name)
	}
	return nil
}

// examine compares the servers in one situation, and prints the findings. It returns the exceptions that showed.
// Those are not rerun, because each would cost minutes in every campaign.
func (c *campaign) examine(name string, situation Situation) (excused []string, err error) {
	c.logs = nil
	c.counts["situations"]++
	fmt.Printf("%s: %v\n", name, situation)
	pair, err := c.play(situation)
	if err != nil {
		return nil, err
	}
	if !pair.isConclusive(situation) {
		c.counts["situations in which etcd broke down or was short of memory"]++
	} else {
		c.counts["clients"] += len(situation.Clients)
		c.counts["clients that did better than on etcd, in one run"] += betterOff(situation, pair)
	}
	var candidates []Finding
	for _, finding := range differences(situation, pair) {
		if exception := classify(finding); exception != "" && c.Subject.Name != c.Etcd.Name {
			fmt.Printf("%s: exception %s: %v\n", name, exception, finding)
			c.counts["exception: "+exception]++
			excused = append(excused, exception)
		} else {
			candidates = append(candidates, finding)
		}
	}
	unconfirmed := len(candidates)
	confirmed, err := confirm(c.play, candidates)
	if err != nil {
		return nil, err
	}
	c.counts["differences that the reruns did not confirm"] += unconfirmed - len(confirmed)
	if len(confirmed) == 0 {
		for _, dir := range c.logs {
			err = errors.Join(err, os.RemoveAll(dir))
		}
		return excused, err
	}
	return excused, c.report(name, confirmed)
}

// report shrinks only the first finding, because the others of a situation often have the same cause.
func (c *campaign) report(name string, findings []Finding) (err error) {
	findings[0], err = shrink(c.play, findings[0])
	for _, finding := range findings {
		fmt.Printf("%s: NEW FINDING: %v\n  logs:      %s\n", name, finding, finding.Pair.Subject.Dir)
	}
	c.newFindings += len(findings)
	c.counts["new findings"] += len(findings)
	return err
}

func (c *campaign) play(situation Situation) (pair Pair, err error) {
	if pair.Subject, err = c.site.Play(c.ctx, situation, c.Subject); err != nil {
		return pair, err
	}
	if pair.Twin, err = c.site.Play(c.ctx, situation, c.Etcd); err != nil {
		return pair, err
	}
	c.logs = append(c.logs, pair.Subject.Dir, pair.Twin.Dir)
	if c.Verbose {
		for position, experience := range pair.Subject.Experiences {
			label := "the cluster"
			if position < len(situation.Clients) {
				label = fmt.Sprint(situation.Clients[position])
			}
			fmt.Printf("  %s\n    on %s: %v\n    on etcd:  %v\n", label, c.Subject.Name, experience, pair.Twin.Experiences[position])
		}
		fmt.Printf("  peak memory: %d MiB on %s, %d MiB on etcd\n", pair.Subject.PeakMiB, c.Subject.Name, pair.Twin.PeakMiB)
	}
	return pair, nil
}

// betterOff counts the clients that would be worse off on etcd, by the same rules.
func betterOff(situation Situation, pair Pair) (count int) {
	for position := range situation.Clients {
		own, twin := pair.Subject.Experiences[position], pair.Twin.Experiences[position]
		hasBrokenDown := pair.Subject.Experiences[len(situation.Clients)].HasBrokenDown
		if !hasBrokenDown && slices.ContainsFunc(harms, func(harm Harm) bool { return harm.isSuffered(twin, own) }) {
			count++
		}
	}
	return count
}

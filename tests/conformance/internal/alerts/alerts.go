// Package alerts verifies that alerting rules are silent on a healthy cluster and fire when their fault is injected.
//
// Each fault gets its own cluster and Prometheus, so that no alert carries over from another fault.
package alerts

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"detcd.io/conformance/internal/pair"
)

// Config configures the drill.
type Config struct {
	Binaries pair.Binaries
	// Shipped is the directory of the rules, the dashboard and the sample configuration.
	Shipped string
	Dir     string
	// Only restricts the drill to the named fault.
	Only string
	Jobs int
}

// Run injects each fault into each of its clusters. A failure does not stop the other runs.
func Run(ctx context.Context, config Config) error {
	selected, err := selectFaults(config.Only)
	if err != nil {
		return err
	}
	for _, program := range []string{"prometheus", "jsonnet", "strace"} {
		if _, err := exec.LookPath(program); err != nil {
			return fmt.Errorf("install %s: %w", program, err)
		}
	}
	if err := writeRules(ctx, config.Shipped, config.Dir); err != nil {
		return err
	}
	var (
		running  sync.WaitGroup
		mu       sync.Mutex
		failures []error
	)
	slots := make(chan struct{}, max(config.Jobs, 1))
	for _, fault := range selected {
		for _, kinds := range fault.clusters {
			if slots <- struct{}{}; ctx.Err() != nil {
				running.Wait()
				return ctx.Err()
			}
			running.Go(func() {
				defer func() { <-slots }()
				outcome, err := runFault(ctx, config, fault, kinds)
				mu.Lock()
				defer mu.Unlock()
				if err != nil {
					outcome = "FAILED"
					failures = append(failures, fmt.Errorf("%s in %s: %w", fault.name, kinds, err))
				}
				fmt.Printf("%-20s %-3s  %s\n", fault.name, kinds, outcome)
			})
		}
	}
	running.Wait()
	return errors.Join(failures...)
}

func selectFaults(only string) ([]fault, error) {
	if only == "" {
		return faults, nil
	}
	var names []string
	for _, f := range faults {
		if f.name == only {
			return []fault{f}, nil
		}
		names = append(names, f.name)
	}
	return nil, fmt.Errorf("unknown fault %q; valid faults are %v", only, names)
}

func runFault(ctx context.Context, config Config, fault fault, kinds string) (string, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	s, err := newTestEnv(ctx, config, filepath.Join(config.Dir, fault.name+"-"+kinds), kinds, fault.flags)
	if err != nil {
		return "", err
	}
	defer s.close()
	if err := s.awaitQuiet(ctx); err != nil {
		return "", fmt.Errorf("before injecting the fault: %w", err)
	}
	if fault.inject == nil {
		queries, err := s.checkDashboard(ctx, filepath.Join(config.Shipped, "dashboard.json"))
		return fmt.Sprintf("no alerts; %d dashboard queries have data", queries), err
	}
	if err := fault.inject(ctx, s); err != nil {
		return "", err
	}
	expected := fault.detcdAlerts
	if s.targetIsDetcd() { // etcd's rules are not tested against etcd itself
		expected = slices.Concat(expected, fault.etcdAlerts)
	}
	return strings.Join(expected, " "), s.awaitAlerts(ctx, expected)
}

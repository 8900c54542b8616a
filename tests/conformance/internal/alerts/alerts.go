// Package alerts shows that rules fire when their fault is really made, and are quiet before.
//
// Each fault gets a cluster and a Prometheus of its own, so that no alert is left over from another.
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

// Config says what is drilled, and where.
type Config struct {
	Binaries pair.Binaries
	// Shipped is the directory of the rules, the dashboard and the sample configuration.
	Shipped string
	Dir     string
	// Only names one fault.
	Only string
	Jobs int
}

// Run makes each fault in each of its clusters. One that fails does not hold up the others.
func Run(ctx context.Context, config Config) error {
	chosen, err := choose(config.Only)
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
	for _, fault := range chosen {
		for _, kinds := range fault.clusters {
			if slots <- struct{}{}; ctx.Err() != nil {
				running.Wait()
				return ctx.Err()
			}
			running.Go(func() {
				defer func() { <-slots }()
				outcome, err := play(ctx, config, fault, kinds)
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

func choose(only string) ([]fault, error) {
	if only == "" {
		return faults, nil
	}
	var names []string
	for _, one := range faults {
		if one.name == only {
			return []fault{one}, nil
		}
		names = append(names, one.name)
	}
	return nil, fmt.Errorf("there is no fault %q, only %v", only, names)
}

func play(ctx context.Context, config Config, fault fault, kinds string) (string, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	s, err := newStage(ctx, config, filepath.Join(config.Dir, fault.name+"-"+kinds), kinds, fault.flags)
	if err != nil {
		return "", err
	}
	defer s.end()
	if err := s.awaitQuiet(ctx); err != nil {
		return "", fmt.Errorf("while all is well: %w", err)
	}
	if fault.make == nil {
		queries, err := s.checkDashboard(ctx, filepath.Join(config.Shipped, "dashboard.json"))
		return fmt.Sprintf("quiet; %d queries of the dashboard have data", queries), err
	}
	if err := fault.make(ctx, s); err != nil {
		return "", err
	}
	expected := fault.ours
	if s.isOfDetcd() { // that etcd's rules fit etcd is not ours to show
		expected = slices.Concat(expected, fault.etcds)
	}
	return strings.Join(expected, " "), s.awaitAlerts(ctx, expected)
}

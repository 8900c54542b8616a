// Package clusters runs the same scenario on etcd, detcd and mixed clusters, and compares the responses that an
// operator gets.
package clusters

import (
	"context"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"sync"
	"time"

	"google.golang.org/grpc/status"

	"detcd.io/conformance/internal/ensemble"
	"detcd.io/conformance/internal/pair"
)

// Config selects the scenarios to run, and where.
type Config struct {
	Binaries pair.Binaries
	Root     string
	Only     string // name of one scenario; empty runs all
	Keep     bool   // also keep the directories of passing scenarios
	Out      io.Writer
}

// Run runs the selected scenarios and returns the number of matching responses, and the differences.
func Run(ctx context.Context, config Config) (passed int, differences []string) {
	for _, scenario := range scenarios {
		if config.Only != "" && config.Only != scenario.name {
			continue
		}
		start := time.Now()
		count, err := compare(ctx, config, scenario)
		passed += count
		if err == nil && !config.Keep {
			err = os.RemoveAll(config.dir(scenario))
		}
		if err != nil {
			differences = append(differences, fmt.Sprintf("%s: %v", scenario.name, err))
		}
		fmt.Fprintf(config.Out, "clusters: %s: %d responses match, %v\n", scenario.name, count, time.Since(start).Round(time.Second))
	}
	return passed, differences
}

// Stories returns the names of all scenarios.
func Stories() []string {
	var names []string
	for _, scenario := range scenarios {
		names = append(names, scenario.name)
	}
	return names
}

func (c *Config) dir(scenario scenario) string {
	return filepath.Join(c.Root, "clusters", scenario.name)
}

// maxParallel limits how many clusters of a scenario run concurrently.
const maxParallel = 2

// result is the outcome of a scenario on one kind of cluster.
type result struct {
	transcript []string
	logTails   string
	err        error
}

func compare(ctx context.Context, config Config, scenario scenario) (passed int, err error) {
	all := make([]result, len(scenario.kinds))
	slots := make(chan struct{}, maxParallel)
	var wg sync.WaitGroup
	for i, kinds := range scenario.kinds {
		slots <- struct{}{}
		wg.Go(func() {
			defer func() { <-slots }()
			all[i] = runScenario(ctx, config, scenario, kinds)
		})
	}
	wg.Wait()
	expected := all[0].transcript
	for i, res := range all {
		kinds := scenario.kinds[i]
		if res.err != nil {
			return passed, fmt.Errorf("%s: %w\n%s", kinds, res.err, res.logTails)
		}
		for line := range max(len(expected), len(res.transcript)) {
			if lineAt(expected, line) != lineAt(res.transcript, line) {
				return passed, fmt.Errorf("%s returned\n  %s\n%s returned\n  %s\n%s",
					scenario.kinds[0], lineAt(expected, line), kinds, lineAt(res.transcript, line), res.logTails)
			}
			if i > 0 {
				passed++
			}
		}
	}
	return passed, nil
}

func runScenario(ctx context.Context, config Config, scenario scenario, kinds string) (res result) {
	t := &recorder{dir: filepath.Join(config.dir(scenario), kinds)}
	if t.Cluster, res.err = ensemble.Found(config.Binaries, kinds, t.dir, scenario.flags...); res.err != nil {
		return res
	}
	defer t.End()
	res.err = scenario.run(ctx, t)
	res.transcript = t.transcript
	for _, member := range t.Members {
		res.logTails += member.Tail() + "\n"
	}
	return res
}

func lineAt(lines []string, i int) string {
	if i < len(lines) {
		return lines[i]
	}
	return "(end of transcript)"
}

// recorder is a cluster and the transcript of its responses.
type recorder struct {
	*ensemble.Cluster
	dir        string
	transcript []string
}

// record adds a request and its outcome to the transcript.
func (t *recorder) record(request string, err error, details ...any) {
	st := status.Convert(err)
	t.transcript = append(t.transcript, fmt.Sprintf("%s: %v %s %v", request, st.Code(), st.Message(), details))
}

// until polls condition until it holds.
func (t *recorder) until(ctx context.Context, operation string, condition func(context.Context) (bool, error)) error {
	return ensemble.Until(ctx, operation, func(ctx context.Context) error {
		ok, err := condition(ctx)
		if err == nil && !ok {
			err = fmt.Errorf("condition not met")
		}
		return err
	})
}

package soak

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"
)

// antithesisFaults are the faults that etcd's Antithesis workload can run under. The validator needs every member's
// whole WAL, and cannot read the lease checkpoints of a graceful shutdown or a leadership transfer.
const antithesisFaults = "kill,pause,power-cut,blackout,partition,lossy-link,delay,slow-disk,slow-disks,frozen-disk,clock"

const (
	// The workload runs for 5 to 15 s, so a round's schedule is compressed to that.
	antithesisSpeedup = 5
	// The workload first checks that the store is empty, and gives up if that request fails.
	antithesisWarmUp = 1500 * ms
	// The validator stops its search for a linearization after five minutes.
	antithesisTimeout = 10 * time.Minute
)

// ErrInconclusive means that the validator could not decide.
var ErrInconclusive = errors.New("inconclusive")

// Antithesis has the paths of the two programs in etcd's tests/antithesis.
type Antithesis struct{ Workload, Validator string }

// Run runs the workload once on a new cluster under faults, and validates it. It needs machine.Isolate. The workload
// supports neither TLS nor authentication, so the cluster has only etcd's features, and options.Detcd may be etcd.
func (a Antithesis) Run(ctx context.Context, options Options, dir string) error {
	faults, err := selectFaults(options.Faults, false)
	if err != nil {
		return err
	}
	allowed := strings.Split(antithesisFaults, ",")
	faults = slices.DeleteFunc(faults, func(f fault) bool { return !slices.Contains(allowed, f.name) })
	if len(faults) == 0 {
		return fmt.Errorf("the Antithesis workload runs only under the faults %s", antithesisFaults)
	}
	timeline, err := os.Create(filepath.Join(dir, "timeline.txt"))
	if err != nil {
		return err
	}
	defer timeline.Close()
	r := newRun(ctx, options, dir, timeline, faults)
	if r.check(r.startPlainCluster()); r.ctx.Err() == nil {
		err = a.runRound(r, faults)
	}
	if violation := r.finish(); violation != nil {
		return violation
	}
	return err
}

func (a Antithesis) runRound(r *run, faults []fault) error {
	schedule := drawSchedule(rand.New(rand.NewPCG(r.Seed, 0)), faults)
	// Fewer faults keep the shorter round as dense as a soak test. Halving their times puts most within the workload.
	schedule = schedule[:max(2, len(schedule)/antithesisSpeedup)]
	for i := range schedule {
		schedule[i].start = antithesisWarmUp + schedule[i].start/antithesisSpeedup/2
		schedule[i].duration /= 2
	}
	workload := make(chan error, 1)
	go func() { workload <- r.runAntithesisProgram(a.Workload) }()
	r.injectAll(schedule)
	workloadErr := <-workload
	r.awaitPlainCluster()
	if workloadErr != nil {
		// It panics if a key that it has written is missing.
		return fmt.Errorf("the workload failed: %w", workloadErr)
	}
	// The validator must not read a WAL in the middle of a write.
	for _, member := range r.members {
		member.retire()
	}
	validatorErr := r.runAntithesisProgram(a.Validator)
	assertions, err := os.ReadFile(r.assertionsPath(a.Validator))
	if err != nil {
		return errors.Join(validatorErr, err)
	}
	return judgeAssertions(assertions)
}

func (r *run) assertionsPath(program string) string {
	return filepath.Join(r.dir, filepath.Base(program)+".jsonl")
}

func (r *run) runAntithesisProgram(program string) error {
	log, err := os.Create(filepath.Join(r.dir, filepath.Base(program)+".log"))
	if err != nil {
		return err
	}
	defer log.Close()
	var dataDirs []string
	for _, member := range r.members {
		dataDirs = append(dataDirs, member.volume.Dir)
	}
	ctx, cancel := context.WithTimeout(r.ctx, antithesisTimeout)
	defer cancel()
	command := exec.CommandContext(ctx, program)
	command.Stdout, command.Stderr = log, log
	command.Env = append(os.Environ(),
		"ETCD_ROBUSTNESS_ENDPOINTS="+strings.Join(clientURLs(r.members), ","),
		"ETCD_ROBUSTNESS_DATA_PATHS="+strings.Join(dataDirs, ","),
		"ETCD_ROBUSTNESS_REPORT_PATH="+filepath.Join(r.dir, "report"),
		"ANTITHESIS_SDK_LOCAL_OUTPUT="+r.assertionsPath(program))
	return command.Run()
}

// judgeAssertions reads the validator's assertions. Its exit code is 0 even if one of them fails.
func judgeAssertions(lines []byte) error {
	undecided := map[string]bool{
		"Loaded client reports":            true,
		"Loaded persisted requests":        true,
		"Validation assumptions fulfilled": true,
		"Linearization validation passes":  true,
		"Watch validation passes":          true,
		"Serializable validation passes":   true,
	}
	for decoder := json.NewDecoder(bytes.NewReader(lines)); ; {
		var line struct {
			Assertion struct {
				Type      string `json:"display_type"`
				Message   string
				Hit       bool
				Condition bool
				Details   map[string]any
			} `json:"antithesis_assert"`
		}
		if err := decoder.Decode(&line); err == io.EOF {
			break
		} else if err != nil {
			return err
		}
		if assertion := line.Assertion; assertion.Hit && assertion.Type == "Always" {
			if !assertion.Condition {
				return fmt.Errorf("the assertion %q failed: %v", assertion.Message, assertion.Details)
			}
			delete(undecided, assertion.Message)
		}
	}
	if len(undecided) > 0 {
		return fmt.Errorf("%w: the validator did not decide %q", ErrInconclusive, slices.Sorted(maps.Keys(undecided)))
	}
	return nil
}

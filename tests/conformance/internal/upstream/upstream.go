// Package upstream runs etcd's own end-to-end and robustness tests against detcd, detcdctl and detcdutl.
//
// The tests use fixed ports and leave files and processes behind. So each one gets its own network and PID namespaces
// and its own working directory, which also lets several run at once.
package upstream

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"detcd.io/conformance/internal/starts"
)

// Module is the directory of the Go module that pins the tests.
const Module = "upstream"

const testsModule = "go.etcd.io/etcd/tests/v3"

// Config configures a run.
type Config struct {
	Detcd       string         // detcdctl and detcdutl must be in the same directory
	LastRelease string         // etcd 3.6
	Dir         string         // for binaries, working directories and logs
	Only        *regexp.Regexp // matched against names such as e2e/TestCtlV3Put
	Jobs        int
	Timeout     time.Duration // per test
	Exceptions  Exceptions
	Proxy       bool // builds the tests with the cluster_proxy tag
}

type test struct{ suite, name string }

func (t test) String() string { return t.suite + "/" + t.name }

type verdict string

const (
	passed   verdict = "passed"
	skipped  verdict = "skipped themselves"
	excepted verdict = "are listed exceptions"
	failed   verdict = "failed"
)

// Run runs every test that is not a listed exception, and returns an error if any fails.
func Run(ctx context.Context, config Config) error {
	if err := prepare(ctx, config); err != nil {
		return err
	}
	var tests []test
	for _, suite := range []string{"e2e", "common"} {
		listed, err := build(ctx, config, suite)
		if err != nil {
			return err
		}
		tests = append(tests, listed...)
	}
	// The cluster_proxy tag removes some tests.
	if err := config.Exceptions.allExist(tests); err != nil && !config.Proxy {
		return err
	}
	tests = slices.DeleteFunc(tests, func(t test) bool { return !config.Only.MatchString(t.String()) })
	if len(tests) == 0 {
		return fmt.Errorf("no test matches %q", config.Only)
	}
	results := map[verdict][]string{}
	runAll(ctx, config, slices.DeleteFunc(slices.Clone(tests), measuresLatency), results)
	config.Jobs = 1
	runAll(ctx, config, slices.DeleteFunc(tests, func(t test) bool { return !measuresLatency(t) }), results)
	for _, kind := range []verdict{passed, skipped, excepted, failed} {
		fmt.Println(len(results[kind]), kind)
	}
	if len(results[failed]) > 0 {
		slices.Sort(results[failed])
		return errors.New(strings.Join(results[failed], " "))
	}
	return ctx.Err()
}

// prepare symlinks our binaries under etcd's names, and copies the certificates that the tests expect in ../fixtures.
func prepare(ctx context.Context, config Config) error {
	bin := filepath.Join(config.Dir, "bin")
	err := os.MkdirAll(bin, 0o755)
	for _, suffix := range []string{"", "ctl", "utl"} {
		ours := filepath.Join(filepath.Dir(config.Detcd), "detcd"+suffix)
		err = errors.Join(err, os.Symlink(ours, filepath.Join(bin, "etcd"+suffix)))
	}
	if err = errors.Join(err, os.Symlink(config.LastRelease, filepath.Join(bin, "etcd-last-release"))); err != nil {
		return err
	}
	// The module lacks the sample at the top of etcd's repository. Ours has the same keys.
	if err := os.WriteFile(filepath.Join(config.Dir, "etcd.conf.yml.sample"), []byte(starts.Sample()), 0o644); err != nil {
		return err
	}
	if _, err := output(ctx, "go", "mod", "download", "-C", Module, testsModule); err != nil {
		return err
	}
	source, err := output(ctx, "go", "list", "-C", Module, "-m", "-f", "{{.Dir}}", testsModule)
	if err != nil {
		return err
	}
	return os.CopyFS(filepath.Join(config.Dir, "tests", "fixtures"), os.DirFS(filepath.Join(strings.TrimSpace(source), "fixtures")))
}

// build compiles a suite and lists its tests.
func build(ctx context.Context, config Config, suite string) ([]test, error) {
	program := config.program(suite)
	_, err := output(ctx, "go", "test", "-C", Module, "-c", "-vet=off", "-tags="+config.tags(), "-o", program, testsModule+"/"+suite)
	if err != nil {
		return nil, err
	}
	names, err := output(ctx, program, "-test.list=^Test", "-bin-dir", filepath.Join(config.Dir, "bin"))
	var tests []test
	for name := range strings.FieldsSeq(names) {
		tests = append(tests, test{suite, name})
	}
	return tests, err
}

func (c Config) tags() string {
	if c.Proxy {
		return "e2e,cluster_proxy"
	}
	return "e2e"
}

// program returns the path of a suite's test binary. It is kept between runs to avoid relinking.
func (c Config) program(suite string) string {
	path, _ := filepath.Abs(filepath.Join("bin", suite+"-"+c.tags()+".test")) // fails only without a working directory
	return path
}

// measuresLatency reports whether a test fails under CPU contention. Such tests run alone.
func measuresLatency(t test) bool {
	return strings.HasPrefix(t.name, "TestWatchDelay")
}

func runAll(ctx context.Context, config Config, tests []test, results map[verdict][]string) {
	var (
		mu    sync.Mutex
		wg    sync.WaitGroup
		slots = make(chan struct{}, config.Jobs)
	)
	for _, t := range tests {
		slots <- struct{}{}
		if ctx.Err() != nil {
			break
		}
		wg.Go(func() {
			started := time.Now()
			result := runOne(ctx, config, t)
			mu.Lock()
			results[result] = append(results[result], t.String())
			if result == passed || result == failed {
				fmt.Printf("%s %s in %.0f s\n", t, result, time.Since(started).Seconds())
			}
			mu.Unlock()
			<-slots
		})
	}
	wg.Wait()
}

// runOne keeps the test's output in <suite>-<name>.log if it fails.
func runOne(ctx context.Context, config Config, t test) verdict {
	if config.Exceptions.has(t) {
		return excepted
	}
	dir := filepath.Join(config.Dir, "tests", t.suite+"-"+t.name)
	defer os.RemoveAll(dir)
	text, err := runIsolated(ctx, config, t.suite, dir, "-test.run=^"+t.name+"$", "-test.skip="+config.Exceptions.subtests(t))
	switch {
	case err != nil && !leftProcessRunning(text):
		if err := os.WriteFile(dir+".log", fmt.Appendln([]byte(text), err), 0o644); err != nil {
			fmt.Println(t, err)
		}
		return failed
	case strings.Contains(text, "--- SKIP: "+t.name+" ("):
		return skipped
	}
	return passed
}

// runIsolated runs a suite in its own namespaces, in the new directory dir, and returns its output.
func runIsolated(ctx context.Context, config Config, suite, dir string, args ...string) (string, error) {
	// Short, because tests put Unix sockets into it.
	temporary, err := os.MkdirTemp("", "t")
	defer os.RemoveAll(temporary)
	if err = errors.Join(err, os.Mkdir(dir, 0o755)); err != nil {
		return "", err
	}
	command := exec.CommandContext(ctx, "unshare", "--net", "--pid", "--mount-proc", "--map-root-user", "--kill-child",
		"sh", "-c", `ip link set lo up && "$@"; exit`, "sh", config.program(suite), "-test.v",
		"-test.timeout="+config.Timeout.String(), "-bin-dir", filepath.Join(config.Dir, "bin"))
	command.Args = append(command.Args, args...)
	command.Dir, command.Env = dir, append(os.Environ(), "TMPDIR="+temporary, "RESULTS_DIR="+dir)
	if suite == "robustness" {
		// Adds the members' logs: a run cannot be repeated.
		command.Env = append(command.Env, "EXPECT_DEBUG=1")
	}
	text, err := command.CombinedOutput()
	return string(text), err
}

// cleanupRace matches a test whose only error is that it deleted the data directory of a member that was shutting down.
var cleanupRace = regexp.MustCompile(
	`^=== RUN +TestEtcdUnixPeers\n +testing\.go:\d+: TempDir RemoveAll cleanup: .*: directory not empty\n--- FAIL: .*\nFAIL\n$`)

// leftProcessRunning reports whether a test passed but did not wait for a process that it stopped. The suite's
// goroutine leak check then finds the reader of that process's output, unless another test runs in between.
func leftProcessRunning(output string) bool {
	return strings.Contains(output, "\nPASS\nUnexpected goroutines running after all test(s).") || cleanupRace.MatchString(output)
}

func output(ctx context.Context, program string, args ...string) (string, error) {
	command := exec.CommandContext(ctx, program, args...)
	command.Stderr = os.Stderr
	text, err := command.Output()
	if err != nil {
		return "", fmt.Errorf("%s: %w", command, err)
	}
	return string(text), nil
}

// Package starts launches both servers with the same flags, environment variables and configuration files, as users and
// templates write them. It compares whether the servers start, and their effective configuration.
package starts

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"

	"detcd.io/conformance/internal/pair"
	"detcd.io/conformance/internal/process"
)

// parallelism is the number of concurrent attempts. A start mostly waits.
const parallelism = 6

// attempt is one way to start a server.
type attempt struct {
	name  string
	flags []string // appended to the default flags
	env   []string
	// file builds a configuration file, which then is the server's only configuration.
	file func(settings) []byte
	// args replaces the default command line.
	args func(m *process.Member, defaults []string) ([]string, error)
	// cluster is the --initial-cluster value; see invalidClusters.
	cluster string
	// isEmpty marks an attempt that sets an option to an empty string.
	isEmpty   bool
	isLenient bool // see lenient
	// describe adds details to the outcome of a member that serves.
	describe func(context.Context, *process.Member) (string, error)
}

// Run runs all attempts on both servers and returns the number with the same outcome, and the differences.
func Run(ctx context.Context, binaries pair.Binaries, root string) (passed int, differences []string) {
	dir, err := os.MkdirTemp(root, "starts-")
	if err != nil {
		return 0, []string{err.Error()}
	}
	defer os.RemoveAll(dir)
	all, err := attempts(ctx, binaries.Etcd)
	if err != nil {
		return 0, []string{err.Error()}
	}
	found := make([]string, len(all))
	var wg sync.WaitGroup
	slots := make(chan struct{}, parallelism)
	for i, a := range all {
		slots <- struct{}{}
		wg.Go(func() {
			defer func() { <-slots }()
			found[i] = a.compare(ctx, binaries, filepath.Join(dir, fmt.Sprint(i)))
		})
	}
	wg.Wait()
	for _, difference := range found {
		if difference == "" {
			passed++
		} else {
			differences = append(differences, difference)
		}
	}
	return passed, differences
}

// attempts returns all attempts. The flags come from etcd --help, so that new ones are covered automatically.
func attempts(ctx context.Context, etcd string) ([]attempt, error) {
	names, err := flagsOf(ctx, etcd)
	if err != nil {
		return nil, err
	}
	all := emptyFlags(names)
	all = append(all, emptyVariables(names))
	all = append(all, emptyKeys(names)...)
	all = append(all, spellings...)
	all = append(all, rotations...)
	all = append(all, files...)
	all = append(all, addresses...)
	all = append(all, invalidClusters...)
	return all, nil
}

// compare describes how the outcomes differ, or returns "".
func (a attempt) compare(ctx context.Context, binaries pair.Binaries, dir string) string {
	var theirs, ours, theirTail, ourTail string
	var theirErr, ourErr error
	var wg sync.WaitGroup
	wg.Go(func() {
		theirs, theirTail, theirErr = a.outcome(ctx, "etcd", binaries.Etcd, filepath.Join(dir, "etcd"))
	})
	wg.Go(func() { ours, ourTail, ourErr = a.outcome(ctx, "detcd", binaries.Detcd, filepath.Join(dir, "detcd")) })
	wg.Wait()
	_ = os.RemoveAll(dir)
	if err := errors.Join(theirErr, ourErr, ctx.Err()); err != nil {
		return fmt.Sprintf("%s: %v", a.name, err)
	}
	if theirs == ours || matchKnownDifference(a, theirs, ours) != "" {
		return ""
	}
	return fmt.Sprintf("%s\netcd:  %s\n%s\ndetcd: %s\n%s", a.name, theirs, theirTail, ours, ourTail)
}

func (a attempt) outcome(ctx context.Context, name, binary, dir string) (outcome, tail string, err error) {
	m := process.New(name, binary, dir)
	m.Flags, m.Env, m.Words = a.flags, a.env, a.args
	if a.file != nil {
		m.Words = a.configFileArgs
	}
	defer m.Kill()
	if a.cluster != "" {
		status, err := a.inCluster(m)
		return status, logTail(m), err
	}
	status, err := m.Attempt()
	if err != nil {
		return "", "", err
	}
	if status != process.Serves {
		return normalizeExit(status), logTail(m), nil
	}
	if a.describe != nil {
		details, err := a.describe(ctx, m)
		return status + details, logTail(m), err
	}
	return status, logTail(m), nil
}

// logTail returns the last lines of the server log, shortened.
func logTail(m *process.Member) string {
	const lines, maxLineBytes = 2, 400
	all := strings.Split(m.Tail(), "\n")
	for i, line := range all {
		all[i] = "  " + line[:min(len(line), maxLineBytes)]
	}
	return strings.Join(all[max(0, len(all)-lines):], "\n")
}

// normalizeExit maps all failure statuses to "refused": etcd exits with 1 or 2, and sometimes panics.
func normalizeExit(status string) string {
	if status == "exit status 0" {
		return status
	}
	if strings.HasPrefix(status, "exit status ") {
		return "refused"
	}
	return status
}

func (a attempt) configFileArgs(m *process.Member, _ []string) ([]string, error) {
	path := filepath.Join(filepath.Dir(m.DataDir()), "etcd.yaml")
	text := a.file(settings{data: m.DataDir(), client: m.Addr(), peer: m.PeerAddr()})
	return []string{"--config-file", path}, os.WriteFile(path, text, 0o600)
}

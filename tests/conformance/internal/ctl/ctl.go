// Package ctl drives etcd and detcd with the real etcdctl and plain HTTP, as operators and probes do, and compares the
// output.
package ctl

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os/exec"
	"regexp"
	"strings"
	"sync"
	"syscall"
	"time"

	"detcd.io/conformance/internal/pair"
	"detcd.io/conformance/internal/process"
)

const commandTimeout = 30 * time.Second

// step is one etcdctl invocation. The arguments follow --endpoints.
type step struct {
	args  []string
	stdin string
}

var steps = []step{
	{args: []string{"put", "a", "1"}},
	{args: []string{"put", "a", "2", "--prev-kv"}},
	{args: []string{"put", "ab", "two words"}},
	{args: []string{"put", "b", "3", "-w", "json"}},
	{args: []string{"put", "c", "-w", "fields"}, stdin: "from stdin"},
	{args: []string{"put", "", "empty key"}},
	{args: []string{"put", "missing", "--ignore-value"}},
	{args: []string{"put", "a", "1", "--lease", "4d2"}},
	{args: []string{"get", "a"}},
	{args: []string{"get", "nothing"}},
	{args: []string{"get", "a", "--prefix", "-w", "json"}},
	{args: []string{"get", "a", "c", "--sort-by", "MODIFY", "--order", "DESCEND", "--limit", "2"}},
	{args: []string{"get", "", "--from-key", "--keys-only"}},
	{args: []string{"get", "", "--prefix", "--count-only", "-w", "fields"}},
	{args: []string{"get", "a", "--rev", "2", "--consistency", "s", "--hex"}},
	{args: []string{"get", "a", "--rev", "999"}},
	{args: []string{"txn"}, stdin: "val(\"a\") = \"2\"\n\nput a 4\nget a\n\nget b\n\n"},
	{args: []string{"txn", "-w", "json"}, stdin: "mod(\"a\") < \"1\"\n\nput a 5\n\ndel ab\nget a c\n\n"},
	{args: []string{"txn"}, stdin: "\nput d 1\nput d 2\n\n\n"},
	{args: []string{"del", "b", "--prev-kv"}},
	{args: []string{"del", "b"}},
	{args: []string{"del", "", "--from-key"}},
	{args: []string{"get", "", "--prefix"}},
	{args: []string{"lease", "list"}},
	{args: []string{"lease", "revoke", "4d2"}},
	{args: []string{"lease", "timetolive", "4d2"}},
	{args: []string{"lease", "keep-alive", "--once", "4d2"}},
	{args: []string{"lease", "grant", "9000000001"}},
	{args: []string{"lease", "grant", "1"}},
	{args: []string{"lease", "grant", "600", "-w", "json"}},
	{args: []string{"lease", "grant", "word"}},
	{args: []string{"member", "list"}},
	{args: []string{"member", "list", "-w", "json"}},
	{args: []string{"member", "list", "-w", "table"}},
	{args: []string{"endpoint", "status", "-w", "json"}},
	{args: []string{"endpoint", "hashkv"}},
	{args: []string{"endpoint", "hashkv", "--rev", "3", "-w", "json"}},
	{args: []string{"endpoint", "hashkv", "--rev", "999"}},
	// These come last: lock keys contain lease IDs that each server generates, so the hashes differ from here on.
	{args: []string{"lock", "job", "--ttl", "60", "--", "sh", "-c", "echo $ETCD_LOCK_REV; exit 3"}},
	{args: []string{"lock", "job", "--", "echo", "has it"}},
}

// paths are the endpoints that probes request over plain HTTP on the client port.
var paths = []string{"/version", "/health", "/health?serializable=true", "/livez", "/readyz", "/livez/serializable_read"}

// Smoke runs all steps on both servers and returns the number of matching outputs, and the differences.
func Smoke(ctx context.Context, etcdctl string, p *pair.Pair) (passed int, differences []string) {
	record := func(label, etcd, detcd string) {
		if etcd == detcd {
			passed++
			return
		}
		differences = append(differences, fmt.Sprintf("%s\n--- etcd\n%s\n--- detcd\n%s", label, etcd, detcd))
	}
	etcd, detcd := onBoth(p, func(member *process.Member) []string { return watchAll(ctx, etcdctl, member) })
	for i, s := range watches {
		record(fmt.Sprintf("etcdctl %q", s.args), etcd[i], detcd[i])
	}
	for _, s := range steps {
		label := fmt.Sprintf("etcdctl %q", s.args)
		etcd, detcd := onBoth(p, func(member *process.Member) string { return run(ctx, etcdctl, member, s) })
		record(label, etcd, detcd)
	}
	for _, path := range paths {
		record("GET "+path, get(p.Etcd, path), get(p.Detcd, path))
	}
	return passed, differences
}

// onBoth calls do on both servers concurrently.
func onBoth[T any](p *pair.Pair, do func(*process.Member) T) (etcd, detcd T) {
	var wg sync.WaitGroup
	wg.Go(func() { etcd = do(p.Etcd) })
	wg.Go(func() { detcd = do(p.Detcd) })
	wg.Wait()
	return etcd, detcd
}

func get(member *process.Member, path string) string {
	code, body, err := member.Get(path)
	if err != nil {
		return err.Error()
	}
	return fmt.Sprintf("%d %q", code, body)
}

// run returns the exit status, standard output and error line, with server-specific values normalized.
func run(ctx context.Context, etcdctl string, member *process.Member, s step) string {
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	command := exec.CommandContext(ctx, etcdctl, append([]string{"--endpoints", member.Addr()}, s.args...)...)
	command.Env = process.CleanEnv()
	command.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	command.Stdin = strings.NewReader(s.stdin)
	var stdout, stderr bytes.Buffer
	command.Stdout, command.Stderr = &stdout, &stderr
	err := command.Run()
	var exitErr *exec.ExitError
	if err != nil && !errors.As(err, &exitErr) {
		return err.Error()
	}
	out := fmt.Sprintf("exit %d\n%s%s", command.ProcessState.ExitCode(), normalize(stdout.Bytes()), errorLine(stderr.String()))
	return strings.ReplaceAll(out, member.Addr(), "ENDPOINT")
}

// errorLine drops the client's log lines, which contain timestamps and addresses.
func errorLine(stderr string) string {
	var kept []string
	for line := range strings.SplitSeq(stderr, "\n") {
		if line != "" && !strings.HasPrefix(line, "{") {
			kept = append(kept, line)
		}
	}
	return strings.Join(kept, "\n")
}

// serverSpecificFields names the numbers in etcdctl's JSON and `fields` output that differ between servers.
var serverSpecificFields = map[string]bool{
	"raft_term": true, "raftTerm": true, "raftIndex": true, "raftAppliedIndex": true, "dbSize": true, "dbSizeInUse": true,
}

// leaseID matches a lease ID in etcdctl's output. The server may have generated it.
var leaseID = regexp.MustCompile(`lease [0-9a-f]{16}`)

// normalize masks server-specific numbers in JSON and `fields` output.
func normalize(stdout []byte) string {
	decoder := json.NewDecoder(bytes.NewReader(stdout))
	decoder.UseNumber()
	var tree any
	if len(stdout) > 0 && (stdout[0] == '{' || stdout[0] == '[') && decoder.Decode(&tree) == nil {
		normalizeTree(tree)
		if text, err := json.Marshal(tree); err == nil {
			return string(text) + "\n"
		}
	}
	lines := strings.SplitAfter(string(stdout), "\n")
	for i, line := range lines {
		if strings.HasPrefix(line, `"RaftTerm" :`) {
			lines[i] = "\"RaftTerm\" : TERM\n"
		}
	}
	return leaseID.ReplaceAllString(strings.Join(lines, ""), "lease ID")
}

func normalizeTree(tree any) {
	switch tree := tree.(type) {
	case map[string]any:
		if _, isLease := tree["TTL"]; isLease {
			tree["ID"] = "set" // generated by the server
		}
		for name, value := range tree {
			if serverSpecificFields[name] {
				tree[name] = "set"
			} else {
				normalizeTree(value)
			}
		}
	case []any:
		for _, value := range tree {
			normalizeTree(value)
		}
	}
}

package ctl

import (
	"bytes"
	"context"
	"fmt"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"detcd.io/conformance/internal/process"
)

// watches are etcdctl invocations that never exit by themselves. They start on an empty store and see the same writes.
var watches = []step{
	{args: []string{"watch", "a", "--rev", "2", "--prev-kv"}},
	{args: []string{"watch", "a", "--rev", "2", "--prefix", "-w", "json"}},
	{args: []string{"watch", "ab", "--from-key", "--rev", "4"}},
	{args: []string{"watch", "a", "b", "--rev", "3", "--hex"}},
	{args: []string{"watch", "-i"}, stdin: "watch a --rev=2\n"},
	{args: []string{"watch", "a", "--rev", "2", "--", "sh", "-c", "echo $ETCD_WATCH_REVISION $ETCD_WATCH_EVENT_TYPE $ETCD_WATCH_KEY"}},
}

// writes generate the watched events. The last one marks the end of the output.
var writes = []step{
	{args: []string{"put", "a", "1"}},
	{args: []string{"put", "ab", "2"}},
	{args: []string{"del", "a"}},
	{args: []string{"txn"}, stdin: "\nput a 3\nput ab 4\n\n\n"},
	{args: []string{"txn"}, stdin: "\nput a END\nput b END\n\n\n"},
}

// lastWriteMarkers holds, for each output format, text that shows that the last write (revision 6) was printed.
var lastWriteMarkers = []string{"END", "RU5E", `"Revision" : 6`, `\x45\x4e\x44`, `6 PUT "a"`}

const (
	watchStartDelay    = 700 * time.Millisecond
	watchOutputTimeout = 10 * time.Second
)

// output collects a running command's standard output.
type output struct {
	mu   sync.Mutex
	text bytes.Buffer
}

func (o *output) Write(p []byte) (int, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.text.Write(p)
}

func (o *output) String() string {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.text.String()
}

func (o *output) isComplete() bool {
	text := o.String()
	for _, marker := range lastWriteMarkers {
		if strings.Contains(text, marker) && strings.HasSuffix(text, "\n") {
			return true
		}
	}
	return false
}

// watchAll runs all watches against one member while the writes are made, and returns what each printed.
func watchAll(ctx context.Context, etcdctl string, member *process.Member) []string {
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	printed := make([]*output, len(watches))
	for i, s := range watches {
		printed[i] = &output{}
		command := exec.CommandContext(ctx, etcdctl, append([]string{"--endpoints", member.Addr()}, s.args...)...)
		command.Env = process.CleanEnv()
		command.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
		command.Stdout = printed[i]
		// An interactive watch exits at the end of its input, so stdin stays open.
		stdin, err := command.StdinPipe()
		if err == nil {
			err = command.Start()
		}
		if err != nil {
			return slices.Repeat([]string{fmt.Sprintf("%q: %v", s.args, err)}, len(watches))
		}
		_, _ = stdin.Write([]byte(s.stdin))
		defer func() {
			_ = syscall.Kill(-command.Process.Pid, syscall.SIGKILL)
			_ = command.Wait()
		}()
	}
	time.Sleep(watchStartDelay)
	for _, s := range writes {
		run(ctx, etcdctl, member, s)
	}
	deadline := time.Now().Add(watchOutputTimeout)
	var texts []string
	for _, out := range printed {
		for !out.isComplete() && time.Now().Before(deadline) {
			time.Sleep(10 * time.Millisecond)
		}
		var lines []string
		for _, line := range strings.SplitAfter(out.String(), "\n") {
			lines = append(lines, normalize([]byte(line)))
		}
		texts = append(texts, strings.Join(lines, ""))
	}
	return texts
}

package tools

import (
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"time"
)

// commandTimeout only keeps a hung command from blocking the run.
const commandTimeout = 3 * time.Minute

// job is a shell line running on one side.
type job struct {
	side           *side
	command        *exec.Cmd
	stdin          io.WriteCloser
	stdout, stderr string // file paths, readable while the job runs
	exited         chan struct{}
}

// environment sets the endpoint and generous timeouts, unless the line has those flags: the tools reject an option
// given both ways.
func (side *side) environment(line string) (all []string) {
	for flag, variable := range map[string]string{
		"--endpoints":         "ETCDCTL_ENDPOINTS=" + side.variables["ENDPOINT"],
		"--dial-timeout":      "ETCDCTL_DIAL_TIMEOUT=30s",
		"--command-timeout":   "ETCDCTL_COMMAND_TIMEOUT=30s",
		"--keepalive-timeout": "ETCDCTL_KEEPALIVE_TIMEOUT=30s",
	} {
		if !strings.Contains(line, flag) {
			all = append(all, variable)
		}
	}
	for name, value := range side.variables {
		all = append(all, name+"="+value)
	}
	return all
}

func (s *harness) start(side *side, line string) *job {
	stdout, stderr := must(os.CreateTemp(s.dir, "out-")), must(os.CreateTemp(s.dir, "err-"))
	defer stdout.Close()
	defer stderr.Close()
	ctx, cancel := context.WithTimeout(s.ctx, commandTimeout)
	s.cleanups = append(s.cleanups, cancel)
	command := exec.CommandContext(ctx, "bash", "-o", "pipefail", "-ec", line)
	command.Dir, command.Env, command.Stdout, command.Stderr = side.dir, side.environment(line), stdout, stderr
	command.SysProcAttr = &syscall.SysProcAttr{Setsid: true} // no terminal for password prompts
	command.Cancel = func() error { return syscall.Kill(-command.Process.Pid, syscall.SIGKILL) }
	j := &job{side, command, must(command.StdinPipe()), stdout.Name(), stderr.Name(), make(chan struct{})}
	check(command.Start())
	go func() {
		_ = command.Wait()
		close(j.exited)
	}()
	s.cleanups = append(s.cleanups, func() { <-j.exited })
	return j
}

func (j *job) printed() string { return string(must(os.ReadFile(j.stdout))) }

// until polls isDone, and aborts the scenario if the job exits first.
func (j *job) until(isDone func() bool) {
	for !isDone() {
		select {
		case <-j.exited:
			if !isDone() {
				check(fmt.Errorf("%v exited early: %v", j.command, j.wait()))
			}
		case <-time.After(20 * time.Millisecond):
		}
	}
}

func (j *job) await(text string) {
	j.until(func() bool { return strings.Contains(j.printed(), text) })
}

// stop sends SIGTERM. The line must start with exec.
func (j *job) stop() result {
	check(j.command.Process.Signal(syscall.SIGTERM))
	return j.wait()
}

// wait closes stdin and waits for the job to exit.
func (j *job) wait() result {
	_ = j.stdin.Close()
	<-j.exited
	maskEndpoint := strings.NewReplacer(j.side.variables["ENDPOINT"], "$ENDPOINT")
	return result{j.command.ProcessState.ExitCode(), maskEndpoint.Replace(j.printed()), maskEndpoint.Replace(string(must(os.ReadFile(j.stderr))))}
}

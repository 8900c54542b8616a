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

// patience only keeps what hangs from holding up the run.
const patience = 3 * time.Minute

// job is a line that runs on one side.
type job struct {
	side           *side
	command        *exec.Cmd
	stdin          io.WriteCloser
	stdout, stderr string // files, which can be read meanwhile
	ended          chan struct{}
}

// environment has the endpoint and generous times, unless the line has those flags: the tools refuse to get both.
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

func (s *stage) start(side *side, line string) *job {
	stdout, stderr := must(os.CreateTemp(s.dir, "out-")), must(os.CreateTemp(s.dir, "err-"))
	defer stdout.Close()
	defer stderr.Close()
	ctx, cancel := context.WithTimeout(s.ctx, patience)
	s.cleanups = append(s.cleanups, cancel)
	command := exec.CommandContext(ctx, "bash", "-o", "pipefail", "-ec", line)
	command.Dir, command.Env, command.Stdout, command.Stderr = side.dir, side.environment(line), stdout, stderr
	command.SysProcAttr = &syscall.SysProcAttr{Setsid: true} // no terminal to ask for passwords
	command.Cancel = func() error { return syscall.Kill(-command.Process.Pid, syscall.SIGKILL) }
	j := &job{side, command, must(command.StdinPipe()), stdout.Name(), stderr.Name(), make(chan struct{})}
	check(command.Start())
	go func() {
		_ = command.Wait()
		close(j.ended)
	}()
	s.cleanups = append(s.cleanups, func() { <-j.ended })
	return j
}

func (j *job) printed() string { return string(must(os.ReadFile(j.stdout))) }

// until waits for something that the job brings about.
func (j *job) until(isDone func() bool) {
	for !isDone() {
		select {
		case <-j.ended:
			if !isDone() {
				check(fmt.Errorf("%v ended early: %v", j.command, j.wait()))
			}
		case <-time.After(20 * time.Millisecond):
		}
	}
}

func (j *job) await(text string) {
	j.until(func() bool { return strings.Contains(j.printed(), text) })
}

// stop is for lines that begin with exec.
func (j *job) stop() result {
	check(j.command.Process.Signal(syscall.SIGTERM))
	return j.wait()
}

// wait ends the input and waits for the end.
func (j *job) wait() result {
	_ = j.stdin.Close()
	<-j.ended
	twin := strings.NewReplacer(j.side.variables["ENDPOINT"], "$ENDPOINT")
	return result{j.command.ProcessState.ExitCode(), twin.Replace(j.printed()), twin.Replace(string(must(os.ReadFile(j.stderr))))}
}

// Package signals sends every signal to both servers and compares whether they keep running or how they exit.
package signals

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"detcd.io/conformance/internal/pair"
	"detcd.io/conformance/internal/process"
)

// terminating are the signals that terminate etcd, each with its own exit status. It survives all others.
var terminating = []syscall.Signal{syscall.SIGHUP, syscall.SIGINT, syscall.SIGTERM, syscall.SIGQUIT, syscall.SIGABRT}

// skipped are not sent: the first two cannot be caught, and the others indicate a fault in the process itself.
var skipped = map[syscall.Signal]bool{
	syscall.SIGKILL: true, syscall.SIGSTOP: true,
	syscall.SIGILL: true, syscall.SIGTRAP: true, syscall.SIGBUS: true, syscall.SIGFPE: true, syscall.SIGSEGV: true, syscall.SIGSYS: true, syscall.SIGSTKFLT: true,
	32: true, 33: true, 34: true, // reserved by libc
}

const maxSignal = syscall.Signal(64)

// Run returns the number of signals with the same outcome on both servers, and the differences.
func Run(_ context.Context, binaries pair.Binaries, root string) (passed int, differences []string) {
	// A process started without a terminal may ignore SIGHUP, and its children would inherit that.
	hangups := make(chan os.Signal, 1)
	signal.Notify(hangups, syscall.SIGHUP)
	defer signal.Stop(hangups)
	dir, err := os.MkdirTemp(root, "signals-")
	if err != nil {
		return 0, []string{err.Error()}
	}
	defer os.RemoveAll(dir)
	names := []string{"etcd", "detcd"}
	outcomes := make([]map[syscall.Signal]string, len(names))
	errs := make([]error, len(names))
	var wg sync.WaitGroup
	for i, binary := range []string{binaries.Etcd, binaries.Detcd} {
		wg.Go(func() { outcomes[i], errs[i] = sendAll(process.New(names[i], binary, filepath.Join(dir, names[i]))) })
	}
	wg.Wait()
	if err := errors.Join(errs...); err != nil {
		return 0, []string{err.Error()}
	}
	for sent := syscall.Signal(1); sent <= maxSignal; sent++ {
		if theirs, ours := outcomes[0][sent], outcomes[1][sent]; theirs != ours && !isKnownDifference(sent, theirs, ours) {
			differences = append(differences, fmt.Sprintf("signal %d %s: etcd %s, detcd %s", sent, unix.SignalName(sent), theirs, ours))
		} else if theirs != "" {
			passed++
		}
	}
	return passed, differences
}

// KnownDifference names the row of docs/reference/compatibility.md that isKnownDifference implements.
const KnownDifference = "signals"

// isKnownDifference matches the signals that request a dump: etcd prints its stacks and exits with status 2, while
// detcd keeps the default action.
func isKnownDifference(sent syscall.Signal, etcd, detcd string) bool {
	requestsDump := sent == syscall.SIGQUIT || sent == syscall.SIGABRT
	return requestsDump && etcd == "exits with exit status 2" && strings.HasPrefix(detcd, "exits with signal: "+sent.String())
}

// sendAll returns the outcome of each signal. Some signals suspend the process, like Ctrl-Z in a shell, so each is
// followed by SIGCONT.
func sendAll(m *process.Member) (map[syscall.Signal]string, error) {
	defer m.Kill()
	outcomes := map[syscall.Signal]string{}
	for signal := syscall.Signal(1); signal <= maxSignal; signal++ {
		if skipped[signal] {
			continue
		}
		if !m.Running() {
			if err := m.Start(); err != nil {
				return nil, err
			}
		}
		if err := m.Signal(signal); err != nil {
			return nil, err
		}
		_ = m.Signal(syscall.SIGCONT) // it may have exited
		outcomes[signal] = outcomeAfter(m, signal)
	}
	return outcomes, nil
}

// outcomeAfter waits for the exit if the signal should terminate the member. Otherwise a response shows that it is
// still running; a late exit is detected with the next signal.
func outcomeAfter(m *process.Member, signal syscall.Signal) string {
	for _, candidate := range terminating {
		if candidate == signal {
			status, err := m.Ended()
			if err != nil {
				m.Kill()
				return err.Error()
			}
			return "exits with " + status
		}
	}
	time.Sleep(exitDelay)
	if _, _, err := m.Get("/health"); err == nil {
		return "keeps running"
	}
	status, err := m.Ended()
	if err != nil {
		return "does not respond"
	}
	return "exits with " + status
}

// exitDelay is longer than a process takes to die from an unhandled signal.
const exitDelay = 20 * time.Millisecond

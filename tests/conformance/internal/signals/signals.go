// Package signals sends every signal to both servers and compares who lives on, and how the others end.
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

// ending are signals that etcd ends with, each in its way. It lives on with all others.
var ending = []syscall.Signal{syscall.SIGHUP, syscall.SIGINT, syscall.SIGTERM, syscall.SIGQUIT, syscall.SIGABRT}

// left out: nobody can take the first two otherwise, and the others tell of a fault of the process itself.
var unsent = map[syscall.Signal]bool{
	syscall.SIGKILL: true, syscall.SIGSTOP: true,
	syscall.SIGILL: true, syscall.SIGTRAP: true, syscall.SIGBUS: true, syscall.SIGFPE: true, syscall.SIGSEGV: true, syscall.SIGSYS: true, syscall.SIGSTKFLT: true,
	32: true, 33: true, 34: true, // those of the C library
}

const last = syscall.Signal(64)

// Run returns how many signals did the same to both, and the others.
func Run(_ context.Context, binaries pair.Binaries, root string) (passed int, differences []string) {
	// Who was started without a terminal may ignore it, and with it all that it starts.
	hangups := make(chan os.Signal, 1)
	signal.Notify(hangups, syscall.SIGHUP)
	defer signal.Stop(hangups)
	dir, err := os.MkdirTemp(root, "signals-")
	if err != nil {
		return 0, []string{err.Error()}
	}
	defer os.RemoveAll(dir)
	names := []string{"etcd", "detcd"}
	told := make([]map[syscall.Signal]string, len(names))
	errs := make([]error, len(names))
	var both sync.WaitGroup
	for i, binary := range []string{binaries.Etcd, binaries.Detcd} {
		both.Go(func() { told[i], errs[i] = all(process.New(names[i], binary, filepath.Join(dir, names[i]))) })
	}
	both.Wait()
	if err := errors.Join(errs...); err != nil {
		return 0, []string{err.Error()}
	}
	for sent := syscall.Signal(1); sent <= last; sent++ {
		if theirs, ours := told[0][sent], told[1][sent]; theirs != ours && !isDefault(sent, theirs, ours) {
			differences = append(differences, fmt.Sprintf("signal %d %s: etcd %s, detcd %s", sent, unix.SignalName(sent), theirs, ours))
		} else if theirs != "" {
			passed++
		}
	}
	return passed, differences
}

// OnPurpose is the row of docs/reference/compatibility.md that isDefault stands for.
const OnPurpose = "signals"

// isDefault holds for signals that ask for a look at the process: etcd prints stacks and ends with 2, detcd leaves it to the system.
func isDefault(sent syscall.Signal, etcd, detcd string) bool {
	isAsked := sent == syscall.SIGQUIT || sent == syscall.SIGABRT
	return isAsked && etcd == "ends with exit status 2" && strings.HasPrefix(detcd, "ends with signal: "+sent.String())
}

// all says of each signal what it did to the member. Some make it pause, as a shell does with Ctrl-Z: it is told to go on.
func all(m *process.Member) (map[syscall.Signal]string, error) {
	defer m.Kill()
	told := map[syscall.Signal]string{}
	for signal := syscall.Signal(1); signal <= last; signal++ {
		if unsent[signal] {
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
		_ = m.Signal(syscall.SIGCONT) // it may have ended
		told[signal] = after(m, signal)
	}
	return told, nil
}

// after waits for the end where there is to be one. Elsewhere an answer shows that there was none yet; a late one shows with the next signal.
func after(m *process.Member, signal syscall.Signal) string {
	for _, one := range ending {
		if one == signal {
			how, err := m.Ended()
			if err != nil {
				m.Kill()
				return err.Error()
			}
			return "ends with " + how
		}
	}
	time.Sleep(settle)
	if _, _, err := m.Get("/health"); err == nil {
		return "lives on"
	}
	how, err := m.Ended()
	if err != nil {
		return "does not answer"
	}
	return "ends with " + how
}

// settle is more than a process takes to end by a signal that it does not know.
const settle = 20 * time.Millisecond

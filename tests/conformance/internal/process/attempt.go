package process

import (
	"errors"
	"fmt"
	"net/http"
	"os"
	"strings"
	"time"
)

// Serves is the outcome that Attempt returns for a member that serves clients.
const Serves = "serves"

// Attempt starts a member that may refuse to start. It returns Serves or the exit status.
func (m *Member) Attempt() (string, error) {
	const attempts = 3 // another process may take a port before the member binds it
	for range attempts {
		if err := m.launch(); err != nil {
			return "", err
		}
		outcome, err := m.awaitOutcome()
		if err != nil || strings.HasPrefix(outcome, Serves) || !strings.Contains(m.Tail(), "address already in use") {
			return outcome, err
		}
	}
	return "", errors.New("address already in use on every attempt")
}

// Launch starts a member and does not wait for it.
func (m *Member) Launch() error { return m.launch() }

func (m *Member) awaitOutcome() (string, error) {
	deadline := time.After(readyTimeout)
	for {
		select {
		case <-m.exited:
			return m.exitStatus(), nil
		case <-deadline:
			tail := m.Tail()
			m.Kill()
			return "", fmt.Errorf("%s neither served nor exited within %v\n%s", m.Name, readyTimeout, tail)
		case <-time.After(pollInterval):
		}
		code, _, err := m.Get("/health")
		switch {
		case err != nil, code == http.StatusServiceUnavailable: // not yet
		case code == http.StatusOK:
			return Serves, nil
		default:
			return fmt.Sprintf("%s, with HTTP status %d", Serves, code), nil
		}
	}
}

// Signal sends a signal to the member's process, not to its process group.
func (m *Member) Signal(signal os.Signal) error { return m.command.Process.Signal(signal) }

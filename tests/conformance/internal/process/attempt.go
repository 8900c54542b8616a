package process

import (
	"errors"
	"fmt"
	"net/http"
	"os"
	"strings"
	"time"
)

// Serves is what Attempt says of a member that serves clients.
const Serves = "serves"

// Attempt starts a member that may be refused, and says what came of it: that it serves, or how it ended.
func (m *Member) Attempt() (string, error) {
	const attempts = 3 // another program may take a port between its choice and its use
	for range attempts {
		if err := m.launch(); err != nil {
			return "", err
		}
		outcome, err := m.awaitOutcome()
		if err != nil || strings.HasPrefix(outcome, Serves) || !strings.Contains(m.Tail(), "address already in use") {
			return outcome, err
		}
	}
	return "", errors.New("no port stays free")
}

// Launch starts a member and does not wait for it.
func (m *Member) Launch() error { return m.launch() }

func (m *Member) awaitOutcome() (string, error) {
	deadline := time.After(readyWithin)
	for {
		select {
		case <-m.ended:
			return m.how(), nil
		case <-deadline:
			tail := m.Tail()
			m.Kill()
			return "", fmt.Errorf("%s neither serves nor ends within %v\n%s", m.Name, readyWithin, tail)
		case <-time.After(pollEvery):
		}
		code, _, err := m.Get("/health")
		switch {
		case err != nil, code == http.StatusServiceUnavailable: // not yet
		case code == http.StatusOK:
			return Serves, nil
		default:
			return fmt.Sprintf("%s, and answers %d", Serves, code), nil
		}
	}
}

// Signal sends a signal to the member's process alone.
func (m *Member) Signal(signal os.Signal) error { return m.command.Process.Signal(signal) }

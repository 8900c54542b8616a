package process

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"time"
)

// readyTimeout limits a start, including WAL replay.
const readyTimeout = 30 * time.Second

// versionTimeout limits the wait for the cluster and storage versions. They come from entries that the member proposes
// itself, and waiting keeps those from interleaving with client entries. A timeout is not an error here: the comparison
// reports it.
const versionTimeout = 8 * time.Second

const pollInterval = 20 * time.Millisecond

var pollClient = &http.Client{
	Timeout:   10 * time.Second,
	Transport: &http.Transport{DisableKeepAlives: true},
}

// Get fetches a path from the member's client port and returns the status code and body.
func (m *Member) Get(path string) (int, string, error) {
	client := pollClient
	if m.Authority != nil {
		config, err := m.Authority.Client("")
		if err != nil {
			return 0, "", err
		}
		client = &http.Client{Timeout: pollClient.Timeout, Transport: &http.Transport{DisableKeepAlives: true, TLSClientConfig: config}}
	}
	response, err := client.Get(m.URL() + path)
	if err != nil {
		return 0, "", err
	}
	defer response.Body.Close()
	body, err := io.ReadAll(io.LimitReader(response.Body, 1<<20))
	return response.StatusCode, string(body), err
}

func (m *Member) awaitReady() error {
	path := "/health"
	if m.Place != nil && m.Place.IsLearner {
		path = "/version" // etcd never reports a learner as healthy
	}
	deadline := time.Now().Add(readyTimeout)
	lastErr := errors.New("never polled")
	for time.Now().Before(deadline) {
		if !m.Running() {
			return fmt.Errorf("process exited: %s", m.exitStatus())
		}
		code, body, err := m.Get(path)
		switch {
		case err != nil:
			lastErr = err
		case code == http.StatusOK, strings.Contains(body, "ALARM"): // a member with an alarm is ready too
			m.awaitVersions()
			return nil
		default:
			lastErr = fmt.Errorf("%s returned %d %s", path, code, body)
		}
		time.Sleep(pollInterval)
	}
	return fmt.Errorf("not ready within %v: %w", readyTimeout, lastErr)
}

func (m *Member) awaitVersions() {
	deadline := time.Now().Add(versionTimeout)
	for time.Now().Before(deadline) && m.Running() {
		var versions struct {
			Cluster string `json:"etcdcluster"`
			Storage string `json:"storage"`
		}
		_, body, err := m.Get("/version")
		if err == nil && json.Unmarshal([]byte(body), &versions) == nil && versions.Storage == versions.Cluster {
			// A cluster member may rejoin during a downgrade.
			if strings.HasPrefix(versions.Cluster, "3.7.") || m.Place != nil && strings.HasPrefix(versions.Cluster, "3.6.") {
				return
			}
		}
		time.Sleep(pollInterval)
	}
}

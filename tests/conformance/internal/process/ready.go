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

// readyWithin bounds a start, replay of the log included.
const readyWithin = 30 * time.Second

// settleWithin bounds the wait for the versions. They come from entries that a
// member logs by itself: waiting keeps those apart from the entries of clients.
// A server that never gets there is not refused here: the comparison will tell.
const settleWithin = 8 * time.Second

const pollEvery = 20 * time.Millisecond

var pollClient = &http.Client{
	Timeout:   10 * time.Second,
	Transport: &http.Transport{DisableKeepAlives: true},
}

// Get fetches a path of the member's client port and returns status and body.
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
		path = "/version" // by etcd's own measure a learner is never healthy
	}
	deadline := time.Now().Add(readyWithin)
	last := errors.New("never asked")
	for time.Now().Before(deadline) {
		if !m.Running() {
			return fmt.Errorf("it ended: %s", m.how())
		}
		code, body, err := m.Get(path)
		switch {
		case err != nil:
			last = err
		case code == http.StatusOK, strings.Contains(body, "ALARM"): // an alarm is no reason to wait
			m.awaitVersions()
			return nil
		default:
			last = fmt.Errorf("%s answers %d %s", path, code, body)
		}
		time.Sleep(pollEvery)
	}
	return fmt.Errorf("not ready within %v: %w", readyWithin, last)
}

func (m *Member) awaitVersions() {
	deadline := time.Now().Add(settleWithin)
	for time.Now().Before(deadline) && m.Running() {
		var versions struct {
			Cluster string `json:"etcdcluster"`
			Storage string `json:"storage"`
		}
		_, body, err := m.Get("/version")
		if err == nil && json.Unmarshal([]byte(body), &versions) == nil && versions.Storage == versions.Cluster {
			// One of several may come back to a cluster that is being downgraded.
			if strings.HasPrefix(versions.Cluster, "3.7.") || m.Place != nil && strings.HasPrefix(versions.Cluster, "3.6.") {
				return
			}
		}
		time.Sleep(pollEvery)
	}
}

// Package monitor compares the monitoring endpoints of both servers after the same small workload: metrics, health
// checks and /debug/vars.
package monitor

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"detcd.io/conformance/internal/pair"
	"detcd.io/conformance/internal/process"
)

// servers is one etcd member and one detcd member.
type servers struct{ etcd, detcd *process.Member }

// results counts comparisons and collects differences.
type results struct {
	passed      int
	differences []string
}

func (v *results) compare(what, etcd, detcd string) {
	if etcd == detcd {
		v.passed++
		return
	}
	v.differences = append(v.differences, fmt.Sprintf("%s\n--- etcd only\n%s\n--- detcd only\n%s", what, linesOnlyIn(etcd, detcd), linesOnlyIn(detcd, etcd)))
}

// linesOnlyIn returns the lines of one that are not in other.
func linesOnlyIn(one, other string) string {
	otherLines := strings.Split(other, "\n")
	return strings.Join(slices.DeleteFunc(strings.Split(one, "\n"), func(line string) bool {
		return slices.Contains(otherLines, line)
	}), "\n")
}

func (v *results) fail(err error) { v.differences = append(v.differences, err.Error()) }

// Run starts both servers under root and returns the number of matching comparisons, and the differences.
func Run(ctx context.Context, binaries pair.Binaries, root string) (passed int, differences []string) {
	v := &results{}
	if err := run(ctx, v, binaries, root); err != nil {
		v.fail(err)
	}
	return v.passed, v.differences
}

func run(ctx context.Context, v *results, binaries pair.Binaries, root string) error {
	dir, err := os.MkdirTemp(root, "monitor-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	b := servers{
		etcd:  process.New("etcd", binaries.Etcd, filepath.Join(dir, "etcd")),
		detcd: process.New("detcd", binaries.Detcd, filepath.Join(dir, "detcd")),
	}
	for _, member := range []*process.Member{b.etcd, b.detcd} {
		// Slow applies are counted, and on a busy machine any apply may be slow.
		member.Flags = []string{"--metrics", "extensive", "--warning-apply-duration", "1m"}
		defer member.Kill()
		if err := member.Start(); err != nil {
			return err
		}
	}
	etcd, detcd, err := b.scrape()
	if err != nil {
		return err
	}
	b.probes(v, "")
	v.vars(b)
	workloads := []*workload{newWorkload(b.etcd), newWorkload(b.detcd)}
	for _, workload := range workloads {
		defer workload.close()
		if err := workload.run(ctx); err != nil {
			return fmt.Errorf("%s: %w", workload.member.Name, err)
		}
	}
	for _, alarm := range alarms {
		for _, workload := range workloads {
			if err := workload.activate(ctx, alarm); err != nil {
				return err
			}
		}
		b.probes(v, fmt.Sprintf(" with %v raised", alarm))
		etcdRaised, detcdRaised, err := b.scrape()
		if err != nil {
			return err
		}
		const name = "etcd_debugging_server_alarms"
		v.compare(fmt.Sprintf("%s with %v raised", name, alarm), text(values(etcdRaised[name])), text(values(detcdRaised[name])))
		for _, workload := range workloads {
			if err := workload.deactivate(ctx, alarm); err != nil {
				return err
			}
		}
	}
	return v.metrics(b, etcd, detcd)
}

func (b servers) scrape() (etcd, detcd scrape, err error) {
	etcd, err = scrapeOf(b.etcd)
	if err == nil {
		detcd, err = scrapeOf(b.detcd)
	}
	return etcd, detcd, err
}

// settleTimeout limits the wait for counters that the servers update shortly after responding.
const settleTimeout = 5 * time.Second

// metrics compares the current metrics of both servers, and their changes since the earlier scrapes.
func (v *results) metrics(b servers, etcdBefore, detcdBefore scrape) error {
	etcd, detcd, err := b.scrape()
	if err != nil {
		return err
	}
	deadline := time.Now().Add(settleTimeout)
	for time.Now().Before(deadline) && !settled(etcd, detcd) {
		time.Sleep(100 * time.Millisecond)
		if etcd, detcd, err = b.scrape(); err != nil {
			return err
		}
	}
	v.shapes(etcd, detcd)
	for _, name := range equal {
		v.compare(name, text(values(etcd[name])), text(values(detcd[name])))
	}
	for _, name := range equalChange {
		v.compare("change of "+name, text(change(etcdBefore[name], etcd[name])), text(change(detcdBefore[name], detcd[name])))
	}
	for _, name := range similarSizes {
		one, other := values(etcd[name])[""], values(detcd[name])[""]
		if sameMagnitude(one, other) {
			v.passed++
		} else {
			v.fail(fmt.Errorf("%s is %v on etcd, %v on detcd", name, one, other))
		}
	}
	for _, name := range queried {
		if len(detcd[name].GetMetric()) > 0 {
			v.passed++
		} else {
			v.fail(fmt.Errorf("detcd has no series for %s, which a dashboard queries", name))
		}
	}
	return nil
}

// settled reports whether both servers have counted the compaction and sent all events.
func settled(etcd, detcd scrape) bool {
	for _, name := range []string{"etcd_debugging_mvcc_db_compaction_keys_total", "etcd_debugging_mvcc_events_total"} {
		if text(values(etcd[name])) != text(values(detcd[name])) {
			return false
		}
	}
	return true
}

// shapes compares which families exist, and their types, labels and buckets.
func (v *results) shapes(etcd, detcd scrape) {
	names := slices.Sorted(maps.Keys(etcd))
	for _, name := range names {
		switch {
		case detcd[name] != nil && listed(Missing, name):
			v.fail(fmt.Errorf("detcd exports %s, which is listed as missing", name))
		case detcd[name] != nil:
			v.compare(name, shape(etcd[name]), shape(detcd[name]))
		case !listed(Missing, name):
			v.fail(fmt.Errorf("detcd does not export %s (%s)", name, shape(etcd[name])))
		}
	}
	for name := range detcd {
		if etcd[name] == nil && !listed(DetcdOnly, name) {
			v.fail(fmt.Errorf("only detcd exports %s", name))
		}
	}
}

// probe is one HTTP request of a health checker.
type probe struct{ method, path string }

var probed = []probe{
	{"GET", "/health"}, {"GET", "/health?serializable=true"}, {"GET", "/health?exclude=NOSPACE"}, {"GET", "/health?exclude=nospace"},
	{"GET", "/health?exclude=CORRUPT&exclude=NOSPACE"}, {"GET", "/health?serializable=true&exclude=NOSPACE"}, {"GET", "/health?exclude="},
	{"HEAD", "/health"}, {"POST", "/health"}, {"GET", "/health/"},
	{"GET", "/livez"}, {"GET", "/livez?verbose"}, {"GET", "/livez?verbose=false"}, {"GET", "/livez?exclude=serializable_read&verbose"},
	{"GET", "/livez?exclude=nothing"}, {"GET", "/livez/serializable_read"}, {"GET", "/livez/serializable_read?verbose"},
	{"GET", "/livez/serializable_read?exclude=serializable_read&verbose"}, {"GET", "/livez/linearizable_read"}, {"GET", "/livez/"},
	{"PUT", "/livez"}, {"HEAD", "/livez/serializable_read"},
	{"GET", "/readyz"}, {"GET", "/readyz?verbose"}, {"GET", "/readyz?verbose&exclude=data_corruption&exclude=non_learner"},
	{"GET", "/readyz?exclude=data_corruption"}, {"GET", "/readyz?exclude=data_corruption,non_learner&verbose"},
	{"GET", "/readyz/data_corruption"}, {"GET", "/readyz/data_corruption?verbose"}, {"GET", "/readyz/data_corruption?exclude=data_corruption"},
	{"GET", "/readyz/serializable_read?verbose"}, {"GET", "/readyz/linearizable_read?verbose"}, {"GET", "/readyz/non_learner?verbose"},
	{"GET", "/readyz/nothing"}, {"GET", "/readyz/"}, {"DELETE", "/readyz"}, {"POST", "/readyz/non_learner"},
	{"GET", "/debug"}, {"POST", "/debug/vars"}, {"HEAD", "/debug/vars"}, {"HEAD", "/metrics"},
	// HAProxy's default health check uses OPTIONS.
	{"OPTIONS", "/"}, {"OPTIONS", "/health"}, {"OPTIONS", "/livez"}, {"OPTIONS", "/readyz/nothing"}, {"OPTIONS", "/metrics"}, {"OPTIONS", "/version"},
	{"OPTIONS", "/debug/vars"}, {"OPTIONS", "/v3/kv/range"}, {"OPTIONS", "/nothing"}, {"OPTIONS", "/members"}, {"GET", "//health"}, {"GET", "/x/../readyz?verbose"},
}

func (b servers) probes(v *results, when string) {
	for _, probe := range probed {
		what := fmt.Sprintf("%s %s%s", probe.method, probe.path, when)
		v.compare(what, sendProbe(b.etcd, probe), sendProbe(b.detcd, probe))
	}
}

// client opens a new connection for each check.
var client = &http.Client{Timeout: 15 * time.Second, Transport: &http.Transport{DisableKeepAlives: true}}

// sendProbe describes the response: its status, the headers that a health checker may read, and its body.
func sendProbe(member *process.Member, probe probe) string {
	request, err := http.NewRequest(probe.method, "http://"+member.Addr()+probe.path, nil)
	if err != nil {
		return err.Error()
	}
	response, err := client.Do(request)
	if err != nil {
		return err.Error()
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err != nil {
		return err.Error()
	}
	// The order of checks is not specified.
	lines := strings.SplitAfter(string(body), "\n")
	slices.Sort(lines)
	headers := []string{"Content-Type", "X-Content-Type-Options", "Allow"}
	out := fmt.Sprintf("%d %q", response.StatusCode, lines)
	for _, name := range headers {
		out += fmt.Sprintf("\n%s: %q", name, response.Header.Values(name))
	}
	return out
}

// vars compares the names and order of the variables, and the Raft status without its implementation-specific values.
func (v *results) vars(b servers) {
	texts := make([]string, 0, 2)
	for _, member := range []*process.Member{b.etcd, b.detcd} {
		described, err := describeVars(member)
		if err != nil {
			v.fail(fmt.Errorf("%s: /debug/vars: %w", member.Name, err))
			return
		}
		texts = append(texts, described)
	}
	v.compare("/debug/vars", texts[0], texts[1])
}

func describeVars(member *process.Member) (string, error) {
	_, body, err := member.Get("/debug/vars")
	if err != nil {
		return "", err
	}
	var order []string
	for line := range strings.SplitSeq(body, "\n") {
		if name, _, ok := strings.Cut(line, `": `); ok {
			order = append(order, strings.TrimPrefix(name, `"`))
		}
	}
	var vars struct {
		Cmdline []string       `json:"cmdline"`
		Limit   int            `json:"file_descriptor_limit"`
		Memory  map[string]any `json:"memstats"`
		Raft    map[string]any `json:"raft.status"`
	}
	if err := json.Unmarshal([]byte(body), &vars); err != nil {
		return "", err
	}
	for _, name := range []string{"Sys", "HeapSys"} {
		if bytes, ok := vars.Memory[name].(float64); !ok || bytes <= 0 {
			return "", fmt.Errorf("memstats has no %s", name)
		}
	}
	if len(vars.Cmdline) < 2 {
		return "", errors.New("no command line")
	}
	for _, name := range []string{"term", "commit", "applied"} {
		if _, ok := vars.Raft[name].(float64); !ok {
			return "", fmt.Errorf("raft.status has no %s", name)
		}
		vars.Raft[name] = "set"
	}
	progress, _ := vars.Raft["progress"].(map[string]any)
	for _, of := range progress {
		if one, ok := of.(map[string]any); ok {
			one["match"], one["next"] = "set", "set"
		}
	}
	raft, err := json.Marshal(vars.Raft)
	return fmt.Sprintf("%q\n%q\n%d\n%s", order, vars.Cmdline[1:3], vars.Limit, raft), err
}

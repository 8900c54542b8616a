package api

import (
	"context"
	"fmt"
	"slices"
	"time"

	"detcd.io/conformance/internal/ensemble"
	"detcd.io/conformance/internal/process"
)

const timeout = 30 * time.Second

// session is one run of a scenario. After the first error it sends no more requests.
type session struct {
	*ensemble.Cluster
	ctx        context.Context
	member     *ensemble.Member // receives the requests
	useGateway bool             // send requests through the gateway
	transcript []string
	covered    map[string]bool // methods and routes that succeeded, and errors observed
	err        error
}

// check records the first error, and reports whether the session is still free of errors.
func (v *session) check(err error) bool {
	if v.err == nil {
		v.err = err
	}
	return v.err == nil
}

// call invokes a method. Through the gateway, it prefers a route that is not yet covered.
func (v *session) call(method, request string) (endpoint string, res result) {
	if v.err != nil {
		return method, failure(v.err)
	}
	all := routes(methods[method])
	if !v.useGateway || len(all) == 0 {
		return method, callGRPC(v.ctx, v.member.Addr(), method, request)
	}
	route := all[max(0, slices.IndexFunc(all, func(route string) bool { return !v.covered[route] }))]
	return route, callGateway(v.ctx, v.member.URL()+route, request)
}

// record adds a result to the transcript. The result must be the named error, or a success if name is empty.
func (v *session) record(name, endpoint string, res result) {
	want, isKnown := wireErrors[name]
	if res.wireError != want || !isKnown && name != "" {
		v.check(fmt.Errorf("%s returned %v %q, want %s %v %q", endpoint, res.code, res.text, name, want.code, want.text))
		return
	}
	if name == "" {
		name = endpoint
	}
	v.covered[name] = true
	v.transcript = append(v.transcript, fmt.Sprint(name, " ", normalize(res.message)))
}

func (v *session) ok(method, request string, values ...any) result {
	return v.expect("", method, request, values...)
}

func (v *session) expect(name, method, request string, values ...any) result {
	endpoint, res := v.call(method, fmt.Sprintf(request, values...))
	v.record(name, endpoint, res)
	return res
}

// eventually retries a request until it returns the expected result.
func (v *session) eventually(name, method, request string, values ...any) {
	var endpoint string
	var res result
	v.until(func() bool {
		endpoint, res = v.call(method, fmt.Sprintf(request, values...))
		return res.wireError == wireErrors[name]
	})
	v.record(name, endpoint, res)
}

// until polls condition, and reports whether it became true before the timeout.
func (v *session) until(condition func() bool) bool {
	for start := time.Now(); v.check(v.ctx.Err()) && time.Since(start) < timeout; time.Sleep(20 * time.Millisecond) {
		if condition() {
			return true
		}
	}
	return false
}

// callAsync starts a call that is expected to block.
func (v *session) callAsync(member *ensemble.Member, method, request string) <-chan result {
	res, ctx, address := make(chan result, 1), v.ctx, member.Addr()
	go func() { res <- callGRPC(ctx, address, method, request) }()
	return res
}

// expectAny waits for calls in order until one returns the named error.
func (v *session) expectAny(name string, calls ...<-chan result) {
	var res result
	for _, ch := range calls {
		if v.err != nil {
			return
		}
		if res = <-ch; res.wireError == wireErrors[name] {
			break
		}
	}
	v.record(name, "asynchronous call", res)
}

func (v *session) id(member *ensemble.Member) string {
	return callGRPC(v.ctx, member.Addr(), "Maintenance/Status", `{}`).field("header", "member_id")
}

// unusedPeerURL returns the peer URL of a member that never starts.
func (v *session) unusedPeerURL() string {
	ports, err := process.Ports(1)
	if !v.check(err) {
		return ""
	}
	return "http://" + ports[0]
}

// volatileFields differ between clusters, or depend on timing.
var volatileFields = []string{
	"cluster_id", "member_id", "ID", "peerURLs", "clientURLs", "raft_term", "raftTerm", "raftIndex", "raftAppliedIndex",
	"dbSize", "dbSizeInUse", "hash", "blob", "token", "TTL",
}

// normalize masks volatileFields and sorts lists, since members are listed in ID order.
func normalize(value any) any {
	switch value := value.(type) {
	case map[string]any:
		out := map[string]any{}
		for name, child := range value {
			out[name] = normalize(child)
			if _, isString := child.(string); slices.Contains(volatileFields, name) || name == "leader" && isString {
				out[name] = "*"
			}
		}
		delete(out, "remaining_bytes") // omitted when a snapshot fits in one message
		return out
	case []any:
		var out []string
		for _, child := range value {
			out = append(out, fmt.Sprint(normalize(child)))
		}
		slices.Sort(out)
		return out
	}
	return value
}

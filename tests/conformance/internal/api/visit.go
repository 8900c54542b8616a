package api

import (
	"context"
	"fmt"
	"slices"
	"time"

	"detcd.io/conformance/internal/ensemble"
	"detcd.io/conformance/internal/process"
)

const patience = 30 * time.Second

// visit is one run of a story. After its first error it asks nothing more.
type visit struct {
	*ensemble.Cluster
	ctx    context.Context
	member *ensemble.Member // who is asked
	isJSON bool             // by the gateway
	told   []string
	seen   map[string]bool // methods and routes that succeeded, and rows
	err    error
}

// check keeps the first error, and says whether there is none.
func (v *visit) check(err error) bool {
	if v.err == nil {
		v.err = err
	}
	return v.err == nil
}

// ask calls a method; with the gateway, by a route that has not been taken yet if there is one.
func (v *visit) ask(method, request string) (way string, said answer) {
	if v.err != nil {
		return method, failure(v.err)
	}
	all := routes(methods[method])
	if !v.isJSON || len(all) == 0 {
		return method, byGRPC(v.ctx, v.member.Addr(), method, request)
	}
	route := all[max(0, slices.IndexFunc(all, func(route string) bool { return !v.seen[route] }))]
	return route, byGateway(v.ctx, v.member.URL()+route, request)
}

// note writes down an answer, which must be the row of this name; without a name, a success.
func (v *visit) note(name, way string, said answer) {
	wanted, isRow := rows[name]
	if said.row != wanted || !isRow && name != "" {
		v.check(fmt.Errorf("%s answers %v %q, not %s %v %q", way, said.code, said.text, name, wanted.code, wanted.text))
		return
	}
	if name == "" {
		name = way
	}
	v.seen[name] = true
	v.told = append(v.told, fmt.Sprint(name, " ", level(said.message)))
}

func (v *visit) ok(method, request string, values ...any) answer {
	return v.gets("", method, request, values...)
}

func (v *visit) gets(name, method, request string, values ...any) answer {
	way, said := v.ask(method, fmt.Sprintf(request, values...))
	v.note(name, way, said)
	return said
}

// comesTo asks until the answer is the wanted one.
func (v *visit) comesTo(name, method, request string, values ...any) {
	var way string
	var said answer
	v.until(func() bool {
		way, said = v.ask(method, fmt.Sprintf(request, values...))
		return said.row == rows[name]
	})
	v.note(name, way, said)
}

// until repeats something, and says whether it came true in time.
func (v *visit) until(is func() bool) bool {
	for began := time.Now(); v.check(v.ctx.Err()) && time.Since(began) < patience; time.Sleep(20 * time.Millisecond) {
		if is() {
			return true
		}
	}
	return false
}

// begin makes a call that will wait.
func (v *visit) begin(member *ensemble.Member, method, request string) <-chan answer {
	said, ctx, address := make(chan answer, 1), v.ctx, member.Addr()
	go func() { said <- byGRPC(ctx, address, method, request) }()
	return said
}

// oneGets waits for calls until one of them is answered with a row.
func (v *visit) oneGets(name string, calls ...<-chan answer) {
	var said answer
	for _, call := range calls {
		if v.err != nil {
			return
		}
		if said = <-call; said.row == rows[name] {
			break
		}
	}
	v.note(name, "a call that waited", said)
}

func (v *visit) id(member *ensemble.Member) string {
	return byGRPC(v.ctx, member.Addr(), "Maintenance/Status", `{}`).field("header", "member_id")
}

// nowhere is the URL of a member that never starts.
func (v *visit) nowhere() string {
	ports, err := process.Ports(1)
	if !v.check(err) {
		return ""
	}
	return "http://" + ports[0]
}

// own are the values that are a cluster's own affair, or the clock's.
var own = []string{
	"cluster_id", "member_id", "ID", "peerURLs", "clientURLs", "raft_term", "raftTerm", "raftIndex", "raftAppliedIndex",
	"dbSize", "dbSizeInUse", "hash", "blob", "token", "TTL",
}

// level is a value without them, and with its lists sorted: members come in the order of their ids.
func level(value any) any {
	switch value := value.(type) {
	case map[string]any:
		out := map[string]any{}
		for name, inside := range value {
			out[name] = level(inside)
			if _, isText := inside.(string); slices.Contains(own, name) || name == "leader" && isText {
				out[name] = "*"
			}
		}
		delete(out, "remaining_bytes") // left out where a snapshot fits one message
		return out
	case []any:
		var out []string
		for _, inside := range value {
			out = append(out, fmt.Sprint(level(inside)))
		}
		slices.Sort(out)
		return out
	}
	return value
}

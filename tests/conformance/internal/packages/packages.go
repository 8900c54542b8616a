// Package packages runs the helper packages of the unmodified Go client against both servers and compares the results.
package packages

import (
	"context"
	"fmt"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/protobuf/proto"

	"detcd.io/conformance/internal/lines"
	"detcd.io/conformance/internal/pair"
	"detcd.io/conformance/internal/process"
)

// scenarioTimeout limits a whole scenario. Requests have no timeouts of their own, because `leasing` keeps using a
// read's context after the response.
const scenarioTimeout = 2 * time.Minute

// scenario is a sequence of client actions on one server. It runs against both servers concurrently.
type scenario struct {
	name  string
	flags []string
	run   func(*recorder)
}

var scenarios = []scenario{
	{"leasing", nil, leasingScenario},
	{"namespace", nil, namespaceScenario},
	{"mirror", nil, mirrorScenario},
	{"naming", nil, namingScenario},
	{"long history", []string{"--max-request-bytes=1572864"}, historyScenario},
}

// Run runs all scenarios.
func Run(ctx context.Context, binaries pair.Binaries, root string) (passed int, differences []string) {
	add := func(name string, same int, difference string) {
		passed += same
		if difference != "" {
			differences = append(differences, name+", "+difference)
		}
	}
	for _, scenario := range scenarios {
		same, difference := lines.OfBoth(binaries, root, "", func(member *process.Member) []string { return runScenario(ctx, scenario, member) }, scenario.flags...)
		add(scenario.name, same, difference)
	}
	same, difference := compareOrdering(ctx, binaries, root)
	add("ordering", same, difference)
	return passed, differences
}

// recorder records a server's responses as lines of text.
type recorder struct {
	ctx     context.Context
	addr    string
	client  *clientv3.Client
	clients []*clientv3.Client
	lines   []string
}

func runScenario(ctx context.Context, scenario scenario, member *process.Member) []string {
	ctx, cancel := context.WithTimeout(ctx, scenarioTimeout)
	defer cancel()
	t := &recorder{ctx: ctx, addr: member.Addr()}
	defer t.close()
	t.client = t.connect(clientv3.Config{})
	scenario.run(t)
	if ctx.Err() != nil {
		t.record(member.Name, ctx.Err()) // the name makes this a difference even if both servers time out
	}
	return t.lines
}

// connect creates an additional client.
func (t *recorder) connect(config clientv3.Config) *clientv3.Client {
	config.Logger = zap.NewNop()
	if config.Endpoints == nil {
		config.Endpoints = []string{"http://" + t.addr}
	}
	client, err := clientv3.New(config)
	if err != nil {
		panic(err) // nothing is dialed yet, so the configuration is invalid
	}
	t.clients = append(t.clients, client)
	return client
}

func (t *recorder) close() {
	for _, client := range t.clients {
		_ = client.Close()
	}
}

// record appends a line. It masks the server's address, which differs between the servers.
func (t *recorder) record(label string, values ...any) {
	line := label + ": " + strings.TrimSpace(fmt.Sprintln(values...))
	if t.addr != "" {
		line = strings.ReplaceAll(line, t.addr, "ADDRESS")
	}
	t.lines = append(t.lines, line)
}

// recordResponse records a response or its error.
func (t *recorder) recordResponse(label string, resp proto.Message, err error) {
	t.record(label, lines.Text(resp, err))
}

// until polls a condition until it holds or the scenario times out.
func (t *recorder) until(label string, done func() bool) {
	for !done() {
		select {
		case <-t.ctx.Done():
			t.record(label, "never")
			return
		case <-time.After(20 * time.Millisecond):
		}
	}
}

// events records count events, one line per revision. Their batching into responses depends on timing.
func (t *recorder) events(label string, watch clientv3.WatchChan, count int) {
	var revision int64
	text := ""
	for count > 0 {
		response, open := <-watch
		if err := response.Err(); err != nil || !open {
			t.record(label, text, "ends:", err, response.CompactRevision)
			return
		}
		for _, event := range response.Events[:min(count, len(response.Events))] {
			if event.Kv.ModRevision != revision && text != "" {
				t.record(label, text)
				text = ""
			}
			revision = event.Kv.ModRevision
			text += "\n" + lines.Text((*mvccpb.Event)(event), nil)
		}
		count -= len(response.Events)
	}
	t.record(label, text)
}

// user sends requests through one of the helper packages, or directly.
type user struct {
	*recorder
	name string
	kv   clientv3.KV
}

func (u user) get(key string, options ...clientv3.OpOption) {
	resp, err := u.kv.Get(u.ctx, key, options...)
	u.recordResponse(u.name+" gets "+key, (*pb.RangeResponse)(resp), err)
}

func (u user) put(key, value string, options ...clientv3.OpOption) {
	resp, err := u.kv.Put(u.ctx, key, value, options...)
	u.recordResponse(u.name+" puts "+key, (*pb.PutResponse)(resp), err)
}

func (u user) delete(key string, options ...clientv3.OpOption) {
	resp, err := u.kv.Delete(u.ctx, key, options...)
	u.recordResponse(u.name+" deletes "+key, (*pb.DeleteRangeResponse)(resp), err)
}

func (u user) txn(label string, compares []clientv3.Cmp, then, otherwise []clientv3.Op) {
	resp, err := u.kv.Txn(u.ctx).If(compares...).Then(then...).Else(otherwise...).Commit()
	u.recordResponse(u.name+" "+label, (*pb.TxnResponse)(resp), err)
}

// keys records all keys. The server picks lease IDs, so only the presence of a lease is recorded.
func (t *recorder) keys() {
	resp, err := t.client.Get(t.ctx, "", clientv3.WithPrefix())
	if err == nil {
		for _, kv := range resp.Kvs {
			kv.Lease = min(kv.Lease, 1)
		}
	}
	t.recordResponse("keys", (*pb.RangeResponse)(resp), err)
}

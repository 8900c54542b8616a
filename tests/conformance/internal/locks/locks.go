// Package locks runs lock and election scenarios against both servers with the unmodified Go client, and compares every
// response.
package locks

import (
	"context"
	"fmt"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"go.uber.org/zap"
	"google.golang.org/protobuf/proto"

	"detcd.io/conformance/internal/lines"
	"detcd.io/conformance/internal/pair"
	"detcd.io/conformance/internal/process"
	"detcd.io/conformance/internal/script"
)

// timeout limits every wait in a scenario.
const timeout = 20 * time.Second

// scenario is a sequence of requests from one client. It runs against both servers concurrently.
type scenario struct {
	name    string
	setting script.Setting
	run     func(*recorder)
}

var scenarios = []scenario{
	{"holders", "", holders},
	{"odd requests", "", edgeCases},
	{"leaders", "", leaders},
	{"observers", "", observers},
	{"the concurrency package", "", concurrencyPackage},
	{"users", script.Users, users},
}

// Run runs all scenarios.
func Run(ctx context.Context, binaries pair.Binaries, root string) (passed int, differences []string) {
	for _, scenario := range scenarios {
		same, difference := lines.OfBoth(binaries, root, scenario.setting, func(member *process.Member) []string { return runScenario(ctx, scenario, member) })
		passed += same
		if difference != "" {
			differences = append(differences, scenario.name+", "+difference)
		}
	}
	return passed, differences
}

// recorder records the responses of one server.
type recorder struct {
	ctx         context.Context
	addr        string
	client      *clientv3.Client
	lock        v3lockpb.LockClient
	election    v3electionpb.ElectionClient
	lines       []string
	assignedIDs []string // server-assigned IDs, in the forms in which responses show them
}

func runScenario(ctx context.Context, scenario scenario, member *process.Member) []string {
	ctx, cancel := context.WithTimeout(ctx, 10*timeout)
	defer cancel()
	t := &recorder{ctx: ctx, addr: "http://" + member.Addr()}
	if err := t.connectAs("", ""); err != nil {
		return []string{err.Error()}
	}
	defer func() { _ = t.client.Close() }()
	scenario.run(t)
	return t.lines
}

// connectAs reconnects as the given user.
func (t *recorder) connectAs(name, password string) error {
	if t.client != nil {
		_ = t.client.Close()
	}
	client, err := clientv3.New(clientv3.Config{
		Endpoints: []string{t.addr}, DialTimeout: timeout, Logger: zap.NewNop(), Username: name, Password: password,
	})
	if err != nil {
		return err
	}
	t.client = client
	t.lock, t.election = v3lockpb.NewLockClient(client.ActiveConnection()), v3electionpb.NewElectionClient(client.ActiveConnection())
	return nil
}

// record records a response, or err if it is not nil.
func (t *recorder) record(label string, response proto.Message, err error) {
	t.write(label, lines.Text(response, err))
}

func (t *recorder) write(label, result string) {
	for i, id := range t.assignedIDs {
		result = strings.ReplaceAll(result, id, fmt.Sprintf("CHOSEN-%d", i))
	}
	t.lines = append(t.lines, label+": "+result)
}

// requestFunc sends one request.
type requestFunc func(context.Context) (proto.Message, error)

// send sends a request and records its response.
func (t *recorder) send(label string, send requestFunc) proto.Message {
	ctx, cancel := context.WithTimeout(t.ctx, timeout)
	defer cancel()
	response, err := send(ctx)
	t.record(label, response, err)
	return response
}

// call is a request in flight, which may block.
type call struct {
	label  string
	result chan string
	cancel context.CancelFunc
}

func (t *recorder) begin(label string, send requestFunc) call {
	ctx, cancel := context.WithCancel(t.ctx)
	c := call{label, make(chan string, 1), cancel}
	go func() {
		response, err := send(ctx)
		c.result <- lines.Text(response, err)
	}()
	return c
}

// await waits for the response and records it.
func (t *recorder) await(c call) {
	defer c.cancel()
	select {
	case result := <-c.result:
		t.write(c.label, result)
	case <-time.After(timeout):
		t.write(c.label, "no response")
	}
}

// recordPending records whether the call is still blocked.
func (t *recorder) recordPending(c call) {
	select {
	case result := <-c.result:
		t.write(c.label, "not blocked: "+result)
		c.result <- result
	default:
		t.write(c.label, "blocked")
	}
}

// awaitKeys waits until the prefix has count keys, and records them.
func (t *recorder) awaitKeys(prefix string, count int) {
	var found *clientv3.GetResponse
	for start := time.Now(); time.Since(start) < timeout; time.Sleep(10 * time.Millisecond) {
		var err error
		if found, err = t.client.Get(t.ctx, prefix, clientv3.WithPrefix()); err != nil {
			t.record("keys", nil, err)
			return
		}
		if len(found.Kvs) == count {
			break
		}
	}
	t.record("keys", (*pb.RangeResponse)(found), nil)
}

func (t *recorder) grant(ids ...int64) {
	for _, id := range ids {
		_, err := pb.NewLeaseClient(t.client.ActiveConnection()).LeaseGrant(t.ctx, &pb.LeaseGrantRequest{ID: id, TTL: 600})
		if err != nil {
			t.record("grant", nil, err)
		}
	}
}

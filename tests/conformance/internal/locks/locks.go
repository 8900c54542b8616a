// Package locks has the unmodified Go client ask both servers for locks and leaders, and compares all that it is told.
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

// within bounds every wait of a story that goes well.
const within = 20 * time.Second

// story is what one client does to one server. Both servers are told the same at the same time.
type story struct {
	name    string
	setting script.Setting
	tell    func(*teller)
}

var stories = []story{
	{"holders", "", holders},
	{"odd requests", "", oddRequests},
	{"leaders", "", leaders},
	{"observers", "", observers},
	{"the concurrency package", "", library},
	{"users", script.Users, users},
}

// Run tells all stories.
func Run(ctx context.Context, binaries pair.Binaries, root string) (passed int, differences []string) {
	for _, story := range stories {
		same, difference := lines.OfBoth(binaries, root, story.setting, func(member *process.Member) []string { return tell(ctx, story, member) })
		passed += same
		if difference != "" {
			differences = append(differences, story.name+", "+difference)
		}
	}
	return passed, differences
}

// teller writes down what a server says.
type teller struct {
	ctx      context.Context
	addr     string
	client   *clientv3.Client
	lock     v3lockpb.LockClient
	election v3electionpb.ElectionClient
	lines    []string
	chosen   []string // what the server named by itself, as a reader sees it
}

func tell(ctx context.Context, story story, member *process.Member) []string {
	ctx, cancel := context.WithTimeout(ctx, 10*within)
	defer cancel()
	t := &teller{ctx: ctx, addr: "http://" + member.Addr()}
	if err := t.as("", ""); err != nil {
		return []string{err.Error()}
	}
	defer func() { _ = t.client.Close() }()
	story.tell(t)
	return t.lines
}

// as goes on in the name of this user.
func (t *teller) as(name, password string) error {
	if t.client != nil {
		_ = t.client.Close()
	}
	client, err := clientv3.New(clientv3.Config{
		Endpoints: []string{t.addr}, DialTimeout: within, Logger: zap.NewNop(), Username: name, Password: password,
	})
	if err != nil {
		return err
	}
	t.client = client
	t.lock, t.election = v3lockpb.NewLockClient(client.ActiveConnection()), v3electionpb.NewElectionClient(client.ActiveConnection())
	return nil
}

// note writes down an answer, or the error instead.
func (t *teller) note(what string, answer proto.Message, err error) {
	t.write(what, lines.Text(answer, err))
}

func (t *teller) write(what, said string) {
	for i, chosen := range t.chosen {
		said = strings.ReplaceAll(said, chosen, fmt.Sprintf("CHOSEN-%d", i))
	}
	t.lines = append(t.lines, what+": "+said)
}

// asking is a request.
type asking func(context.Context) (proto.Message, error)

// ask waits for the answer.
func (t *teller) ask(what string, ask asking) proto.Message {
	ctx, cancel := context.WithTimeout(t.ctx, within)
	defer cancel()
	answer, err := ask(ctx)
	t.note(what, answer, err)
	return answer
}

// call is a request whose answer may take its time.
type call struct {
	what   string
	said   chan string
	giveUp context.CancelFunc
}

func (t *teller) begin(what string, ask asking) call {
	ctx, cancel := context.WithCancel(t.ctx)
	c := call{what, make(chan string, 1), cancel}
	go func() {
		answer, err := ask(ctx)
		c.said <- lines.Text(answer, err)
	}()
	return c
}

// ends writes down the answer.
func (t *teller) ends(c call) {
	defer c.giveUp()
	select {
	case said := <-c.said:
		t.write(c.what, said)
	case <-time.After(within):
		t.write(c.what, "no answer")
	}
}

// waits writes down whether there is no answer yet.
func (t *teller) waits(c call) {
	select {
	case said := <-c.said:
		t.write(c.what, "did not wait: "+said)
		c.said <- said
	default:
		t.write(c.what, "waits")
	}
}

// keys waits until there are so many under a prefix, and writes them down.
func (t *teller) keys(prefix string, count int) {
	var found *clientv3.GetResponse
	for began := time.Now(); time.Since(began) < within; time.Sleep(10 * time.Millisecond) {
		var err error
		if found, err = t.client.Get(t.ctx, prefix, clientv3.WithPrefix()); err != nil {
			t.note("keys", nil, err)
			return
		}
		if len(found.Kvs) == count {
			break
		}
	}
	t.note("keys", (*pb.RangeResponse)(found), nil)
}

func (t *teller) grant(ids ...int64) {
	for _, id := range ids {
		_, err := pb.NewLeaseClient(t.client.ActiveConnection()).LeaseGrant(t.ctx, &pb.LeaseGrantRequest{ID: id, TTL: 600})
		if err != nil {
			t.note("grant", nil, err)
		}
	}
}

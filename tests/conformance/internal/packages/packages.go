// Package packages uses the helper packages of the unmodified Go client on both servers, and compares all that they tell.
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

// within bounds a story. Its requests have no times of their own: `leasing` goes on with the context of a read after its answer.
const within = 2 * time.Minute

// story is what clients do to one server. Both servers are told the same at the same time.
type story struct {
	name  string
	flags []string
	tell  func(*teller)
}

var stories = []story{
	{"leasing", nil, leasingStory},
	{"namespace", nil, namespaceStory},
	{"mirror", nil, mirrorStory},
	{"naming", nil, namingStory},
	{"long history", []string{"--max-request-bytes=1572864"}, historyStory},
}

// Run tells all stories.
func Run(ctx context.Context, binaries pair.Binaries, root string) (passed int, differences []string) {
	note := func(name string, same int, difference string) {
		passed += same
		if difference != "" {
			differences = append(differences, name+", "+difference)
		}
	}
	for _, story := range stories {
		same, difference := lines.OfBoth(binaries, root, "", func(member *process.Member) []string { return tell(ctx, story, member) }, story.flags...)
		note(story.name, same, difference)
	}
	same, difference := ordered(ctx, binaries, root)
	note("ordering", same, difference)
	return passed, differences
}

// teller writes down what a server says.
type teller struct {
	ctx     context.Context
	addr    string
	client  *clientv3.Client
	clients []*clientv3.Client
	lines   []string
}

func tell(ctx context.Context, story story, member *process.Member) []string {
	ctx, cancel := context.WithTimeout(ctx, within)
	defer cancel()
	t := &teller{ctx: ctx, addr: member.Addr()}
	defer t.close()
	t.client = t.connect(clientv3.Config{})
	story.tell(t)
	if ctx.Err() != nil {
		t.write(member.Name, ctx.Err()) // also where the other has no time left either
	}
	return t.lines
}

// connect makes one more client.
func (t *teller) connect(config clientv3.Config) *clientv3.Client {
	config.Logger = zap.NewNop()
	if config.Endpoints == nil {
		config.Endpoints = []string{"http://" + t.addr}
	}
	client, err := clientv3.New(config)
	if err != nil {
		panic(err) // nobody is asked yet: the configuration is wrong
	}
	t.clients = append(t.clients, client)
	return client
}

func (t *teller) close() {
	for _, client := range t.clients {
		_ = client.Close()
	}
}

// write writes down what was said. A server's address is its own affair.
func (t *teller) write(what string, said ...any) {
	line := what + ": " + strings.TrimSpace(fmt.Sprintln(said...))
	if t.addr != "" {
		line = strings.ReplaceAll(line, t.addr, "ADDRESS")
	}
	t.lines = append(t.lines, line)
}

// note writes down an answer, or the error instead.
func (t *teller) note(what string, answer proto.Message, err error) {
	t.write(what, lines.Text(answer, err))
}

// until repeats what comes by itself.
func (t *teller) until(what string, is func() bool) {
	for !is() {
		select {
		case <-t.ctx.Done():
			t.write(what, "never")
			return
		case <-time.After(20 * time.Millisecond):
		}
	}
}

// events writes down so many events, a line for each revision. How they are cut into responses is a matter of timing.
func (t *teller) events(what string, watch clientv3.WatchChan, count int) {
	var revision int64
	said := ""
	for count > 0 {
		response, open := <-watch
		if err := response.Err(); err != nil || !open {
			t.write(what, said, "ends:", err, response.CompactRevision)
			return
		}
		for _, event := range response.Events[:min(count, len(response.Events))] {
			if event.Kv.ModRevision != revision && said != "" {
				t.write(what, said)
				said = ""
			}
			revision = event.Kv.ModRevision
			said += "\n" + lines.Text((*mvccpb.Event)(event), nil)
		}
		count -= len(response.Events)
	}
	t.write(what, said)
}

// user asks through one of the packages, or without any.
type user struct {
	*teller
	name string
	kv   clientv3.KV
}

func (u user) get(key string, options ...clientv3.OpOption) {
	answer, err := u.kv.Get(u.ctx, key, options...)
	u.note(u.name+" gets "+key, (*pb.RangeResponse)(answer), err)
}

func (u user) put(key, value string, options ...clientv3.OpOption) {
	answer, err := u.kv.Put(u.ctx, key, value, options...)
	u.note(u.name+" puts "+key, (*pb.PutResponse)(answer), err)
}

func (u user) delete(key string, options ...clientv3.OpOption) {
	answer, err := u.kv.Delete(u.ctx, key, options...)
	u.note(u.name+" deletes "+key, (*pb.DeleteRangeResponse)(answer), err)
}

func (u user) txn(what string, compares []clientv3.Cmp, then, otherwise []clientv3.Op) {
	answer, err := u.kv.Txn(u.ctx).If(compares...).Then(then...).Else(otherwise...).Commit()
	u.note(u.name+" "+what, (*pb.TxnResponse)(answer), err)
}

// keys writes down everything there is. Which lease a key has was drawn by the server, but not whether it has one.
func (t *teller) keys() {
	answer, err := t.client.Get(t.ctx, "", clientv3.WithPrefix())
	if err == nil {
		for _, kv := range answer.Kvs {
			kv.Lease = min(kv.Lease, 1)
		}
	}
	t.note("keys", (*pb.RangeResponse)(answer), err)
}

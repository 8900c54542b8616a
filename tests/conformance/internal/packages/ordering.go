package packages

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/ordering"

	"detcd.io/conformance/internal/ensemble"
	"detcd.io/conformance/internal/lines"
	"detcd.io/conformance/internal/pair"
)

// ordered tells the story of a client that moves between members, to a cluster of each kind.
func ordered(ctx context.Context, binaries pair.Binaries, root string) (same int, difference string) {
	ctx, cancel := context.WithTimeout(ctx, within)
	defer cancel()
	var told [2][]string
	var both sync.WaitGroup
	for i, kind := range []string{"e", "d"} {
		both.Go(func() {
			t := &teller{ctx: ctx}
			defer t.close()
			err := orderingStory(t, binaries, kind, filepath.Join(root, "ordering", kind))
			if err = errors.Join(err, ctx.Err()); err != nil {
				t.write("story of "+kind, err)
			}
			told[i] = t.lines
		})
	}
	both.Wait()
	return lines.Compare(told[0], told[1])
}

// place is where a client reads.
type place struct{ clientv3.KV }

func orderingStory(t *teller, binaries pair.Binaries, kind, dir string) error {
	defer os.RemoveAll(dir)
	cluster, err := ensemble.Found(binaries, kind+kind+kind, filepath.Join(dir, "cluster"))
	if err != nil {
		return err
	}
	defer cluster.End()
	// It plays a member that is behind: real ones serve only when they have caught up after a start.
	behind, err := ensemble.Found(binaries, kind, filepath.Join(dir, "behind"))
	if err != nil {
		return err
	}
	defer behind.End()
	if err := cluster.Settle(t.ctx); err != nil {
		return err
	}
	var everyone []string
	for _, member := range cluster.Members {
		everyone = append(everyone, "http://"+member.Addr())
	}
	client := t.connect(clientv3.Config{Endpoints: everyone}) // asks them in turn
	at := &place{client.KV}
	isOlder := errors.New("older than before")
	asksAgain := ordering.NewKV(at, func(clientv3.Op, clientv3.OpResponse, int64) error {
		time.Sleep(time.Millisecond)
		return t.ctx.Err()
	})
	givesUp := ordering.NewKV(at, func(clientv3.Op, clientv3.OpResponse, int64) error { return isOlder })
	triesOthers := ordering.NewKV(at, ordering.NewOrderViolationSwitchEndpointClosure(client))
	read := func(what string, kv clientv3.KV) {
		answer, err := kv.Get(t.ctx, "k", clientv3.WithSerializable())
		if err != nil {
			t.write(what, err)
			return
		}
		t.write(what, answer.Header.Revision, answer.Kvs)
	}

	for i := range 30 {
		if _, err := asksAgain.Txn(t.ctx).Then(clientv3.OpPut("k", fmt.Sprint(i))).Commit(); err != nil {
			return err
		}
		read("after a write", asksAgain)
	}
	if err := cluster.Agree(t.ctx); err != nil {
		return err
	}
	cluster.Members[0].Kill()
	for range 6 {
		read("without a member", asksAgain)
	}
	read("gives up, at first", givesUp)
	read("tries others, at first", triesOthers)

	at.KV = behind.Members[0].Client.KV
	for _, kv := range []clientv3.KV{givesUp, triesOthers} {
		read("behind", kv)
		_, err := kv.Txn(t.ctx).Then(clientv3.OpGet("k", clientv3.WithSerializable())).Commit()
		t.write("a transaction behind", err)
	}
	at.KV = client.KV
	read("back", givesUp)
	return nil
}

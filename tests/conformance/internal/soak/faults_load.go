package soak

import (
	"context"
	"errors"
	"io"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// The requests in this file may fail, because other faults are active.

func (i injection) overload() error {
	flooder, err := i.dial("app", byCertificate, clientURLs(i.members))
	if err != nil {
		i.note("%v", err)
		return nil
	}
	defer flooder.Close()
	// The branch that is not taken passes through Raft and the WAL, but adds nothing to the history.
	write := func(size int) clientv3.Op {
		return clientv3.OpTxn(nil, nil, []clientv3.Op{clientv3.OpPut("/app/flood", randomText(size))})
	}
	kind := draw(i, "small writes", "large writes", "lists")
	op := map[string]clientv3.Op{
		"small writes": write(100), "large writes": write(20_000), "lists": clientv3.OpGet("/app/", clientv3.WithPrefix()),
	}[kind]
	i.note("with %s", kind)
	i.isOverloaded.Store(true)
	defer i.isOverloaded.Store(false)
	var workers sync.WaitGroup
	for range 1000 {
		workers.Go(func() {
			for sleep(i.active, 100*ms) {
				ctx, cancel := context.WithTimeout(i.active, time.Second)
				if _, err := flooder.Do(ctx, op); errors.Is(err, rpctypes.ErrTooManyRequests) {
					i.count("requests shed")
				}
				cancel()
			}
		})
	}
	workers.Wait()
	return nil
}

// exceedQuota fills the store with history. The members must recover by themselves.
func (i injection) exceedQuota() error {
	const size = 64 << 10
	for range 2 * quotaMiB << 20 / size {
		if _, err := i.root.Put(i.active, "/ballast", randomText(size)); errors.Is(err, rpctypes.ErrNoSpace) {
			i.note("%v", err)
			// Recovery keeps 5 s of history, and defragments every 10 s.
			sleep(i.ctx, 15*time.Second)
			break
		}
	}
	return nil
}

func (i injection) transfer() error {
	return i.tolerate(i.transferLeadership(i.active, i.target))
}

func (i injection) defragment() error {
	_, err := i.target.root.maintenance().Defragment(i.active, &pb.DefragmentRequest{})
	return i.tolerate(err)
}

// downloadSnapshot reads slowly, and may give up halfway.
func (i injection) downloadSnapshot() error {
	reader, err := i.target.root.Snapshot(i.active)
	if err == nil {
		defer reader.Close()
	}
	for err == nil && sleep(i.active, 100*ms) {
		_, err = io.CopyN(io.Discard, reader, 64<<10)
	}
	return nil
}

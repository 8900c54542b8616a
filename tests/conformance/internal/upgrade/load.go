package upgrade

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/raft/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"detcd.io/conformance/internal/certificates"
)

const (
	writers  = 4
	interval = 40 * time.Millisecond
	// A write forwarded to a leader that then stops never gets a response.
	attemptTimeout = 2 * time.Second
	// retryTimeout ends a hung drill. It is not a latency requirement. It is also the lease TTL.
	retryTimeout = time.Minute

	prefix    = "written/"
	leasedKey = "leased"
)

var errStopped = errors.New("the load was stopped")

// load simulates an application: one client of all members that writes, reads, watches and renews a lease throughout a
// scenario.
type load struct {
	client            *clientv3.Client
	ctx               context.Context // its cause is the first failure
	fail              context.CancelCauseFunc
	wg                sync.WaitGroup
	requests, retries atomic.Int64

	acknowledged, watched ledger
}

func startLoad(ctx context.Context, urls []string, authority *certificates.Authority) (l *load, err error) {
	config := clientv3.Config{Endpoints: urls, Logger: zap.NewNop()}
	if authority != nil {
		if config.TLS, err = authority.Client("root"); err != nil {
			return nil, err
		}
	}
	l = &load{}
	if l.client, err = clientv3.New(config); err != nil {
		return nil, err
	}
	l.ctx, l.fail = context.WithCancelCause(ctx)
	lease, err := l.grantLease()
	if err != nil {
		return nil, errors.Join(err, l.stop())
	}
	l.wg.Go(func() { l.fail(l.keepAlive(lease)) })
	l.wg.Go(func() { l.fail(l.watch()) })
	for writer := range writers {
		l.wg.Go(func() { l.fail(l.write(writer)) })
	}
	return l, nil
}

// stop stops the load and returns its first failure, if any.
func (l *load) stop() error {
	l.fail(errStopped)
	l.wg.Wait()
	_ = l.client.Close()
	if cause := context.Cause(l.ctx); cause != errStopped {
		return cause
	}
	return nil
}

// advance waits until the given number of additional writes are acknowledged.
func (l *load) advance(writes int) error {
	for goal := l.acknowledged.count() + writes; l.ctx.Err() == nil && l.acknowledged.count() < goal; {
		time.Sleep(interval)
	}
	return context.Cause(l.ctx)
}

// request retries only errors that an application would retry. Any other error fails the drill.
func (l *load) request(operation string, try func(context.Context) error) error {
	l.requests.Add(1)
	for started := time.Now(); ; time.Sleep(interval) {
		ctx, cancel := context.WithTimeout(l.ctx, attemptTimeout)
		err := try(ctx)
		cancel()
		if err == nil {
			return nil
		}
		if l.ctx.Err() != nil || !isTransient(err) || time.Since(started) > retryTimeout {
			return fmt.Errorf("a client's %s failed: %w", operation, err)
		}
		l.retries.Add(1)
	}
}

func isTransient(err error) bool {
	// During a leadership transfer, the leader drops proposals with code Unknown.
	if status.Convert(err).Message() == raft.ErrProposalDropped.Error() {
		return true
	}
	code := status.Code(err)
	if known, ok := errors.AsType[rpctypes.EtcdError](err); ok {
		code = known.Code()
	}
	return code == codes.Unavailable || code == codes.DeadlineExceeded || errors.Is(err, context.DeadlineExceeded)
}

func (l *load) write(writer int) error {
	for round := 0; ; round++ {
		key := fmt.Sprintf("%s%d/%d", prefix, writer, round)
		// Overwritten and deleted keys can expose differences in hashing and compaction.
		scratch := clientv3.OpPut(fmt.Sprint("scratch/", writer), key)
		if round%3 == 2 {
			scratch = clientv3.OpDelete(fmt.Sprint("scratch/", writer))
		}
		w, err := l.create(key, scratch)
		if err != nil {
			return err
		}
		l.acknowledged.add(key, w)
		err = l.request("read", func(ctx context.Context) error {
			got, err := l.client.Get(ctx, key)
			if err != nil {
				return err
			}
			return writesOf(got.Kvs).containAll(writes{key: w})
		})
		if err != nil {
			return err
		}
		time.Sleep(interval)
	}
}

// create is idempotent: if a response is lost, the next attempt finds the write.
func (l *load) create(key string, also clientv3.Op) (w write, err error) {
	w.value = "value of " + key
	err = l.request("write", func(ctx context.Context) error {
		resp, err := l.client.Txn(ctx).If(clientv3.Compare(clientv3.Version(key), "=", 0)).
			Then(clientv3.OpPut(key, w.value), also).Else(clientv3.OpGet(key)).Commit()
		if err != nil {
			return err
		}
		w.revision = resp.Header.Revision
		if !resp.Succeeded {
			w.revision = writesOf(resp.Responses[0].GetResponseRange().GetKvs())[key].revision
		}
		return nil
	})
	return w, err
}

func (l *load) watch() error {
	var last int64
	for resp := range l.client.Watch(l.ctx, prefix, clientv3.WithPrefix(), clientv3.WithRev(1)) {
		if err := resp.Err(); err != nil {
			return fmt.Errorf("a client's watch failed: %w", err)
		}
		for _, event := range resp.Events {
			if event.Kv.ModRevision <= last {
				return fmt.Errorf("a client's watch got revision %d after %d", event.Kv.ModRevision, last)
			}
			last = event.Kv.ModRevision
			l.watched.add(string(event.Kv.Key), write{string(event.Kv.Value), last})
		}
	}
	return errors.New("a client's watch ended")
}

func (l *load) grantLease() (id clientv3.LeaseID, err error) {
	err = l.request("lease", func(ctx context.Context) error {
		lease, err := l.client.Grant(ctx, int64(retryTimeout.Seconds()))
		if err == nil {
			id = lease.ID
			_, err = l.client.Put(ctx, leasedKey, "", clientv3.WithLease(id))
		}
		return err
	})
	return id, err
}

// keepAlive renews far more often than necessary, so that renewals overlap every step.
func (l *load) keepAlive(lease clientv3.LeaseID) error {
	for ; ; time.Sleep(5 * interval) {
		err := l.request("renewal", func(ctx context.Context) error {
			_, err := l.client.KeepAliveOnce(ctx, lease)
			return err
		})
		if err != nil {
			return err
		}
	}
}

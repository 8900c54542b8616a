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
	writers = 4
	pace    = 40 * time.Millisecond
	// A write that was passed to a leader which then went is never answered.
	attemptWithin = 2 * time.Second
	// patience ends a drill that hangs. It is no measure of speed.
	patience = time.Minute

	prefix = "written/"
	leased = "leased"
)

var errEnded = errors.New("the load was ended")

// load is an application: one client of all members that writes, reads, watches and keeps a lease through a whole story.
type load struct {
	client            *clientv3.Client
	ctx               context.Context // its cause is the first failure
	fail              context.CancelCauseFunc
	running           sync.WaitGroup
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
	lease, err := l.takeLease()
	if err != nil {
		return nil, errors.Join(err, l.end())
	}
	l.running.Go(func() { l.fail(l.keep(lease)) })
	l.running.Go(func() { l.fail(l.watch()) })
	for writer := range writers {
		l.running.Go(func() { l.fail(l.write(writer)) })
	}
	return l, nil
}

// end returns the first failure, if there was one.
func (l *load) end() error {
	l.fail(errEnded)
	l.running.Wait()
	_ = l.client.Close()
	if cause := context.Cause(l.ctx); cause != errEnded {
		return cause
	}
	return nil
}

// advance waits for so many more acknowledged writes.
func (l *load) advance(writes int) error {
	for goal := l.acknowledged.count() + writes; l.ctx.Err() == nil && l.acknowledged.count() < goal; {
		time.Sleep(pace)
	}
	return context.Cause(l.ctx)
}

// request asks again only where an application would: any other error fails the drill.
func (l *load) request(what string, try func(context.Context) error) error {
	l.requests.Add(1)
	for begun := time.Now(); ; time.Sleep(pace) {
		ctx, cancel := context.WithTimeout(l.ctx, attemptWithin)
		err := try(ctx)
		cancel()
		if err == nil {
			return nil
		}
		if l.ctx.Err() != nil || !isPassing(err) || time.Since(begun) > patience {
			return fmt.Errorf("a client's %s failed: %w", what, err)
		}
		l.retries.Add(1)
	}
}

func isPassing(err error) bool {
	// A leader that hands over says so with the code Unknown.
	if status.Convert(err).Message() == raft.ErrProposalDropped.Error() {
		return true
	}
	code := status.Code(err)
	if known, is := errors.AsType[rpctypes.EtcdError](err); is {
		code = known.Code()
	}
	return code == codes.Unavailable || code == codes.DeadlineExceeded || errors.Is(err, context.DeadlineExceeded)
}

func (l *load) write(writer int) error {
	for round := 0; ; round++ {
		key := fmt.Sprintf("%s%d/%d", prefix, writer, round)
		// Keys that are overwritten and deleted give hashes and compactions something to differ in.
		scratch := clientv3.OpPut(fmt.Sprint("scratch/", writer), key)
		if round%3 == 2 {
			scratch = clientv3.OpDelete(fmt.Sprint("scratch/", writer))
		}
		made, err := l.create(key, scratch)
		if err != nil {
			return err
		}
		l.acknowledged.add(key, made)
		err = l.request("read", func(ctx context.Context) error {
			got, err := l.client.Get(ctx, key)
			if err != nil {
				return err
			}
			return writesOf(got.Kvs).include(writes{key: made})
		})
		if err != nil {
			return err
		}
		time.Sleep(pace)
	}
}

// create may be repeated: an attempt whose answer was lost is found by the next one.
func (l *load) create(key string, also clientv3.Op) (made write, err error) {
	made.value = "value of " + key
	err = l.request("write", func(ctx context.Context) error {
		answer, err := l.client.Txn(ctx).If(clientv3.Compare(clientv3.Version(key), "=", 0)).
			Then(clientv3.OpPut(key, made.value), also).Else(clientv3.OpGet(key)).Commit()
		if err != nil {
			return err
		}
		made.revision = answer.Header.Revision
		if !answer.Succeeded {
			made.revision = writesOf(answer.Responses[0].GetResponseRange().GetKvs())[key].revision
		}
		return nil
	})
	return made, err
}

func (l *load) watch() error {
	var last int64
	for answer := range l.client.Watch(l.ctx, prefix, clientv3.WithPrefix(), clientv3.WithRev(1)) {
		if err := answer.Err(); err != nil {
			return fmt.Errorf("a client's watch failed: %w", err)
		}
		for _, event := range answer.Events {
			if event.Kv.ModRevision <= last {
				return fmt.Errorf("a client's watch got revision %d after %d", event.Kv.ModRevision, last)
			}
			last = event.Kv.ModRevision
			l.watched.add(string(event.Kv.Key), write{string(event.Kv.Value), last})
		}
	}
	return errors.New("a client's watch ended")
}

func (l *load) takeLease() (id clientv3.LeaseID, err error) {
	err = l.request("lease", func(ctx context.Context) error {
		lease, err := l.client.Grant(ctx, int64(patience.Seconds()))
		if err == nil {
			id = lease.ID
			_, err = l.client.Put(ctx, leased, "", clientv3.WithLease(id))
		}
		return err
	})
	return id, err
}

// keep renews far more often than it must, so that renewals meet every step.
func (l *load) keep(lease clientv3.LeaseID) error {
	for ; ; time.Sleep(5 * pace) {
		err := l.request("renewal", func(ctx context.Context) error {
			_, err := l.client.KeepAliveOnce(ctx, lease)
			return err
		})
		if err != nil {
			return err
		}
	}
}

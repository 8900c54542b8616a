package driver

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
	"google.golang.org/grpc/metadata"
)

// official drives etcd's Go client.
type official struct {
	*clientv3.Client
	streams atomic.Int64
}

func connectOfficial(config settings) (library, error) {
	options := clientv3.Config{
		Endpoints: config.endpoints, TLS: config.tls, MaxUnaryRetries: config.attempts,
		DialTimeout: 20 * time.Second, Logger: zap.NewNop(),
	}
	if config.password != "" {
		options.Username, options.Password = "root", config.password
	}
	client, err := clientv3.New(options)
	if err != nil {
		return nil, err
	}
	_, err = client.Get(context.Background(), "connected")
	return (&official{Client: client}).execute, err
}

func (o *official) execute(ctx context.Context, c command) (int64, error) {
	switch c.operation {
	case "get":
		response, err := o.Get(ctx, c.key)
		if err != nil || len(response.Kvs) == 0 {
			return 0, err
		}
		return response.Kvs[0].Version, nil
	case "put":
		_, err := o.Put(ctx, c.key, string(values()[:c.number]))
		return 0, err
	case "list":
		return countKeys(o.Get(ctx, c.key, clientv3.WithPrefix()))
	case "stream":
		stream, err := o.GetStream(ctx, c.key, clientv3.WithPrefix())
		if err != nil {
			return 0, err
		}
		return countKeys(clientv3.GetStreamToGetResponse(stream))
	case "watch":
		return 0, o.watch(ctx, c)
	case "lease":
		return 0, o.holdLease(ctx, c)
	case "lock":
		session, err := concurrency.NewSession(o.Client)
		if err != nil {
			return 0, err
		}
		return 0, concurrency.NewMutex(session, c.key).Lock(ctx)
	case "endpoints":
		o.SetEndpoints(strings.Split(c.key, ",")...)
		return 0, nil
	case "defragment":
		_, err := o.Defragment(ctx, o.Endpoints()[0])
		return 0, err
	case "snapshot":
		snapshot, err := o.Snapshot(ctx)
		if err != nil {
			return 0, err
		}
		defer snapshot.Close()
		return io.Copy(io.Discard, snapshot)
	case "reconfigure":
		return 0, reconfigure(ctx, o.Client, c.key)
	case "tour":
		return 0, tour[int(c.number)%len(tour)](ctx, o.Client, fmt.Sprint(c.key, c.number))
	}
	return 0, unsupported(c)
}

func countKeys(response *clientv3.GetResponse, err error) (int64, error) {
	if err != nil {
		return 0, err
	}
	return int64(len(response.Kvs)), nil
}

func (o *official) watch(ctx context.Context, c command) error {
	if c.number == 1 {
		// The client shares a stream among the watchers whose metadata is equal.
		ctx = metadata.AppendToOutgoingContext(ctx, "stream", fmt.Sprint(o.streams.Add(1)))
	}
	for response := range o.Watch(ctx, c.key, clientv3.WithCreatedNotify()) {
		if err := response.Err(); err != nil {
			return err
		}
		if response.Created {
			c.notify(0)
		}
		for _, event := range response.Events {
			c.notify(event.Kv.Version)
		}
	}
	return errors.New("the watch channel was closed")
}

func (o *official) holdLease(ctx context.Context, c command) error {
	lease, err := o.Grant(ctx, c.number)
	if err != nil {
		return err
	}
	if _, err := o.Put(ctx, c.key, "", clientv3.WithLease(lease.ID)); err != nil {
		return err
	}
	renewals, err := o.KeepAlive(ctx, lease.ID)
	if err != nil {
		return err
	}
	c.notify(0)
	for range renewals {
	}
	return errors.New("the keep-alive channel was closed")
}

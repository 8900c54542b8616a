package soak

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
)

type login int

const (
	byCertificate login = iota
	byPassword
	// An anonymous client connects without TLS.
	anonymously
)

type client struct {
	*clientv3.Client
	name     string
	renewals atomic.Pointer[renewalStream]
}

func clientURLs(servers []*server) (urls []string) {
	for _, s := range servers {
		urls = append(urls, s.clientURL())
	}
	return urls
}

// connect returns a client that is closed with the run. If that has ended, the client is unusable.
func (r *run) connect(user string, login login, servers ...*server) *client {
	c := &client{name: fmt.Sprint(user, "@", servers)}
	r.eventually("login of "+c.name, func(context.Context) (err error) {
		if c.Client, err = r.dial(user, login, clientURLs(servers), c.traceRenewals); err == nil {
			r.cleanups = append(r.cleanups, func() { c.Close() })
		}
		return err
	})
	return c
}

func (r *run) dial(user string, login login, urls []string, interceptors ...grpc.StreamClientInterceptor) (_ *clientv3.Client, err error) {
	// gRPC's default backoff of up to two minutes would hide a member's recovery.
	reconnect := grpc.ConnectParams{
		Backoff: backoff.Config{BaseDelay: 200 * ms, Multiplier: 2, MaxDelay: time.Second}, MinConnectTimeout: 3 * time.Second,
	}
	config := clientv3.Config{
		Context: r.ctx, Endpoints: urls, Logger: zap.NewNop(),
		DialOptions: []grpc.DialOption{grpc.WithConnectParams(reconnect), grpc.WithChainStreamInterceptor(interceptors...)},
		DialTimeout: 10 * time.Second, DialKeepAliveTime: 10 * time.Second, DialKeepAliveTimeout: 3 * time.Second,
	}
	if login == anonymously {
		return clientv3.New(config)
	}
	commonName := user
	if login == byPassword {
		config.Username, config.Password, commonName = user, password, ""
	}
	if config.TLS, err = r.authority.Client(commonName); err != nil {
		return nil, err
	}
	return clientv3.New(config)
}

// appClients covers each way to reach the cluster: balanced, with a token, through the proxy, and at one member.
func (r *run) appClients() []*client {
	clients := []*client{
		r.connect("app", byCertificate, r.members...),
		r.connect("app", byPassword, r.members...),
		r.connect("app", byPassword, r.proxy),
	}
	for _, member := range r.members {
		clients = append(clients, r.connect("app", byCertificate, member))
	}
	return clients
}

// maintenance reuses the connection. The client's own methods dial for each call.
func (c *client) maintenance() pb.MaintenanceClient {
	return pb.NewMaintenanceClient(c.ActiveConnection())
}

func (c *client) status(ctx context.Context) (*pb.StatusResponse, error) {
	return c.maintenance().Status(ctx, &pb.StatusRequest{})
}

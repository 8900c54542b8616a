package packages

import (
	"fmt"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/naming/endpoints"
	"go.etcd.io/etcd/client/v3/naming/resolver"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
)

func namingScenario(t *recorder) {
	manager, err := endpoints.NewManager(t.client, "service")
	if err != nil {
		t.recordResponse("manager", nil, err)
		return
	}
	list := func() {
		all, err := manager.List(t.ctx)
		t.record("list", all, err)
	}
	watch, err := manager.NewWatchChannel(t.ctx)
	t.record("watch", err)
	recordUpdates := func(count int) {
		for count > 0 {
			updates, open := <-watch
			if !open {
				t.record("seen", "the watch ended")
				return
			}
			for _, update := range updates {
				t.record("seen", fmt.Sprintf("%+v", *update))
			}
			count -= len(updates)
		}
	}
	endpoint := endpoints.Endpoint{Addr: t.addr, Metadata: map[string]any{"zone": "a", "weight": 1.5}}
	lease, err := t.client.Grant(t.ctx, 600)
	if err != nil {
		t.recordResponse("grant", nil, err)
		return
	}

	list()
	t.record("add", manager.AddEndpoint(t.ctx, "service/one", endpoint))
	t.record("add with a lease", manager.AddEndpoint(t.ctx, "service/two", endpoint, clientv3.WithLease(lease.ID)))
	t.record("add with an unknown lease", manager.AddEndpoint(t.ctx, "service/three", endpoint, clientv3.WithLease(0x77)))
	t.record("add elsewhere", manager.AddEndpoint(t.ctx, "other/one", endpoint))
	list()
	recordUpdates(2)
	t.record("update", manager.Update(t.ctx, []*endpoints.UpdateWithOpts{
		endpoints.NewDeleteUpdateOpts("service/one"), endpoints.NewAddUpdateOpts("service/three", endpoint), endpoints.NewAddUpdateOpts("service/four", endpoint),
	}))
	t.record("update twice", manager.Update(t.ctx, []*endpoints.UpdateWithOpts{
		endpoints.NewAddUpdateOpts("service/five", endpoint), endpoints.NewAddUpdateOpts("service/five", endpoint),
	}))
	recordUpdates(3)
	_, err = t.client.Revoke(t.ctx, lease.ID)
	t.record("revoke", err)
	recordUpdates(1)
	list()

	builder, err := resolver.NewBuilder(t.client)
	if err != nil {
		t.recordResponse("resolver", nil, err)
		return
	}
	connection, err := grpc.NewClient("etcd:///service", grpc.WithResolvers(builder), grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.recordResponse("connect", nil, err)
		return
	}
	defer connection.Close()
	check := func(service string, options ...grpc.CallOption) error {
		resp, err := grpc_health_v1.NewHealthClient(connection).Check(t.ctx, &grpc_health_v1.HealthCheckRequest{Service: service}, options...)
		t.recordResponse(fmt.Sprintf("health of %q", service), resp, err)
		return err
	}
	for _, service := range []string{"", "etcdserverpb.KV", "nothing"} {
		_ = check(service)
	}
	for _, key := range []string{"service/three", "service/four"} {
		t.record("delete", manager.DeleteEndpoint(t.ctx, key))
	}
	recordUpdates(2)
	t.until("no endpoint is left", func() bool {
		_, err := grpc_health_v1.NewHealthClient(connection).Check(t.ctx, &grpc_health_v1.HealthCheckRequest{})
		return status.Code(err) == codes.Unavailable
	})
	t.record("add", manager.AddEndpoint(t.ctx, "service/one", endpoint))
	_ = check("", grpc.WaitForReady(true))
	t.keys()
}

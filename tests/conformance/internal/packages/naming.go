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

func namingStory(t *teller) {
	manager, err := endpoints.NewManager(t.client, "service")
	if err != nil {
		t.note("manager", nil, err)
		return
	}
	list := func() {
		all, err := manager.List(t.ctx)
		t.write("list", all, err)
	}
	watch, err := manager.NewWatchChannel(t.ctx)
	t.write("watch", err)
	seen := func(count int) {
		for count > 0 {
			updates, open := <-watch
			if !open {
				t.write("seen", "the watch ended")
				return
			}
			for _, update := range updates {
				t.write("seen", fmt.Sprintf("%+v", *update))
			}
			count -= len(updates)
		}
	}
	here := endpoints.Endpoint{Addr: t.addr, Metadata: map[string]any{"zone": "a", "weight": 1.5}}
	lease, err := t.client.Grant(t.ctx, 600)
	if err != nil {
		t.note("grant", nil, err)
		return
	}

	list()
	t.write("add", manager.AddEndpoint(t.ctx, "service/one", here))
	t.write("add with a lease", manager.AddEndpoint(t.ctx, "service/two", here, clientv3.WithLease(lease.ID)))
	t.write("add with an unknown lease", manager.AddEndpoint(t.ctx, "service/three", here, clientv3.WithLease(0x77)))
	t.write("add elsewhere", manager.AddEndpoint(t.ctx, "other/one", here))
	list()
	seen(2)
	t.write("update", manager.Update(t.ctx, []*endpoints.UpdateWithOpts{
		endpoints.NewDeleteUpdateOpts("service/one"), endpoints.NewAddUpdateOpts("service/three", here), endpoints.NewAddUpdateOpts("service/four", here),
	}))
	t.write("update twice", manager.Update(t.ctx, []*endpoints.UpdateWithOpts{
		endpoints.NewAddUpdateOpts("service/five", here), endpoints.NewAddUpdateOpts("service/five", here),
	}))
	seen(3)
	_, err = t.client.Revoke(t.ctx, lease.ID)
	t.write("revoke", err)
	seen(1)
	list()

	builder, err := resolver.NewBuilder(t.client)
	if err != nil {
		t.note("resolver", nil, err)
		return
	}
	connection, err := grpc.NewClient("etcd:///service", grpc.WithResolvers(builder), grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.note("connect", nil, err)
		return
	}
	defer connection.Close()
	check := func(service string, options ...grpc.CallOption) error {
		answer, err := grpc_health_v1.NewHealthClient(connection).Check(t.ctx, &grpc_health_v1.HealthCheckRequest{Service: service}, options...)
		t.note(fmt.Sprintf("health of %q", service), answer, err)
		return err
	}
	for _, service := range []string{"", "etcdserverpb.KV", "nothing"} {
		_ = check(service)
	}
	for _, key := range []string{"service/three", "service/four"} {
		t.write("delete", manager.DeleteEndpoint(t.ctx, key))
	}
	seen(2)
	t.until("nobody is left", func() bool {
		_, err := grpc_health_v1.NewHealthClient(connection).Check(t.ctx, &grpc_health_v1.HealthCheckRequest{})
		return status.Code(err) == codes.Unavailable
	})
	t.write("add", manager.AddEndpoint(t.ctx, "service/one", here))
	_ = check("", grpc.WaitForReady(true))
	t.keys()
}

// Command client runs the checks in README.md with an old etcd Go client. It is built once per client version.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"log"
	"os"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func expect(what string, ok bool) {
	if !ok {
		must(0, errors.New("unexpected result: "+what))
	}
}

func main() {
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(must(os.ReadFile(os.Getenv("CA"))))
	identity := must(tls.LoadX509KeyPair(os.Getenv("CERT"), os.Getenv("KEY")))
	config := clientv3.Config{
		// With two endpoints, 3.5.0 sends `#initially=[a;b]` as the authority.
		Endpoints:   []string{"https://localhost:" + os.Getenv("PORT"), "https://127.0.0.1:" + os.Getenv("PORT")},
		TLS:         &tls.Config{RootCAs: roots, Certificates: []tls.Certificate{identity}},
		DialTimeout: 10 * time.Second,
	}
	if password := os.Getenv("PASSWORD"); password != "" {
		config.Username, config.Password = os.Getenv("NAME"), password
	}
	client, ctx, key := must(clientv3.New(config)), context.Background(), "app/go/"+os.Getenv("NAME")

	first := must(client.Put(ctx, key, "one"))
	expect("get", string(must(client.Get(ctx, key)).Kvs[0].Value) == "one")

	events := client.Watch(ctx, key, clientv3.WithRev(first.Header.Revision+1))
	must(client.Put(ctx, key, "two"))
	expect("watch", string((<-events).Events[0].Kv.Value) == "two")

	lease := must(client.Grant(ctx, 60)).ID
	must(client.Put(ctx, key+"/leased", "x", clientv3.WithLease(lease)))
	must(client.Revoke(ctx, lease))
	expect("get after lease revoke", must(client.Get(ctx, key+"/leased")).Count == 0)

	isTwo := clientv3.Compare(clientv3.Value(key), "=", "two")
	expect("transaction", must(client.Txn(ctx).If(isTwo).Then(clientv3.OpPut(key, "three")).Commit()).Succeeded)

	_, err := client.Put(ctx, "other", "x")
	expect("put without permission", err != nil && strings.Contains(err.Error(), "permission denied"))
}

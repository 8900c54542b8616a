package proxies

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"regexp"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"detcd.io/conformance/internal/certificates"
	"detcd.io/conformance/internal/process"
)

const (
	connections           = 1000
	watchersPerConnection = 10
	puts                  = 100
)

// FanOut prints a proxy's CPU time and peak memory for 10,000 watchers of one prefix. Each put waits until every
// watcher has the previous one, so that a slower proxy gains nothing from batching.
func FanOut(ctx context.Context, server, binary, root string) error {
	_, err := run(ctx, server, binary, root, func(e *testEnv) {
		e.member.Flags = nil
		check(e.member.Start())
		proxy, direct := e.start("grpc-proxy", e.member.Addr()), e.client(e.member, "")
		cpu := func() float64 { return number(e.get(proxy.URL()+"/proxy/metrics"), "process_cpu_seconds_total") }
		var receivers []func(int64)
		resumed := 0
		for range connections {
			client := e.client(proxy, "")
			for range watchersPerConnection {
				responses := e.watch(client, "prefix/")
				receivers = append(receivers, func(revision int64) {
					// On a busy machine, etcd's proxy cancels streams.
					for expectRevisions(responses, revision, revision) != nil {
						check(e.ctx.Err())
						responses = client.Watch(e.ctx, "prefix/", clientv3.WithPrefix(), clientv3.WithRev(revision))
						resumed++
					}
				})
			}
		}
		setup, before, started := cpu(), e.memberWatchers(), time.Now()
		for range puts {
			revision := must(direct.Put(e.ctx, "prefix/key", strings.Repeat("v", 256))).Header.Revision
			for _, receive := range receivers {
				receive(revision)
			}
		}
		peak := number(string(must(os.ReadFile(fmt.Sprintf("/proc/%d/status", proxy.PID())))), "VmHWM:") / 1024
		fmt.Printf("%s: CPU %.1f s (%.1f s to create the watchers), peak RSS %.0f MiB, %d puts in %.0f s; watchers on the member: %.0f before, %.0f after; %d resumed\n",
			binary, cpu(), setup, peak, puts, time.Since(started).Seconds(), before, e.memberWatchers(), resumed)
	})
	return err
}

// Kubernetes runs a kube-apiserver through the proxy. Its consistent lists from the watch cache need progress requests.
func Kubernetes(ctx context.Context, detcd, apiServer, root string) error {
	_, err := run(ctx, detcd, detcd, root, func(e *testEnv) {
		e.member.Flags = nil
		check(e.member.Start())
		url := e.startAPIServer(apiServer, e.start("grpc-proxy", e.member.Addr()))
		client := http.Client{Transport: &http.Transport{TLSClientConfig: e.tls}}
		create := func(resource, name string) {
			response := must(client.Post(url+resource, "application/json", strings.NewReader(`{"metadata":{"name":"`+name+`"}}`)))
			defer response.Body.Close()
			require(response.StatusCode == http.StatusCreated, "create: %s", must(io.ReadAll(response.Body)))
		}
		create("/api/v1/namespaces", "drill")
		const configMaps = "/api/v1/namespaces/drill/configmaps"
		watch := must(client.Do(must(http.NewRequestWithContext(e.ctx, http.MethodGet, url+configMaps+"?watch=1", nil))))
		defer watch.Body.Close()
		events := bufio.NewScanner(watch.Body)
		for index := range 50 {
			name := fmt.Sprint("object-", index)
			create(configMaps, name)
			require(events.Scan() && strings.Contains(events.Text(), name), "the watch missed %s", name)
			// Advances the revision without an event for config maps.
			create("/api/v1/namespaces/drill/secrets", name)
			require(strings.Contains(e.get(url+configMaps), name), "the list lacks %s", name)
		}
		reads := regexp.MustCompile(`apiserver_watch_cache_consistent_read_total.*configmaps.*`).FindAllString(e.get(url+"/metrics"), -1)
		require(len(reads) == 1 && strings.Contains(reads[0], `fallback="false"`), "lists bypassed the watch cache: %v", reads)
		fmt.Println("kube-apiserver works through the proxy:", reads[0])
	})
	return err
}

func (e *testEnv) startAPIServer(binary string, proxy *process.Member) (url string) {
	authority, server := must(certificates.New(e.dir)), e.process(binary)
	ca, certificate, key := authority.Files()
	e.tls = must(authority.Client("admin"))
	server.Words = func(*process.Member, []string) ([]string, error) {
		host, port, _ := strings.Cut(server.Addr(), ":")
		return []string{
			"--etcd-servers", proxy.URL(), "--bind-address", host, "--advertise-address", host, "--secure-port", port,
			"--tls-cert-file", certificate, "--tls-private-key-file", key, "--client-ca-file", ca,
			"--service-account-key-file", certificate, "--service-account-signing-key-file", key, "--service-account-issuer=drill",
			"--endpoint-reconciler-type=none", "--service-cluster-ip-range=10.0.0.0/24",
		}, nil
	}
	check(server.Launch())
	url = "https://" + server.Addr()
	e.await("kube-apiserver", func() bool {
		require(server.Running(), "kube-apiserver exited: %s", server.Tail())
		return e.get(url+"/readyz") == "200 ok"
	})
	return url
}

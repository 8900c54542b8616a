// Package proxies compares detcd's grpc-proxy and gateway with etcd's, in front of both servers.
package proxies

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net/http"
	"os"
	"strconv"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"detcd.io/conformance/internal/lines"
	"detcd.io/conformance/internal/pair"
	"detcd.io/conformance/internal/process"
)

// testEnv is one member and the proxies in front of it. Its helpers panic with a failure, which run recovers.
type testEnv struct {
	ctx           context.Context
	server, proxy string // binaries
	dir           string
	tls           *tls.Config
	member        *process.Member
	cleanups      []func()
	transcript    []string
}

type failure struct{ error }

func require(ok bool, format string, args ...any) {
	if !ok {
		panic(failure{fmt.Errorf(format, args...)})
	}
}

func check(err error) { require(err == nil, "%v", err) }

func must[T any](value T, err error) T {
	check(err)
	return value
}

var scenarios = []struct {
	name string
	// compared scenarios also run on etcd's proxy. The others check what it lacks.
	compared bool
	fn       func(*testEnv)
}{
	{"services", true, services},
	{"TLS", true, mutualTLS},
	{"guarantees", false, guarantees},
}

// Run returns the number of passed checks, and the differences.
func Run(ctx context.Context, binaries pair.Binaries, root string) (passed int, differences []string) {
	for _, server := range []string{binaries.Detcd, binaries.Etcd} {
		for _, scenario := range scenarios {
			ours, err := run(ctx, server, binaries.Detcd, root, scenario.fn)
			if err == nil && scenario.compared {
				var theirs []string
				if theirs, err = run(ctx, server, binaries.Etcd, root, scenario.fn); err == nil {
					same, difference := lines.Compare(theirs, ours)
					if passed += same; difference != "" {
						err = fmt.Errorf("%s", difference)
					}
				}
			}
			if err != nil {
				differences = append(differences, fmt.Sprintf("%s in front of %s: %v", scenario.name, server, err))
			} else {
				passed++
			}
		}
	}
	return passed, differences
}

func run(ctx context.Context, server, proxy, root string, fn func(*testEnv)) (transcript []string, err error) {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Minute)
	e := &testEnv{ctx: ctx, server: server, proxy: proxy}
	defer func() {
		cancel()
		for _, cleanup := range e.cleanups {
			cleanup()
		}
		switch cause := recover().(type) {
		case nil:
			err = os.RemoveAll(e.dir)
		case failure:
			err = fmt.Errorf("the proxy of %s: %w (logs in %s)", proxy, cause, e.dir)
		default:
			panic(cause)
		}
	}()
	e.dir = must(os.MkdirTemp(root, "proxies-"))
	e.member = e.process(server)
	e.member.Flags = []string{"--bcrypt-cost=4", "--watch-progress-notify-interval=1s"}
	fn(e)
	return e.transcript, nil
}

func (e *testEnv) process(binary string) *process.Member {
	p := process.New("member", binary, must(os.MkdirTemp(e.dir, "")))
	e.cleanups = append(e.cleanups, p.Kill)
	return p
}

// start runs a grpc-proxy or gateway, and waits until it listens.
func (e *testEnv) start(kind, endpoints string, flags ...string) *process.Member {
	p := e.process(e.proxy)
	p.Words = func(*process.Member, []string) ([]string, error) {
		words := []string{kind, "start", "--endpoints", endpoints, "--listen-addr", p.Addr()}
		if kind == "grpc-proxy" {
			words = append(words, "--advertise-client-url", p.Addr())
		}
		return append(words, flags...), nil
	}
	check(p.Launch())
	e.await(kind+" to start", func() bool {
		require(p.Running(), "%s exited: %s", kind, p.Tail())
		return p.Logged("started gRPC proxy")+p.Logged("ready to proxy") > 0
	})
	return p
}

func (e *testEnv) await(what string, done func() bool) {
	for !done() {
		require(e.ctx.Err() == nil, "timed out waiting for %s", what)
		time.Sleep(20 * time.Millisecond)
	}
}

// client connects as a user whose password is its name, or anonymously.
func (e *testEnv) client(p *process.Member, user string) *clientv3.Client {
	client := must(clientv3.New(clientv3.Config{
		Endpoints: []string{p.Addr()}, Username: user, Password: user, TLS: e.tls, Context: e.ctx, Logger: zap.NewNop(),
	}))
	e.cleanups = append(e.cleanups, func() { _ = client.Close() })
	return client
}

// get returns the status and body of an HTTP response, or "failed".
func (e *testEnv) get(url string) string {
	client := http.Client{Transport: &http.Transport{TLSClientConfig: e.tls, DisableKeepAlives: true}}
	response, err := client.Do(must(http.NewRequestWithContext(e.ctx, http.MethodGet, url, nil)))
	if err != nil {
		return "failed"
	}
	defer response.Body.Close()
	return fmt.Sprintf("%d %s", response.StatusCode, must(io.ReadAll(response.Body)))
}

// number returns the value after name at the start of a line.
func number(text, name string) float64 {
	_, rest, found := strings.Cut(text, "\n"+name)
	require(found, "%s is missing", name)
	return must(strconv.ParseFloat(strings.Fields(rest)[0], 64))
}

func (e *testEnv) memberWatchers() float64 {
	return number(e.get(e.member.URL()+"/metrics"), "etcd_debugging_mvcc_watcher_total")
}

// watch returns once the watcher has been created.
func (e *testEnv) watch(client *clientv3.Client, prefix string, options ...clientv3.OpOption) clientv3.WatchChan {
	responses := client.Watch(e.ctx, prefix, append(options, clientv3.WithPrefix(), clientv3.WithCreatedNotify())...)
	first := <-responses
	require(first.Created && first.Err() == nil, "failed to watch %s: %v", prefix, first.Err())
	return responses
}

// expectRevisions reads one event for each revision from first to last.
func expectRevisions(responses clientv3.WatchChan, first, last int64) error {
	for first <= last {
		response, open := <-responses
		if !open || response.Err() != nil {
			return fmt.Errorf("the watch ended before revision %d: %v", first, response.Err())
		}
		for _, event := range response.Events {
			if event.Kv.ModRevision != first {
				return fmt.Errorf("got revision %d instead of %d", event.Kv.ModRevision, first)
			}
			first++
		}
	}
	return nil
}

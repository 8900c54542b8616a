// Package addresses compares what both servers serve at each of their addresses, and to whom: gRPC, HTTP, metrics, pages in browsers.
package addresses

import (
	"bufio"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/encoding/gzip"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"detcd.io/conformance/internal/certificates"
	"detcd.io/conformance/internal/pair"
	"detcd.io/conformance/internal/process"
)

const patience = 30 * time.Second

// setting is one way to start both servers, and what they are asked then.
type setting struct {
	name string
	// flags get the ports for HTTP and for metrics.
	flags   func(http, metrics string) []string
	answers func(server) []string
}

// server is one that runs.
type server struct {
	client, http, metrics string
	path                  string      // of a socket in the file system
	secure                *tls.Config // of its clients; nil without TLS
}

var settings = []setting{
	{"apart", func(http, metrics string) []string {
		return []string{"--listen-client-http-urls=http://" + http, "--listen-metrics-urls=http://" + metrics}
	}, func(s server) []string {
		return slices.Concat(s.paths(s.client), s.paths(s.http), s.paths(s.metrics), s.grpc(s.client), s.grpc(s.http), s.grpc(s.metrics))
	}},
	{"together", func(_, metrics string) []string {
		return []string{"--listen-metrics-urls=http://" + metrics}
	}, func(s server) []string {
		return slices.Concat(s.browsers(s.client), s.browsers(s.metrics), s.grpc(s.client))
	}},
	{"browsers", func(_, metrics string) []string {
		return []string{"--listen-metrics-urls=http://" + metrics, "--cors=http://a.example:80,http://b.example:80", "--host-whitelist=localhost,a.example"}
	}, func(s server) []string {
		return slices.Concat(s.browsers(s.client), s.browsers(s.metrics), s.grpc(s.client))
	}},
	{"socket", func(http, _ string) []string {
		return []string{"--listen-client-urls=unix://socket,http://" + http, "--advertise-client-urls=unix://socket"}
	}, func(s server) []string {
		return slices.Concat(s.paths("unix:"+s.path), s.grpc("unix:"+s.path))
	}},
	{secureSocket, func(_, _ string) []string {
		return []string{"--listen-client-urls=unixs://socket", "--advertise-client-urls=unixs://socket"}
	}, func(s server) []string {
		socket, plain, stranger := "unix:"+s.path, s, s
		plain.secure, stranger.secure = nil, s.secure.Clone()
		stranger.secure.Certificates = nil
		return slices.Concat(s.paths(socket), s.grpc(socket), plain.grpc(socket), stranger.grpc(socket))
	}},
}

// secureSocket is the setting in which servers have a certificate, and ask for one.
const secureSocket = "unixs"

// Run starts both servers in each setting and returns how many answers agreed, and the others.
func Run(ctx context.Context, binaries pair.Binaries, root string) (passed int, differences []string) {
	dir, err := os.MkdirTemp(root, "addresses-")
	if err != nil {
		return 0, []string{err.Error()}
	}
	defer os.RemoveAll(dir)
	for _, setting := range settings {
		if ctx.Err() != nil {
			break
		}
		var theirs, ours []string
		var theirErr, ourErr error
		var both sync.WaitGroup
		both.Go(func() {
			theirs, theirErr = setting.ask("etcd", binaries.Etcd, filepath.Join(dir, setting.name, "etcd"))
		})
		both.Go(func() { ours, ourErr = setting.ask("detcd", binaries.Detcd, filepath.Join(dir, setting.name, "detcd")) })
		both.Wait()
		if err := errors.Join(theirErr, ourErr); err != nil {
			differences = append(differences, fmt.Sprintf("%s: %v", setting.name, err))
			continue
		}
		for i, answer := range theirs {
			if answer == ours[i] {
				passed++
			} else {
				differences = append(differences, fmt.Sprintf("%s\netcd:  %s\ndetcd: %s", setting.name, answer, ours[i]))
			}
		}
	}
	return passed, differences
}

func (s setting) ask(name, binary, dir string) ([]string, error) {
	ports, err := process.Ports(2)
	if err != nil {
		return nil, err
	}
	m := process.New(name, binary, dir)
	m.Flags = s.flags(ports[0], ports[1])
	var secure *tls.Config
	if s.name == secureSocket {
		if m.Authority, err = certificates.New(filepath.Join(dir, "tls")); err != nil {
			return nil, err
		}
		if secure, err = m.Authority.Client(""); err != nil {
			return nil, err
		}
		secure.ServerName = "localhost"
	}
	defer m.Kill()
	if err := m.Launch(); err != nil {
		return nil, err
	}
	server := server{client: m.Addr(), http: ports[0], metrics: ports[1], path: filepath.Join(dir, "socket"), secure: secure}
	deadline := time.Now().Add(patience)
	for m.Logged("ready to serve client requests") == 0 {
		if time.Now().After(deadline) || !m.Running() {
			return nil, fmt.Errorf("%s does not serve\n%s", name, m.Tail())
		}
		time.Sleep(20 * time.Millisecond)
	}
	// Its versions are among the answers, and come a little later.
	for !server.hasVersions() {
		if time.Now().After(deadline) {
			return nil, fmt.Errorf("%s does not tell its versions\n%s", name, m.Tail())
		}
		time.Sleep(20 * time.Millisecond)
	}
	return s.answers(server), nil
}

func (s server) hasVersions() bool {
	return slices.ContainsFunc([]string{"unix:" + s.path, s.http, s.client}, func(address string) bool {
		said := s.ask(address, http.MethodGet, "/version", "localhost", "")
		return strings.Contains(said, `etcdcluster\":\"3.7.`) && strings.Contains(said, `storage\":\"3.7.`)
	})
}

// paths asks for everything that any address has.
func (s server) paths(address string) []string {
	var all []string
	for _, path := range []string{"/version", "/health", "/livez", "/readyz", "/readyz/non_learner", "/metrics", "/debug/vars", "/", "/members", "//health"} {
		for _, method := range []string{http.MethodGet, http.MethodOptions, http.MethodPost} {
			// Only detcd has a status page.
			if address == s.metrics && path == "/" {
				continue
			}
			all = append(all, s.ask(address, method, path, "localhost", ""))
		}
	}
	return all
}

// browsers asks as pages would that come from somewhere, by the name of some host.
func (s server) browsers(address string) []string {
	var all []string
	for _, host := range []string{"localhost", "localhost:2379", "a.example:1", "127.0.0.1:2379", "evil.example", "[::1]:2379"} {
		for _, origin := range []string{"", "http://a.example:80", "http://a.example", "http://evil.example:80"} {
			for _, method := range []string{http.MethodGet, http.MethodOptions} {
				all = append(all, s.ask(address, method, "/health", host, origin))
			}
		}
	}
	return all
}

func dial(address string) (net.Conn, error) {
	if path, ok := strings.CutPrefix(address, "unix:"); ok {
		return net.DialTimeout("unix", path, patience)
	}
	return net.DialTimeout("tcp", address, patience)
}

// ask tells what matters of an answer, which ports have names in.
func (s server) ask(address, method, path, host, origin string) string {
	names := strings.NewReplacer(s.client, "client", s.http, "http", s.metrics, "metrics", "unix:"+s.path, "socket")
	what := fmt.Sprintf("%s %s%s as %q from %q: ", method, names.Replace(address), path, host, origin)
	connection, err := dial(address)
	if err != nil {
		return what + "nobody listens"
	}
	if s.secure != nil {
		connection = tls.Client(connection, s.secure)
	}
	defer connection.Close()
	_ = connection.SetDeadline(time.Now().Add(patience))
	request, err := http.NewRequest(method, "http://"+host+path, nil)
	if err != nil {
		return what + err.Error()
	}
	request.Close = true
	if origin != "" {
		request.Header.Set("Origin", origin)
	}
	if err := request.Write(connection); err != nil {
		return what + "cut off"
	}
	response, err := http.ReadResponse(bufio.NewReader(connection), request)
	if err != nil {
		return what + "cut off"
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err != nil {
		return what + err.Error()
	}
	out := fmt.Sprintf("%s%d", what, response.StatusCode)
	if !strings.Contains(path, "metrics") && !strings.Contains(path, "vars") {
		out += fmt.Sprintf(" %q", body)
	}
	for _, name := range []string{"Access-Control-Allow-Methods", "Access-Control-Allow-Origin", "Access-Control-Allow-Headers", "Content-Type", "X-Content-Type-Options", "Allow"} {
		if values := response.Header.Values(name); len(values) > 0 {
			out += fmt.Sprintf(" %s: %q", name, values)
		}
	}
	return out
}

// grpc says whether an address takes gRPC, in the clear and packed.
func (s server) grpc(address string) []string {
	var all []string
	transport := insecure.NewCredentials()
	if s.secure != nil {
		transport = credentials.NewTLS(s.secure)
	}
	for _, packed := range []bool{false, true} {
		options := []grpc.DialOption{grpc.WithTransportCredentials(transport)}
		if packed {
			options = append(options, grpc.WithDefaultCallOptions(grpc.UseCompressor(gzip.Name)))
		}
		client, err := grpc.NewClient(address, options...)
		if err != nil {
			return append(all, err.Error())
		}
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		value := strings.Repeat("v", 100_000)
		_, err = pb.NewKVClient(client).Put(ctx, &pb.PutRequest{Key: []byte("k"), Value: []byte(value)})
		var read *pb.RangeResponse
		if err == nil {
			read, err = pb.NewKVClient(client).Range(ctx, &pb.RangeRequest{Key: []byte("k")})
		}
		isSame := err == nil && len(read.Kvs) == 1 && string(read.Kvs[0].Value) == value
		all = append(all, fmt.Sprintf("gRPC, packed %v: %v, %v", packed, err == nil, isSame))
		cancel()
		_ = client.Close()
	}
	return all
}

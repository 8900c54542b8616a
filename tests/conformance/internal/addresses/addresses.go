// Package addresses compares what etcd and detcd serve on each listen address, and to which clients: gRPC, HTTP,
// metrics and cross-origin browser requests.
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

const timeout = 30 * time.Second

// setting is a set of flags for both servers, and the requests to send to them.
type setting struct {
	name string
	// flags receives the addresses for HTTP and for metrics.
	flags func(http, metrics string) []string
	probe func(server) []string
}

// server holds the addresses of a running server.
type server struct {
	client, http, metrics string
	path                  string      // path of the Unix socket
	tlsConfig             *tls.Config // client configuration; nil without TLS
}

var settings = []setting{
	{"apart", func(http, metrics string) []string {
		return []string{"--listen-client-http-urls=http://" + http, "--listen-metrics-urls=http://" + metrics}
	}, func(s server) []string {
		return slices.Concat(s.probePaths(s.client), s.probePaths(s.http), s.probePaths(s.metrics), s.probeGRPC(s.client), s.probeGRPC(s.http), s.probeGRPC(s.metrics))
	}},
	{"together", func(_, metrics string) []string {
		return []string{"--listen-metrics-urls=http://" + metrics}
	}, func(s server) []string {
		return slices.Concat(s.probeBrowsers(s.client, differing...), s.probeBrowsers(s.metrics, differing...), s.probeGRPC(s.client))
	}},
	{"browsers", func(_, metrics string) []string {
		return []string{"--listen-metrics-urls=http://" + metrics, "--cors=http://a.example:80,http://b.example:80", "--host-whitelist=localhost,a.example"}
	}, func(s server) []string {
		return slices.Concat(s.probeBrowsers(s.client), s.probeBrowsers(s.metrics, differing...), s.probeGRPC(s.client))
	}},
	{"socket", func(http, _ string) []string {
		return []string{"--listen-client-urls=unix://socket,http://" + http, "--advertise-client-urls=unix://socket"}
	}, func(s server) []string {
		return slices.Concat(s.probePaths("unix:"+s.path), s.probeGRPC("unix:"+s.path))
	}},
	{secureSocket, func(_, _ string) []string {
		return []string{"--listen-client-urls=unixs://socket", "--advertise-client-urls=unixs://socket"}
	}, func(s server) []string {
		socket, plain, noCert := "unix:"+s.path, s, s
		plain.tlsConfig, noCert.tlsConfig = nil, s.tlsConfig.Clone()
		noCert.tlsConfig.Certificates = nil
		return slices.Concat(s.probePaths(socket), s.probeGRPC(socket), plain.probeGRPC(socket), noCert.probeGRPC(socket))
	}},
}

// secureSocket names the setting with TLS and client certificate authentication.
const secureSocket = "unixs"

// Run starts both servers in each setting and returns the number of matching responses, and the differences.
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
		var etcdResults, detcdResults []string
		var etcdErr, detcdErr error
		var wg sync.WaitGroup
		wg.Go(func() {
			etcdResults, etcdErr = setting.run("etcd", binaries.Etcd, filepath.Join(dir, setting.name, "etcd"))
		})
		wg.Go(func() {
			detcdResults, detcdErr = setting.run("detcd", binaries.Detcd, filepath.Join(dir, setting.name, "detcd"))
		})
		wg.Wait()
		if err := errors.Join(etcdErr, detcdErr); err != nil {
			differences = append(differences, fmt.Sprintf("%s: %v", setting.name, err))
			continue
		}
		for i, result := range etcdResults {
			if result == detcdResults[i] {
				passed++
			} else {
				differences = append(differences, fmt.Sprintf("%s\netcd:  %s\ndetcd: %s", setting.name, result, detcdResults[i]))
			}
		}
	}
	return passed, differences
}

func (s setting) run(name, binary, dir string) ([]string, error) {
	ports, err := process.Ports(2)
	if err != nil {
		return nil, err
	}
	m := process.New(name, binary, dir)
	m.Flags = s.flags(ports[0], ports[1])
	var tlsConfig *tls.Config
	if s.name == secureSocket {
		if m.Authority, err = certificates.New(filepath.Join(dir, "tls")); err != nil {
			return nil, err
		}
		if tlsConfig, err = m.Authority.Client(""); err != nil {
			return nil, err
		}
		tlsConfig.ServerName = "localhost"
	}
	defer m.Kill()
	if err := m.Launch(); err != nil {
		return nil, err
	}
	server := server{client: m.Addr(), http: ports[0], metrics: ports[1], path: filepath.Join(dir, "socket"), tlsConfig: tlsConfig}
	deadline := time.Now().Add(timeout)
	for m.Logged("ready to serve client requests") == 0 {
		if time.Now().After(deadline) || !m.Running() {
			return nil, fmt.Errorf("%s did not become ready\n%s", name, m.Tail())
		}
		time.Sleep(20 * time.Millisecond)
	}
	// The cluster and storage versions are compared too, and are set shortly after the server is ready.
	for !server.hasVersions() {
		if time.Now().After(deadline) {
			return nil, fmt.Errorf("%s did not report its cluster and storage versions\n%s", name, m.Tail())
		}
		time.Sleep(20 * time.Millisecond)
	}
	return s.probe(server), nil
}

func (s server) hasVersions() bool {
	return slices.ContainsFunc([]string{"unix:" + s.path, s.http, s.client}, func(address string) bool {
		result := s.request(address, http.MethodGet, "/version", "localhost", "")
		return strings.Contains(result, `etcdcluster\":\"3.7.`) && strings.Contains(result, `storage\":\"3.7.`)
	})
}

// probePaths requests every path that any listener serves.
func (s server) probePaths(address string) []string {
	var all []string
	for _, path := range []string{"/version", "/health", "/livez", "/readyz", "/readyz/non_learner", "/metrics", "/debug/vars", "/", "/members", "//health"} {
		for _, method := range []string{http.MethodGet, http.MethodOptions, http.MethodPost} {
			// Only detcd has a status page.
			if address == s.metrics && path == "/" {
				continue
			}
			all = append(all, s.request(address, method, path, "localhost", ""))
		}
	}
	return all
}

// On a client port with --cors, only detcd rejects the first origin, and matches the second (cors-origin).
var differing = []string{"http://evil.example:80", "http://a.example"}

// probeBrowsers sends browser-like requests with various Host and Origin headers.
func (s server) probeBrowsers(address string, moreOrigins ...string) []string {
	var all []string
	for _, host := range []string{"localhost", "localhost:2379", "a.example:1", "127.0.0.1:2379", "evil.example", "[::1]:2379"} {
		for _, origin := range append([]string{"", "http://a.example:80"}, moreOrigins...) {
			for _, method := range []string{http.MethodGet, http.MethodOptions} {
				all = append(all, s.request(address, method, "/health", host, origin))
			}
		}
	}
	return all
}

func dial(address string) (net.Conn, error) {
	if path, ok := strings.CutPrefix(address, "unix:"); ok {
		return net.DialTimeout("unix", path, timeout)
	}
	return net.DialTimeout("tcp", address, timeout)
}

// request sends an HTTP request and summarizes the response. Addresses are replaced by names, since ports differ.
func (s server) request(address, method, path, host, origin string) string {
	names := strings.NewReplacer(s.client, "client", s.http, "http", s.metrics, "metrics", "unix:"+s.path, "socket")
	label := fmt.Sprintf("%s %s%s, Host %q, Origin %q: ", method, names.Replace(address), path, host, origin)
	connection, err := dial(address)
	if err != nil {
		return label + "dial failed"
	}
	if s.tlsConfig != nil {
		connection = tls.Client(connection, s.tlsConfig)
	}
	defer connection.Close()
	_ = connection.SetDeadline(time.Now().Add(timeout))
	request, err := http.NewRequest(method, "http://"+host+path, nil)
	if err != nil {
		return label + err.Error()
	}
	request.Close = true
	if origin != "" {
		request.Header.Set("Origin", origin)
	}
	if err := request.Write(connection); err != nil {
		return label + "no response"
	}
	response, err := http.ReadResponse(bufio.NewReader(connection), request)
	if err != nil {
		return label + "no response"
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err != nil {
		return label + err.Error()
	}
	out := fmt.Sprintf("%s%d", label, response.StatusCode)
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

// probeGRPC reports whether an address serves gRPC, with and without compression.
func (s server) probeGRPC(address string) []string {
	var all []string
	transport := insecure.NewCredentials()
	if s.tlsConfig != nil {
		transport = credentials.NewTLS(s.tlsConfig)
	}
	for _, compressed := range []bool{false, true} {
		options := []grpc.DialOption{grpc.WithTransportCredentials(transport)}
		if compressed {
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
		all = append(all, fmt.Sprintf("gRPC, compressed %v: %v, %v", compressed, err == nil, isSame))
		cancel()
		_ = client.Close()
	}
	return all
}

package tools

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"detcd.io/conformance/internal/certificates"
	"detcd.io/conformance/internal/pair"
	"detcd.io/conformance/internal/process"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// harness holds the state and results of one scenario.
type harness struct {
	Config
	ctx          context.Context
	name, dir    string
	theirs, ours *side
	cleanups     []func()

	lines       []string
	passed      int
	differences []string
}

// side is either etcd's or detcd's tools, with a working directory.
type side struct {
	dir       string
	variables map[string]string
	server    *process.Member // at $ENDPOINT
	client    *clientv3.Client
}

// abort is the panic value that ends a scenario that cannot continue.
type abort struct{ error }

func check(err error) {
	if err != nil {
		panic(abort{err})
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func (s *harness) run(ctx context.Context, scenario func(*harness), dead string) {
	ctx, cancel := context.WithTimeout(ctx, 3*commandTimeout)
	defer func() {
		cancel()
		for _, cleanup := range slices.Backward(s.cleanups) {
			cleanup()
		}
		switch cause := recover().(type) {
		case nil:
		case abort:
			s.record(false, "aborted: %v", cause)
		default:
			panic(cause)
		}
	}()
	s.ctx = ctx
	binDir := filepath.Dir(s.Detcd)
	s.theirs = newSide(filepath.Join(s.dir, "theirs"), s.Etcdctl, s.Etcdutl)
	s.ours = newSide(filepath.Join(s.dir, "ours"), filepath.Join(binDir, "detcdctl"), filepath.Join(binDir, "detcdutl"))
	s.set("DEAD", dead)
	s.set("ENDPOINT", dead) // never the default endpoint, where an unrelated etcd may be running
	s.set("GOLDEN", must(filepath.Abs(s.Golden)))
	s.set("ETCDUTL", must(filepath.Abs(s.Etcdutl)))
	scenario(s)
}

func newSide(dir, ctl, utl string) *side {
	bin := filepath.Join(dir, "bin")
	check(os.MkdirAll(bin, 0o700))
	for name, tool := range map[string]string{"ctl": ctl, "utl": utl} {
		must(os.Stat(tool))
		check(os.Symlink(must(filepath.Abs(tool)), filepath.Join(bin, name)))
	}
	return &side{dir: dir, variables: map[string]string{"PATH": bin + ":" + os.Getenv("PATH"), "TMPDIR": dir}}
}

func (s *harness) sides() []*side { return []*side{s.theirs, s.ours} }

// set sets an environment variable for the cases that follow.
func (s *harness) set(name, value string) {
	s.theirs.variables[name], s.ours.variables[name] = value, value
}

// startServers starts a new server for each side. Both have the same IDs, so equal requests get equal responses.
func (s *harness) startServers(binary string, authority *certificates.Authority, flags ...string) {
	for _, side := range s.sides() {
		server := process.New(s.name, binary, must(os.MkdirTemp(side.dir, "server-")))
		server.Authority, server.Flags = authority, flags
		s.serve(side, server)
	}
}

func (s *harness) serve(side *side, server *process.Member) {
	server.Flags = slices.Concat(pair.UserFlags(), []string{"--unsafe-no-fsync"}, server.Flags)
	check(server.Start())
	s.cleanups = append(s.cleanups, server.Kill)
	config := clientv3.Config{Endpoints: []string{server.URL()}, Logger: zap.NewNop()}
	if server.Authority != nil {
		config.TLS = must(server.Authority.Client("root"))
	}
	client := must(clientv3.New(config))
	s.cleanups = append(s.cleanups, func() { _ = client.Close() })
	side.server, side.client, side.variables["ENDPOINT"] = server, client, server.Addr()
}

// shareServer points both sides at one server from now on.
func (s *harness) shareServer() {
	s.theirs.server, s.theirs.client = s.ours.server, s.ours.client
	s.set("ENDPOINT", s.ours.server.Addr())
}

// put writes keys and values on both sides, without the tools.
func (s *harness) put(pairs ...string) {
	for _, side := range s.sides() {
		for pair := range slices.Chunk(pairs, 2) {
			must(side.client.Put(s.ctx, pair[0], pair[1]))
		}
	}
}

func (s *harness) record(passes bool, format string, values ...any) {
	if passes {
		s.passed++
	} else {
		s.differences = append(s.differences, s.name+": "+fmt.Sprintf(format, values...))
	}
}

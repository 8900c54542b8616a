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

// stage is where one story is told, and what came of it.
type stage struct {
	Config
	ctx          context.Context
	name, dir    string
	theirs, ours *side
	cleanups     []func()

	lines       []string
	passed      int
	differences []string
}

// side is one maker's tools, with a directory to work in.
type side struct {
	dir       string
	variables map[string]string
	server    *process.Member // at $ENDPOINT
	client    *clientv3.Client
}

// setback ends a story that cannot go on.
type setback struct{ error }

func check(err error) {
	if err != nil {
		panic(setback{err})
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func (s *stage) tell(ctx context.Context, story func(*stage), dead string) {
	ctx, cancel := context.WithTimeout(ctx, 3*patience)
	defer func() {
		cancel()
		for _, cleanup := range slices.Backward(s.cleanups) {
			cleanup()
		}
		switch cause := recover().(type) {
		case nil:
		case setback:
			s.verdict(false, "cannot go on: %v", cause)
		default:
			panic(cause)
		}
	}()
	s.ctx = ctx
	beside := filepath.Dir(s.Detcd)
	s.theirs = newSide(filepath.Join(s.dir, "theirs"), s.Etcdctl, s.Etcdutl)
	s.ours = newSide(filepath.Join(s.dir, "ours"), filepath.Join(beside, "detcdctl"), filepath.Join(beside, "detcdutl"))
	s.set("DEAD", dead)
	s.set("ENDPOINT", dead) // never the default, where somebody's own etcd may be
	s.set("GOLDEN", must(filepath.Abs(s.Golden)))
	s.set("ETCDUTL", must(filepath.Abs(s.Etcdutl)))
	story(s)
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

func (s *stage) sides() []*side { return []*side{s.theirs, s.ours} }

// set gives a variable to the cases that follow.
func (s *stage) set(name, value string) {
	s.theirs.variables[name], s.ours.variables[name] = value, value
}

// twins gives each side a new server. Both have the same ids, so they answer the same while the tools ask the same.
func (s *stage) twins(binary string, authority *certificates.Authority, flags ...string) {
	for _, side := range s.sides() {
		server := process.New(s.name, binary, must(os.MkdirTemp(side.dir, "server-")))
		server.Authority, server.Flags = authority, flags
		s.serve(side, server)
	}
}

func (s *stage) serve(side *side, server *process.Member) {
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

// share lets both sides ask one server from now on.
func (s *stage) share() {
	s.theirs.server, s.theirs.client = s.ours.server, s.ours.client
	s.set("ENDPOINT", s.ours.server.Addr())
}

// put writes keys and values on both sides, without the tools.
func (s *stage) put(pairs ...string) {
	for _, side := range s.sides() {
		for pair := range slices.Chunk(pairs, 2) {
			must(side.client.Put(s.ctx, pair[0], pair[1]))
		}
	}
}

func (s *stage) verdict(isGood bool, format string, values ...any) {
	if isGood {
		s.passed++
	} else {
		s.differences = append(s.differences, s.name+": "+fmt.Sprintf(format, values...))
	}
}

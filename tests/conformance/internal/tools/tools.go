// Package tools compares detcdctl and detcdutl with etcdctl and etcdutl.
//
// A case is a line for bash, in which `ctl` and `utl` are etcd's tools on one side and ours on the other.
// Both sides must print the same bytes, end with the same code, and name the same error.
package tools

import (
	"context"
	"fmt"
	"net"
	"path/filepath"
	"sync"

	"detcd.io/conformance/internal/pair"
)

// Config says where the programs and files are. Our tools lie beside detcd.
type Config struct {
	pair.Binaries
	Etcdctl, Etcdutl string
	Golden           string // data directories that etcd wrote
	Root             string
	Only             string // one story; empty is all
}

type story struct {
	name string
	tell func(*stage)
}

// Stories share nothing. Those that mostly wait come first.
var stories = []story{
	{"perf", perf}, {"cluster", cluster}, {"settings", settings}, {"members", members}, {"users", users}, {"keys", keys},
	{"files", files}, {"restores", restores}, {"datascale", datascale}, {"real-etcd", realEtcd}, {"tls", secure},
	{"maintenance", maintenance}, {"promotions", promotions}, {"downgrades", downgrades}, {"leases", leases},
	{"watches", watches}, {"locks", locks}, {"mirrors", mirrors}, {"transactions", transactions}, {"usage", usage},
}

// atOnce are enough stories to be done within the minute of perf, and leave room for other comparisons.
const atOnce = 6

// Run returns how many cases agreed, and what did not.
func Run(ctx context.Context, config Config) (passed int, differences []string) {
	dead, err := deadEndpoint()
	if err != nil {
		return 0, []string{err.Error()}
	}
	defer dead.Close()
	var (
		stages  []*stage
		telling sync.WaitGroup
		lines   []string
	)
	turns := make(chan struct{}, atOnce)
	for _, story := range stories {
		if config.Only == "" || config.Only == story.name {
			s := &stage{Config: config, name: story.name, dir: filepath.Join(config.Root, "tools", story.name)}
			stages = append(stages, s)
			turns <- struct{}{}
			telling.Go(func() {
				s.tell(ctx, story.tell, dead.Addr().String())
				<-turns
			})
		}
	}
	if len(stages) == 0 {
		return 0, []string{fmt.Sprintf("there is no story %q", config.Only)}
	}
	telling.Wait()
	for _, s := range stages {
		passed, differences, lines = passed+s.passed, append(differences, s.differences...), append(lines, s.lines...)
	}
	if config.Only == "" {
		differences = append(differences, uncovered(ctx, config.Etcdctl, []string{"ctl"}, lines)...)
		differences = append(differences, uncovered(ctx, config.Etcdutl, []string{"utl"}, lines)...)
	}
	return passed, differences
}

// deadEndpoint hangs up on everyone. A port that is merely free could become somebody's.
func deadEndpoint() (net.Listener, error) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, err
	}
	go func() {
		for {
			connection, err := listener.Accept()
			if err != nil {
				return
			}
			connection.Close()
		}
	}()
	return listener, nil
}

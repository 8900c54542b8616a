// Package tools compares detcdctl and detcdutl with etcdctl and etcdutl.
//
// A case is a bash line in which `ctl` and `utl` are etcd's tools on one side and ours on the other. Both sides must
// print the same bytes, exit with the same code, and report the same error.
package tools

import (
	"context"
	"fmt"
	"net"
	"path/filepath"
	"sync"

	"detcd.io/conformance/internal/pair"
)

// Config locates the binaries and files. detcdctl and detcdutl are in the same directory as detcd.
type Config struct {
	pair.Binaries
	Etcdctl, Etcdutl string
	Golden           string // data directories that etcd wrote
	Root             string
	Only             string // run only this scenario; empty means all
}

type scenario struct {
	name string
	run  func(*harness)
}

// Scenarios share no state. Those that mostly wait come first.
var scenarios = []scenario{
	{"perf", perf}, {"cluster", cluster}, {"settings", settings}, {"members", members}, {"users", users}, {"keys", keys},
	{"files", files}, {"restores", restores}, {"datascale", datascale}, {"real-etcd", realEtcd}, {"tls", secure},
	{"maintenance", maintenance}, {"promotions", promotions}, {"downgrades", downgrades}, {"leases", leases},
	{"watches", watches}, {"locks", locks}, {"mirrors", mirrors}, {"transactions", transactions}, {"usage", usage},
}

// parallelism is enough to finish within the minute that perf takes, and leaves CPU for other comparisons.
const parallelism = 6

// Run returns the number of passed cases and the differences.
func Run(ctx context.Context, config Config) (passed int, differences []string) {
	dead, err := deadEndpoint()
	if err != nil {
		return 0, []string{err.Error()}
	}
	defer dead.Close()
	var (
		harnesses []*harness
		wg        sync.WaitGroup
		lines     []string
	)
	slots := make(chan struct{}, parallelism)
	for _, scenario := range scenarios {
		if config.Only == "" || config.Only == scenario.name {
			s := &harness{Config: config, name: scenario.name, dir: filepath.Join(config.Root, "tools", scenario.name)}
			harnesses = append(harnesses, s)
			slots <- struct{}{}
			wg.Go(func() {
				s.run(ctx, scenario.run, dead.Addr().String())
				<-slots
			})
		}
	}
	if len(harnesses) == 0 {
		return 0, []string{fmt.Sprintf("unknown scenario %q", config.Only)}
	}
	wg.Wait()
	for _, s := range harnesses {
		passed, differences, lines = passed+s.passed, append(differences, s.differences...), append(lines, s.lines...)
	}
	if config.Only == "" {
		differences = append(differences, uncovered(ctx, config.Etcdctl, []string{"ctl"}, lines)...)
		differences = append(differences, uncovered(ctx, config.Etcdutl, []string{"utl"}, lines)...)
	}
	return passed, differences
}

// deadEndpoint closes every connection. A port that is merely free could be taken by another process.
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

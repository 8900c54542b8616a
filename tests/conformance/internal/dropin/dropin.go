// Package dropin checks that detcd works with the clients, command lines and runbooks of existing etcd users.
package dropin

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"detcd.io/conformance/internal/pair"
	"detcd.io/conformance/internal/process"
)

// testEnv is the environment of one scenario.
type testEnv struct {
	pair.Binaries
	member *process.Member // not started
	dir    string
}

type scenario struct {
	name string
	// alsoOnEtcd runs the scenario on etcd too, to prove that it requires nothing that etcd does not do.
	alsoOnEtcd bool
	fn         func(context.Context, testEnv) error
}

var scenarios = []scenario{
	{"authorities", true, authorities},
	{"gateway chunks", true, gatewayChunks},
	{"generous start line", true, permissiveFlags},
	{"shared port", true, sharedPort},
	{"log texts", true, logTexts},
	{"first start", false, firstStart},
	{"tools", false, tools},
	{"tools through a proxy", false, throughProxy},
	{"rollback", false, rollback},
	{"rollback without an export", false, rollbackWithoutExport},
	{"rollback after a downgrade", false, rollbackAfterDowngrade},
	{"maintenance", false, maintenance},
}

// Run returns the number of scenarios that passed, and the failures.
func Run(ctx context.Context, binaries pair.Binaries, root string) (passed int, differences []string) {
	for _, sc := range scenarios {
		servers := [][2]string{{"detcd", binaries.Detcd}}
		if sc.alsoOnEtcd {
			servers = append(servers, [2]string{"etcd", binaries.Etcd})
		}
		for _, server := range servers {
			if err := sc.run(ctx, binaries, server[0], server[1], root); err != nil {
				differences = append(differences, fmt.Sprintf("%s on %s: %v", sc.name, server[0], err))
			} else {
				passed++
			}
		}
	}
	return passed, differences
}

func (s scenario) run(ctx context.Context, binaries pair.Binaries, name, binary, root string) error {
	dir, err := os.MkdirTemp(root, "dropin-")
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, 4*time.Minute)
	defer cancel()
	member := process.New(name, binary, dir)
	err = s.fn(ctx, testEnv{binaries, member, dir})
	member.Kill()
	if err != nil {
		return err
	}
	return os.RemoveAll(dir)
}

// withClient calls use with a client for the given endpoints.
func withClient(use func(*clientv3.Client) error, endpoints ...string) error {
	client, err := clientv3.New(clientv3.Config{Endpoints: endpoints, Logger: zap.NewNop(), MaxCallSendMsgSize: 1 << 30})
	if err != nil {
		return err
	}
	defer client.Close()
	return use(client)
}

// tool returns a command that runs detcdctl or detcdutl under the name of etcd's tool. suffix is "ctl" or "utl".
func (s testEnv) tool(ctx context.Context, suffix string, args ...string) *exec.Cmd {
	link := filepath.Join(s.dir, "etcd"+suffix)
	_ = os.Symlink(s.Detcd+suffix, link) // it may exist; otherwise the command fails
	command := exec.CommandContext(ctx, link, args...)
	command.Env = process.CleanEnv()
	return command
}

// steps runs the functions in order and stops at the first error.
func steps(all ...func() error) error {
	for number, step := range all {
		if err := step(); err != nil {
			return fmt.Errorf("step %d: %w", number+1, err)
		}
	}
	return nil
}

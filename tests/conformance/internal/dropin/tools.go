package dropin

import (
	"bufio"
	"context"
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"

	"go.etcd.io/etcd/api/v3/version"
	clientv3 "go.etcd.io/etcd/client/v3"

	"detcd.io/conformance/internal/process"
)

// expectOutput returns a step that runs a tool, which must succeed and print text.
func (s testEnv) expectOutput(ctx context.Context, text, suffix string, args ...string) func() error {
	return func() error {
		command := s.tool(ctx, suffix, args...)
		if output, err := command.CombinedOutput(); err != nil || !strings.Contains(string(output), text) {
			return fmt.Errorf("%s did not print %q: %v\n%s", command, text, err, output)
		}
		return nil
	}
}

// tools follows the backup and restore procedure in the Kubernetes documentation.
func tools(ctx context.Context, s testEnv) error {
	if err := s.member.Start(); err != nil {
		return err
	}
	backup, endpoints := filepath.Join(s.dir, "backup.db"), "--endpoints="+s.member.URL()
	return steps(
		s.expectOutput(ctx, "etcdctl version: "+version.Version+"\nAPI version: 3.7\n", "ctl", "version"),
		s.expectOutput(ctx, "etcdutl version: "+version.Version+"\nAPI version: 3.7\n", "utl", "version"),
		s.expectOutput(ctx, "OK", "ctl", endpoints, "put", "key", "value"),
		s.expectOutput(ctx, "value", "ctl", "--limit", "1", endpoints, "--prefix=true", "get", "k"),
		s.expectOutput(ctx, "Snapshot saved", "ctl", endpoints, "snapshot", "save", backup),
		s.expectOutput(ctx, "added member", "utl", "--data-dir", filepath.Join(s.dir, "restored"), "snapshot", "restore", backup),
	)
}

// throughProxy uses streams through etcd's grpc-proxy.
func throughProxy(ctx context.Context, s testEnv) error {
	if err := s.member.Start(); err != nil {
		return err
	}
	addresses, err := process.Ports(1)
	if err != nil {
		return err
	}
	proxy := exec.CommandContext(ctx, s.Etcd, "grpc-proxy", "start", "--endpoints", s.member.Addr(), "--listen-addr", addresses[0],
		"--data-dir", filepath.Join(s.dir, "proxy"))
	watch := s.tool(ctx, "ctl", "--endpoints", addresses[0], "watch", "k", "--rev=1")
	events, err := watch.StdoutPipe()
	if err != nil {
		return err
	}
	for _, command := range []*exec.Cmd{proxy, watch} {
		if err := command.Start(); err != nil {
			return err
		}
		defer func() { _, _ = command.Process.Kill(), command.Wait() }()
	}
	return withClient(func(client *clientv3.Client) error {
		lines := bufio.NewScanner(events)
		for _, value := range []string{"first", "second"} {
			if _, err := client.Put(ctx, "k", value); err != nil {
				return err
			}
			for _, expected := range []string{"PUT", "k", value} {
				if !lines.Scan() || lines.Text() != expected {
					return fmt.Errorf("watch printed %q instead of %q", lines.Text(), expected)
				}
			}
		}
		lease, err := client.Grant(ctx, 60)
		if err != nil {
			return err
		}
		return s.expectOutput(ctx, "keepalived", "ctl", "--endpoints", addresses[0], "lease", "keep-alive", "--once", fmt.Sprintf("%x", lease.ID))()
	}, s.member.URL())
}

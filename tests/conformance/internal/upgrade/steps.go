package upgrade

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"detcd.io/conformance/internal/ensemble"
	"detcd.io/conformance/internal/process"
)

// step is one operator action or wait.
type step struct {
	name string
	do   func(context.Context, *scenarioRun) error
}

// replace stops a member, restarts it with another program and transfers leadership to it.
func replace(index int, to Program) step {
	return step{fmt.Sprintf("m%d to %s", index, to), func(ctx context.Context, p *scenarioRun) error {
		member := p.Members[index]
		// Alternate between stopping a follower and the leader.
		p.replacements++
		if err := p.Lead(ctx, p.Members[(index+p.replacements%2)%len(p.Members)]); err != nil {
			return err
		}
		if _, err := member.Stop(); err != nil {
			return err
		}
		if err := p.load.advance(p.missedWrites()); err != nil {
			return err
		}
		kind, dir := ensemble.Detcd, member.DataDir()
		if to != Detcd {
			kind, dir = ensemble.Etcd, filepath.Join(p.dir, fmt.Sprint("export-", p.replacements))
			if err := p.tool(ctx, "detcdutl", "export", "--data-dir", member.DataDir(), "--output-dir", dir); err != nil {
				return err
			}
		}
		member.Kind = kind
		member.Become(fmt.Sprintf("m%d (%s)", index, to), p.programs[to], dir)
		if err := member.Restart(); err != nil {
			return err
		}
		if p.scenario.bySnapshot && p.snapshotMetricErr == nil {
			p.snapshotMetricErr = gotSnapshot(ctx, member)
		}
		return p.Lead(ctx, member)
	}}
}

// missedWrites is the number of writes that a member misses while it is down.
func (p *scenarioRun) missedWrites() int {
	if p.scenario.bySnapshot {
		return 100 // more than any of the programs retains in its Raft log
	}
	return 10
}

func gotSnapshot(ctx context.Context, member *ensemble.Member) error {
	return ensemble.Until(ctx, member.Name, func(context.Context) error {
		_, metrics, err := member.Get("/metrics")
		if err == nil && !strings.Contains(metrics, "\netcd_network_snapshot_receive_success{") {
			err = errors.New("its metrics show no received snapshot")
		}
		return err
	})
}

// downgrade runs `detcdctl downgrade` against the first member.
func downgrade(args ...string) step {
	args = append([]string{"downgrade"}, args...)
	return step{strings.Join(args, " "), func(ctx context.Context, p *scenarioRun) error {
		flags := []string{"--endpoints", p.Members[0].URL(), "--dial-timeout=30s", "--command-timeout=30s"}
		if p.scenario.isSecured {
			authority, certificate, key := p.authority.Files()
			flags = append(flags, "--cacert", authority, "--cert", certificate, "--key", key, "--user", p.Login.User+":"+p.Login.Password)
		}
		return p.tool(ctx, "detcdctl", append(flags, args...)...)
	}}
}

// awaitVersion waits until every member reports this cluster and storage version.
func awaitVersion(version string) step {
	return await("cluster version "+version, func(_ context.Context, member *ensemble.Member) error {
		_, body, err := member.Get("/version")
		if err != nil {
			return err
		}
		var versions struct{ EtcdCluster, Storage string }
		if json.Unmarshal([]byte(body), &versions) != nil || versions.EtcdCluster != version+".0" || versions.Storage != version+".0" {
			return fmt.Errorf("/version returned %s", body)
		}
		return nil
	})
}

var downgradeFinished = await("downgrade finished", func(ctx context.Context, member *ensemble.Member) error {
	status, err := member.Status(ctx)
	if err == nil && status.DowngradeInfo.GetEnabled() {
		err = fmt.Errorf("downgrade still enabled: %v", status.DowngradeInfo)
	}
	return err
})

// await returns a step that waits until a condition holds for every member.
func await(name string, holds func(context.Context, *ensemble.Member) error) step {
	return step{name, func(ctx context.Context, p *scenarioRun) error {
		for _, member := range p.Members {
			if err := ensemble.Until(ctx, member.Name, func(ctx context.Context) error { return holds(ctx, member) }); err != nil {
				return err
			}
		}
		return nil
	}}
}

func (p *scenarioRun) tool(ctx context.Context, name string, args ...string) error {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Minute)
	defer cancel()
	command := exec.CommandContext(ctx, filepath.Join(filepath.Dir(p.programs[Detcd]), name), args...)
	command.Env = process.CleanEnv()
	if out, err := command.CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w\n%s", command, err, out)
	}
	return nil
}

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

// step is one thing that an operator does, or waits for.
type step struct {
	name string
	do   func(context.Context, *play) error
}

// exchange stops a member and starts another program in its place, which then has to lead.
func exchange(place int, to Program) step {
	return step{fmt.Sprintf("m%d to %s", place, to), func(ctx context.Context, p *play) error {
		member := p.Members[place]
		// By turns a follower goes, and a leader.
		p.exchanges++
		if err := p.Lead(ctx, p.Members[(place+p.exchanges%2)%len(p.Members)]); err != nil {
			return err
		}
		if _, err := member.Stop(); err != nil {
			return err
		}
		if err := p.load.advance(p.missed()); err != nil {
			return err
		}
		kind, dir := ensemble.Detcd, member.DataDir()
		if to != Detcd {
			kind, dir = ensemble.Etcd, filepath.Join(p.dir, fmt.Sprint("export-", p.exchanges))
			if err := p.tool(ctx, "detcdutl", "export", "--data-dir", member.DataDir(), "--output-dir", dir); err != nil {
				return err
			}
		}
		member.Kind = kind
		member.Become(fmt.Sprintf("m%d (%s)", place, to), p.programs[to], dir)
		if err := member.Restart(); err != nil {
			return err
		}
		if p.story.bySnapshot && p.uncounted == nil {
			p.uncounted = gotSnapshot(ctx, member)
		}
		return p.Lead(ctx, member)
	}}
}

// missed is how many rounds of the load a member stays away.
func (p *play) missed() int {
	if p.story.bySnapshot {
		return 100 // more than any of the programs keeps in its log
	}
	return 10
}

func gotSnapshot(ctx context.Context, member *ensemble.Member) error {
	return ensemble.Until(ctx, member.Name, func(context.Context) error {
		_, metrics, err := member.Get("/metrics")
		if err == nil && !strings.Contains(metrics, "\netcd_network_snapshot_receive_success{") {
			err = errors.New("its metrics count no snapshot that it received")
		}
		return err
	})
}

// downgrade gives that command of detcdctl to the first member.
func downgrade(words ...string) step {
	words = append([]string{"downgrade"}, words...)
	return step{strings.Join(words, " "), func(ctx context.Context, p *play) error {
		flags := []string{"--endpoints", p.Members[0].URL(), "--dial-timeout=30s", "--command-timeout=30s"}
		if p.story.isSecured {
			authority, certificate, key := p.authority.Files()
			flags = append(flags, "--cacert", authority, "--cert", certificate, "--key", key, "--user", p.Login.User+":"+p.Login.Password)
		}
		return p.tool(ctx, "detcdctl", append(flags, words...)...)
	}}
}

// speaks waits until the cluster and every store have this version.
func speaks(version string) step {
	return await("the cluster speaks "+version, func(_ context.Context, member *ensemble.Member) error {
		_, body, err := member.Get("/version")
		if err != nil {
			return err
		}
		var told struct{ EtcdCluster, Storage string }
		if json.Unmarshal([]byte(body), &told) != nil || told.EtcdCluster != version+".0" || told.Storage != version+".0" {
			return fmt.Errorf("it says %s", body)
		}
		return nil
	})
}

var downgradeIsOver = await("the downgrade is over", func(ctx context.Context, member *ensemble.Member) error {
	status, err := member.Status(ctx)
	if err == nil && status.DowngradeInfo.GetEnabled() {
		err = fmt.Errorf("it says %v", status.DowngradeInfo)
	}
	return err
})

// await is a step that waits until something holds of every member.
func await(name string, holds func(context.Context, *ensemble.Member) error) step {
	return step{name, func(ctx context.Context, p *play) error {
		for _, member := range p.Members {
			if err := ensemble.Until(ctx, member.Name, func(ctx context.Context) error { return holds(ctx, member) }); err != nil {
				return err
			}
		}
		return nil
	}}
}

func (p *play) tool(ctx context.Context, name string, words ...string) error {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Minute)
	defer cancel()
	command := exec.CommandContext(ctx, filepath.Join(filepath.Dir(p.programs[Detcd]), name), words...)
	command.Env = process.CleanEnv()
	if out, err := command.CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w\n%s", command, err, out)
	}
	return nil
}

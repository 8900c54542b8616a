// Package upgrade tests docs/upgrade.md: a rolling upgrade of three members under client load.
//
// After each step, no request has failed permanently, every member has every acknowledged write, and all members have
// the same hash.
package upgrade

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"

	"detcd.io/conformance/internal/certificates"
	"detcd.io/conformance/internal/ensemble"
	"detcd.io/conformance/internal/pair"
)

// Program identifies the server that a member runs.
type Program string

// The programs, as named in the output.
const (
	Etcd36   Program = "etcd 3.6"
	Etcd37   Program = "etcd 3.7"
	Previous Program = "the previous detcd"
	Detcd    Program = "detcd"
)

// Programs maps programs to their paths. detcdctl and detcdutl are in the same directory as Detcd.
type Programs map[Program]string

// scenarioRun is the state of a running scenario.
type scenarioRun struct {
	*ensemble.Cluster
	scenario     scenario
	programs     Programs
	authority    *certificates.Authority
	dir          string
	load         *load
	replacements int
	// snapshotMetricErr fails the scenario only at its end, because the data checks matter more.
	snapshotMetricErr error
}

// Run runs all scenarios, or only the named one. A failed scenario does not stop the others.
func Run(ctx context.Context, programs Programs, dir, only string) error {
	var names []string
	var results []error
	for _, scenario := range scenarios {
		names = append(names, scenario.name)
		if only != "" && only != scenario.name {
			continue
		}
		if programs[scenario.from] == "" {
			if only != "" {
				return fmt.Errorf("%s needs -previous", only)
			}
			fmt.Printf("%s: skipped, because -previous is not set\n", scenario.name)
			continue
		}
		fmt.Println(scenario.name)
		p := &scenarioRun{scenario: scenario, programs: programs, dir: filepath.Join(dir, scenario.name)}
		err := p.run(ctx)
		if ctx.Err() != nil {
			return ctx.Err()
		}
		if err != nil {
			fmt.Println("  FAILED")
			err = fmt.Errorf("%s: %w", scenario.name, err)
		}
		results = append(results, err)
	}
	if len(results) == 0 {
		return fmt.Errorf("unknown scenario %q; available: %v", only, names)
	}
	return errors.Join(results...)
}

func (p *scenarioRun) run(ctx context.Context) (err error) {
	if err := p.bootstrap(); err != nil {
		return err
	}
	defer p.End()
	if p.scenario.isSecured {
		if err := p.enableAuth(ctx); err != nil {
			return err
		}
	}
	if p.load, err = startLoad(ctx, p.KeepAddresses(), p.authority); err != nil {
		return err
	}
	defer p.load.stop()
	for _, step := range p.scenario.steps {
		if err := step.do(ctx, p); err != nil {
			return fmt.Errorf("%s: %w", step.name, err)
		}
		summary, err := p.check(ctx)
		if err != nil {
			return fmt.Errorf("after %q: %w", step.name, err)
		}
		fmt.Printf("  %-28s %s\n", step.name, summary)
	}
	if err := p.load.stop(); err != nil {
		return err
	}
	fmt.Printf("  %d requests, %d retries, none failed\n", p.load.requests.Load(), p.load.retries.Load())
	return p.snapshotMetricErr
}

func (p *scenarioRun) bootstrap() (err error) {
	if p.scenario.isSecured {
		if p.authority, err = certificates.New(filepath.Join(p.dir, "tls")); err != nil {
			return err
		}
	}
	var flags []string
	if p.scenario.bySnapshot {
		flags = []string{"--snapshot-count=20", "--snapshot-catchup-entries=20"}
	}
	kinds := "eee"
	if p.scenario.from == Previous {
		kinds = "ddd"
	}
	first := p.programs[p.scenario.from]
	p.Cluster, err = ensemble.FoundWith(pair.Binaries{Etcd: first, Detcd: first}, p.authority, kinds, p.dir, append(flags, "--bcrypt-cost=4")...)
	return err
}

// enableAuth enables authentication with root as the only user. The checks use a password, the load a certificate.
func (p *scenarioRun) enableAuth(ctx context.Context) error {
	p.Login = ensemble.Login{User: "root", Password: "drill"}
	client := p.Members[0].Client
	if _, err := client.UserAdd(ctx, p.Login.User, p.Login.Password); err != nil {
		return err
	}
	if _, err := client.UserGrantRole(ctx, p.Login.User, "root"); err != nil {
		return err
	}
	if _, err := client.AuthEnable(ctx); err != nil {
		return err
	}
	for _, member := range p.Members {
		if err := member.Connect(); err != nil {
			return err
		}
	}
	return nil
}

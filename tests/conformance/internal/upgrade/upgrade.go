// Package upgrade plays docs/upgrade.md: three members change their program one by one, while clients work.
//
// After each step no request has failed for good, every member holds every write that was
// acknowledged, and all have the same hash.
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

// Program is what a member runs.
type Program string

// The programs, as the output names them.
const (
	Etcd36   Program = "etcd 3.6"
	Etcd37   Program = "etcd 3.7"
	Previous Program = "the previous detcd"
	Detcd    Program = "detcd"
)

// Programs has their paths. The tools lie beside Detcd.
type Programs map[Program]string

// play is one story under way.
type play struct {
	*ensemble.Cluster
	story     story
	programs  Programs
	authority *certificates.Authority
	dir       string
	load      *load
	exchanges int
	// uncounted fails the story only at its end: what becomes of the data matters more.
	uncounted error
}

// Run plays all stories, or the one that is named. One that fails does not hold up the others.
func Run(ctx context.Context, programs Programs, dir, only string) error {
	var names []string
	var results []error
	for _, story := range stories {
		names = append(names, story.name)
		if only != "" && only != story.name {
			continue
		}
		if programs[story.from] == "" {
			if only != "" {
				return fmt.Errorf("%s needs -previous", only)
			}
			fmt.Printf("%s: left out, since there is no -previous\n", story.name)
			continue
		}
		fmt.Println(story.name)
		p := &play{story: story, programs: programs, dir: filepath.Join(dir, story.name)}
		err := p.run(ctx)
		if ctx.Err() != nil {
			return ctx.Err()
		}
		if err != nil {
			fmt.Println("  FAILED")
			err = fmt.Errorf("%s: %w", story.name, err)
		}
		results = append(results, err)
	}
	if len(results) == 0 {
		return fmt.Errorf("there is no story %q, only %v", only, names)
	}
	return errors.Join(results...)
}

func (p *play) run(ctx context.Context) (err error) {
	if err := p.found(); err != nil {
		return err
	}
	defer p.End()
	if p.story.isSecured {
		if err := p.admitOnlyRoot(ctx); err != nil {
			return err
		}
	}
	if p.load, err = startLoad(ctx, p.KeepAddresses(), p.authority); err != nil {
		return err
	}
	defer p.load.end()
	for _, step := range p.story.steps {
		if err := step.do(ctx, p); err != nil {
			return fmt.Errorf("%s: %w", step.name, err)
		}
		found, err := p.check(ctx)
		if err != nil {
			return fmt.Errorf("after %q: %w", step.name, err)
		}
		fmt.Printf("  %-28s %s\n", step.name, found)
	}
	if err := p.load.end(); err != nil {
		return err
	}
	fmt.Printf("  %d requests, %d retries, none failed\n", p.load.requests.Load(), p.load.retries.Load())
	return p.uncounted
}

func (p *play) found() (err error) {
	if p.story.isSecured {
		if p.authority, err = certificates.New(filepath.Join(p.dir, "tls")); err != nil {
			return err
		}
	}
	var flags []string
	if p.story.bySnapshot {
		flags = []string{"--snapshot-count=20", "--snapshot-catchup-entries=20"}
	}
	kinds := "eee"
	if p.story.from == Previous {
		kinds = "ddd"
	}
	first := p.programs[p.story.from]
	p.Cluster, err = ensemble.FoundWith(pair.Binaries{Etcd: first, Detcd: first}, p.authority, kinds, p.dir, append(flags, "--bcrypt-cost=4")...)
	return err
}

// admitOnlyRoot switches authentication on. The checks log in by password, the load by certificate.
func (p *play) admitOnlyRoot(ctx context.Context) error {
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

// Package chains compares how etcd and detcd verify generated certificate chains, load TLS files and negotiate.
//
// Every verdict of detcd comes from a TLS handshake with the real detcd or detcdctl. The reference is the real etcd;
// for detcdctl it is the TLS configuration of etcd's client, and for a sample the real etcdctl as well.
package chains

import (
	"context"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"sync"

	"detcd.io/conformance/internal/certificates"
	"detcd.io/conformance/internal/pair"
)

// ShortRSAKeys names the only permitted difference: detcd refuses signatures by RSA keys of fewer than 2048 bits. It is
// a row of docs/reference/compatibility.md.
const ShortRSAKeys = "tls-short-rsa-keys"

// DefaultRandom is the number of random chains of each kind.
const DefaultRandom = 180

// A server lists its trusted CAs in the handshake, where they must fit in 64 KiB.
const chainsPerMember = 600

// Config configures the comparison.
type Config struct {
	Etcdctl string
	Seed    uint64
	Random  int
	// Out receives the tally.
	Out io.Writer
}

type comparison struct {
	Config
	ctx       context.Context
	binaries  pair.Binaries
	dir       string
	authority *certificates.Authority

	mu          sync.Mutex
	tallies     map[string]*tally
	differences []string
}

type tally struct{ accepted, refused, excepted int }

// Run returns the number of matching verdicts, and the differences.
func (config Config) Run(ctx context.Context, binaries pair.Binaries, root string) (passed int, differences []string) {
	dir, err := os.MkdirTemp(root, "chains-")
	if err != nil {
		return 0, []string{err.Error()}
	}
	defer os.RemoveAll(dir)
	c := &comparison{Config: config, ctx: ctx, binaries: binaries, dir: dir, tallies: map[string]*tally{}}
	if c.authority, err = certificates.New(filepath.Join(dir, "authority")); err != nil {
		return 0, []string{err.Error()}
	}
	all := generate(config.Seed, config.Random)
	if config.Random >= DefaultRandom && len(all) < 2000 {
		c.check(fmt.Errorf("only %d chains were generated, fewer than 2000", len(all)))
	}
	trustable := filter(all, (*chain).isTrustable)
	for batch := range slices.Chunk(trustable, chainsPerMember) {
		c.check(c.compareNames(batch))
		c.check(c.compareHosts(batch))
	}
	for batch := range slices.Chunk(sample(trustable, 7), 100) {
		c.check(c.compareDialing(batch))
	}
	c.check(c.compareFiles())
	c.check(c.compareHellos())
	each(all, c.compareTools)
	each(sample(filter(all, func(one *chain) bool { return !one.isTrustable() }), 15), c.compareStart)

	fmt.Fprintf(c.Out, "certificates: %d chains, seed %d\n", len(all), config.Seed)
	for _, role := range slices.Sorted(maps.Keys(c.tallies)) {
		t := c.tallies[role]
		fmt.Fprintf(c.Out, "  %-42s %5d accepted, %5d refused, %3d %s\n", role, t.accepted, t.refused, t.excepted, ShortRSAKeys)
		passed += t.accepted + t.refused
		if role != roleStart && role != roleUser && min(t.accepted, t.refused)*10 < t.accepted+t.refused {
			c.check(fmt.Errorf("%s: nearly all verdicts are the same, so the setup is broken", role))
		}
	}
	slices.Sort(c.differences)
	return passed, c.differences
}

func (c *comparison) check(err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if err != nil {
		c.differences = append(c.differences, err.Error())
	}
}

// verdict is the outcome of a handshake; the zero value is acceptance.
type verdict struct {
	refusal error
	// failure means that there is no verdict, as after a timeout.
	failure error
}

func (c *comparison) record(role string, one *chain, etcd, detcd verdict) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.tallies[role] == nil {
		c.tallies[role] = &tally{}
	}
	switch t := c.tallies[role]; {
	case etcd.failure != nil || detcd.failure != nil:
		c.differences = append(c.differences, fmt.Sprintf("%s: %v\nno verdict: etcd %v, detcd %v", role, one, etcd.failure, detcd.failure))
	case etcd.refusal == nil && detcd.refusal == nil:
		t.accepted++
	case etcd.refusal != nil && detcd.refusal != nil:
		t.refused++
	case etcd.refusal != nil:
		c.differences = append(c.differences, fmt.Sprintf("%s: %v\nonly etcd refuses: %v", role, one, etcd.refusal))
	case one.hasShortRSAKey():
		t.excepted++
	default:
		c.differences = append(c.differences, fmt.Sprintf("%s: %v\nonly detcd refuses: %v", role, one, detcd.refusal))
	}
}

func filter(chains []*chain, keep func(*chain) bool) []*chain {
	return slices.DeleteFunc(slices.Clone(chains), func(one *chain) bool { return !keep(one) })
}

// sample keeps every nth chain. An odd n covers all positions of the systematic chains.
func sample(chains []*chain, n int) []*chain {
	return filter(chains, func(one *chain) bool { return one.id%n == 0 })
}

func each(chains []*chain, work func(*chain)) {
	queue := make(chan *chain)
	var workers sync.WaitGroup
	for range 4 {
		workers.Go(func() {
			for one := range queue {
				work(one)
			}
		})
	}
	for _, one := range chains {
		queue <- one
	}
	close(queue)
	workers.Wait()
}

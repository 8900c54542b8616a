package main

import (
	"context"
	"flag"

	"detcd.io/conformance/internal/chains"
	"detcd.io/conformance/internal/pair"
	"detcd.io/conformance/internal/run"
)

func certificatesOnly(args []string) (failed int, err error) {
	flags := flag.NewFlagSet("certificates", flag.ContinueOnError)
	detcd := flags.String("detcd", "../../target/release/detcd", "path to detcd; detcdctl must be in the same directory")
	seed := flags.Uint64("seed", 1, "seed of the random chains")
	random := flags.Int("random", chains.DefaultRandom, "number of random chains of each of the five kinds")
	if err := flags.Parse(args); err != nil {
		return 0, err
	}
	compare, err := certificateComparison(context.Background(), "", *seed, *random)
	if err != nil {
		return 0, err
	}
	return withBinaries(false, *detcd, func(ctx context.Context, binaries pair.Binaries, root string) run.Score {
		return runComparison(ctx, "certificates", compare, binaries, root)
	})
}

func certificateComparison(ctx context.Context, etcdctl string, seed uint64, random int) (comparison, error) {
	etcdctl, err := tool(ctx, etcdctl, "etcdctl", "go.etcd.io/etcd/etcdctl/v3", "version")
	return chains.Config{Etcdctl: etcdctl, Seed: seed, Random: random, Out: out}.Run, err
}

func timeHandshakes(ctx context.Context, binaries pair.Binaries, root string) (int, []string) {
	if err := chains.TimeHandshakes(ctx, binaries, root, out); err != nil {
		return 0, []string{err.Error()}
	}
	return 1, nil
}

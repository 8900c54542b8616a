package main

import (
	"context"
	"flag"

	"detcd.io/conformance/internal/pair"
	"detcd.io/conformance/internal/run"
	"detcd.io/conformance/internal/tools"
)

func toolsOnly(args []string) (failed int, err error) {
	flags := flag.NewFlagSet("tools", flag.ContinueOnError)
	detcd := flags.String("detcd", "../../target/release/detcd", "path to detcd; detcdctl and detcdutl must be in the same directory")
	only := flags.String("only", "", "run only this scenario (default all)")
	keep := flags.Bool("keep", false, "keep the directories")
	if err := flags.Parse(args); err != nil {
		return 0, err
	}
	compare, err := toolComparison(context.Background(), options{}, *only)
	if err != nil {
		return 0, err
	}
	return withBinaries(*keep, *detcd, func(ctx context.Context, binaries pair.Binaries, root string) run.Score {
		return runComparison(ctx, "tools", compare, binaries, root)
	})
}

// toolComparison locates etcdctl and etcdutl, and returns their comparison with detcdctl and detcdutl.
func toolComparison(ctx context.Context, o options, only string) (compare comparison, err error) {
	config := tools.Config{Golden: "../golden/etcd", Only: only}
	if config.Etcdctl, err = tool(ctx, o.etcdctl, "etcdctl", "go.etcd.io/etcd/etcdctl/v3", "version"); err != nil {
		return nil, err
	}
	if config.Etcdutl, err = tool(ctx, o.etcdutl, "etcdutl", "go.etcd.io/etcd/etcdutl/v3", "version"); err != nil {
		return nil, err
	}
	return func(ctx context.Context, binaries pair.Binaries, root string) (int, []string) {
		config.Binaries, config.Root = binaries, root
		return tools.Run(ctx, config)
	}, nil
}

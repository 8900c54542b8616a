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
	detcd := flags.String("detcd", "../../target/release/detcd", "the server beside which the tools lie")
	only := flags.String("only", "", "one story; empty is all")
	keep := flags.Bool("keep", false, "keep the directories")
	if err := flags.Parse(args); err != nil {
		return 0, err
	}
	compare, err := sameTools(context.Background(), options{}, *only)
	if err != nil {
		return 0, err
	}
	return paired(*keep, *detcd, func(ctx context.Context, binaries pair.Binaries, root string) run.Score {
		return told(ctx, "tools", compare, binaries, root)
	})
}

// sameTools finds etcd's tools, and returns their comparison with ours.
func sameTools(ctx context.Context, o options, only string) (compare comparison, err error) {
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

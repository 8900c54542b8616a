package main

import (
	"context"
	"flag"

	"detcd.io/conformance/internal/memory"
	"detcd.io/conformance/internal/twin"
)

func memoryDrill(flags *flag.FlagSet) func(context.Context, config) error {
	scale := flags.Int("scale", 1, "multiplies the size of each scenario")
	withEtcd := flags.Bool("with-etcd", true, "also run each scenario against etcd")
	return func(ctx context.Context, cfg config) error {
		return cfg.onSite(ctx, func(site *twin.Site, servers twin.Servers) error {
			return memory.Run(ctx, site, servers, memory.Options{Only: cfg.only, Scale: *scale, WithEtcd: *withEtcd})
		})
	}
}

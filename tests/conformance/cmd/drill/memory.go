package main

import (
	"context"
	"flag"

	"detcd.io/conformance/internal/memory"
)

func memoryDrill(flags *flag.FlagSet) func(context.Context, config) error {
	scale := flags.Int("scale", 1, "multiplies the size of each scenario")
	withEtcd := flags.Bool("with-etcd", true, "also run each scenario against etcd")
	return func(ctx context.Context, cfg config) error {
		options := memory.Options{Detcd: cfg.detcd, Dir: cfg.dir, Only: cfg.only, Scale: *scale}
		if *withEtcd {
			options.Etcd = cfg.etcd
		}
		return memory.Run(ctx, options)
	}
}

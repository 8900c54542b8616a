package main

import (
	"context"
	"flag"

	"detcd.io/conformance/internal/memory"
)

func memoryDrill(flags *flag.FlagSet) func(context.Context, setting) error {
	scale := flags.Int("scale", 1, "multiplies the size of each scenario")
	withEtcd := flags.Bool("with-etcd", true, "play each scenario against etcd, too")
	return func(ctx context.Context, s setting) error {
		options := memory.Options{Detcd: s.detcd, Dir: s.dir, Only: s.only, Scale: *scale}
		if *withEtcd {
			options.Etcd = s.etcd
		}
		return memory.Run(ctx, options)
	}
}

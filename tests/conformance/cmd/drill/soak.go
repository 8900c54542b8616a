package main

import (
	"context"
	"flag"
	"time"

	"detcd.io/conformance/internal/soak"
)

func soakDrill(flags *flag.FlagSet) func(context.Context, config) error {
	var options soak.Options
	flags.Uint64Var(&options.Seed, "seed", 1, "determines the faults")
	flags.DurationVar(&options.Duration, "duration", 10*time.Minute, "start no further round after this time")
	flags.IntVar(&options.Members, "members", 0, "the size of the cluster, from 3 to 5; by default, it follows from the seed")
	flags.IntVar(&options.Leases, "leases", 2000, "the number of leases that are renewed throughout")
	flags.Func("previous", "mix in etcd, and the earlier detcd at this `path`", executableFlag(&options.Previous))
	return func(ctx context.Context, cfg config) error {
		options.Detcd, options.Etcd, options.Faults = cfg.detcd, cfg.etcd, cfg.only
		return soak.Run(ctx, options, cfg.dir)
	}
}

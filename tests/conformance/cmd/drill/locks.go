package main

import (
	"context"
	"flag"
	"time"

	"detcd.io/conformance/internal/locks"
	"detcd.io/conformance/internal/pair"
)

func lockDrill(flags *flag.FlagSet) func(context.Context, config) error {
	duration := flags.Duration("duration", 10*time.Minute, "how long the clients contend")
	onEtcd := flags.Bool("on-etcd", false, "run etcd in place of detcd, which is expected to fail")
	return func(ctx context.Context, cfg config) error {
		kinds := "ddd"
		if *onEtcd {
			kinds = "eee"
		}
		return locks.Drill(ctx, pair.Binaries{Detcd: cfg.detcd, Etcd: cfg.etcd}, kinds, cfg.dir, *duration)
	}
}

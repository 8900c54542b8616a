package main

import (
	"context"
	"flag"

	"detcd.io/conformance/internal/alerts"
	"detcd.io/conformance/internal/pair"
)

func alertDrill(flags *flag.FlagSet) func(context.Context, config) error {
	monitoringDir := flags.String("monitoring", "../../deploy/monitoring", "the `directory` with the rules, dashboard and configuration")
	jobs := flags.Int("jobs", 2, "number of concurrent clusters; they are mostly idle")
	return func(ctx context.Context, cfg config) error {
		binaries := pair.Binaries{Etcd: cfg.etcd, Detcd: cfg.detcd}
		return alerts.Run(ctx, alerts.Config{Binaries: binaries, Shipped: *monitoringDir, Dir: cfg.dir, Only: cfg.only, Jobs: *jobs})
	}
}

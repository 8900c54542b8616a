package main

import (
	"context"
	"flag"

	"detcd.io/conformance/internal/alerts"
	"detcd.io/conformance/internal/pair"
)

func alertDrill(flags *flag.FlagSet) func(context.Context, setting) error {
	shipped := flags.String("monitoring", "../../deploy/monitoring", "the `directory` of rules, dashboard and configuration")
	jobs := flags.Int("jobs", 2, "clusters at a time; they mostly wait")
	return func(ctx context.Context, s setting) error {
		binaries := pair.Binaries{Etcd: s.etcd, Detcd: s.detcd}
		return alerts.Run(ctx, alerts.Config{Binaries: binaries, Shipped: *shipped, Dir: s.dir, Only: s.only, Jobs: *jobs})
	}
}

package main

import (
	"context"
	"flag"

	"detcd.io/conformance/internal/upgrade"
)

func upgradeDrill(flags *flag.FlagSet) func(context.Context, config) error {
	var previous string
	flags.Func("previous", "the `path` of an earlier detcd to upgrade from", executableFlag(&previous))
	return func(ctx context.Context, cfg config) error {
		older, err := buildEtcd(ctx, "etcd-3.6", "etcd-3.6")
		if err != nil {
			return err
		}
		programs := upgrade.Programs{upgrade.Etcd36: older, upgrade.Etcd37: cfg.etcd, upgrade.Previous: previous, upgrade.Detcd: cfg.detcd}
		return upgrade.Run(ctx, programs, cfg.dir, cfg.only)
	}
}

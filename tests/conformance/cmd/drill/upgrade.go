package main

import (
	"context"
	"flag"

	"detcd.io/conformance/internal/upgrade"
)

func upgradeDrill(flags *flag.FlagSet) func(context.Context, setting) error {
	var previous string
	flags.Func("previous", "the `path` of an earlier detcd to upgrade from", program(&previous))
	return func(ctx context.Context, s setting) error {
		older, err := buildEtcd(ctx, "etcd-3.6", "etcd-3.6")
		if err != nil {
			return err
		}
		programs := upgrade.Programs{upgrade.Etcd36: older, upgrade.Etcd37: s.etcd, upgrade.Previous: previous, upgrade.Detcd: s.detcd}
		return upgrade.Run(ctx, programs, s.dir, s.only)
	}
}

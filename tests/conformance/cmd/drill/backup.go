package main

import (
	"context"
	"flag"

	"detcd.io/conformance/internal/backup"
	"detcd.io/conformance/internal/pair"
)

func backupDrill(flags *flag.FlagSet) func(context.Context, config) error {
	kills := flags.Int("kills", 10, "how often the uploader is killed")
	return func(ctx context.Context, cfg config) error {
		return backup.Run(ctx, pair.Binaries{Detcd: cfg.detcd, Etcd: cfg.etcd}, cfg.dir, *kills)
	}
}

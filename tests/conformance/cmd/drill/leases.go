package main

import (
	"context"
	"flag"

	"detcd.io/conformance/internal/leases"
	"detcd.io/conformance/internal/pair"
)

func leaseDrill(flags *flag.FlagSet) func(context.Context, config) error {
	withEtcd := flags.Bool("with-etcd", true, "also run each scenario against etcd")
	var other string
	flags.Func("other", "the `path` of a program to use in place of etcd, such as an earlier detcd", executableFlag(&other))
	return func(ctx context.Context, cfg config) error {
		if other != "" {
			cfg.etcd = other
		}
		return leases.Run(ctx, pair.Binaries{Detcd: cfg.detcd, Etcd: cfg.etcd}, cfg.dir, cfg.only, *withEtcd)
	}
}

package main

import (
	"context"
	"flag"

	"detcd.io/conformance/internal/leases"
	"detcd.io/conformance/internal/twin"
)

func leaseDrill(flags *flag.FlagSet) func(context.Context, config) error {
	withEtcd := flags.Bool("with-etcd", true, "also run each scenario against etcd")
	var other string
	flags.Func("other", "the `path` of a program to use in place of etcd, such as an earlier detcd", executableFlag(&other))
	return func(ctx context.Context, cfg config) error {
		if other != "" {
			cfg.etcd = other
		}
		return cfg.onSite(ctx, func(site *twin.Site, servers twin.Servers) error {
			return leases.Run(ctx, site, servers, cfg.only, *withEtcd)
		})
	}
}

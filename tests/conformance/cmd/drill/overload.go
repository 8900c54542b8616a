package main

import (
	"context"
	"flag"
	"strings"

	"detcd.io/conformance/internal/overload"
	"detcd.io/conformance/internal/twin"
)

func overloadDrill(flags *flag.FlagSet) func(context.Context, config) error {
	clusters := flags.String("clusters", "d,e,ddd,eee", "one letter per member: d for detcd, e for etcd")
	return func(ctx context.Context, cfg config) error {
		return cfg.onSite(ctx, func(site *twin.Site, servers twin.Servers) error {
			return overload.Run(ctx, site, servers, cfg.only, strings.Split(*clusters, ","))
		})
	}
}

package main

import (
	"context"
	"flag"
	"strings"

	"detcd.io/conformance/internal/overload"
	"detcd.io/conformance/internal/pair"
)

func overloadDrill(flags *flag.FlagSet) func(context.Context, config) error {
	clusters := flags.String("clusters", "d,e,ddd,eee", "one letter per member: d for detcd, e for etcd")
	return func(ctx context.Context, cfg config) error {
		binaries := pair.Binaries{Detcd: cfg.detcd, Etcd: cfg.etcd}
		return overload.Run(ctx, binaries, cfg.dir, cfg.only, strings.Split(*clusters, ","))
	}
}

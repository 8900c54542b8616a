package main

import (
	"cmp"
	"context"
	"flag"
	"fmt"
	"strings"

	"detcd.io/conformance/internal/sick"
	"detcd.io/conformance/internal/twin"
)

func sickMemberDrill(flags *flag.FlagSet) func(context.Context, config) error {
	clusters := flags.String("clusters", "ddd,eee,ddddd,eeeee", "one letter per member, the leader first: d for detcd, e for etcd")
	library := flags.String("library", string(twin.Go), fmt.Sprint("the clients' library, one of ", twin.AllLibraries))
	var other string
	flags.Func("other", "the `path` of a program to use in place of etcd, such as an earlier detcd", executableFlag(&other))
	return func(ctx context.Context, cfg config) error {
		cfg.etcd = cmp.Or(other, cfg.etcd)
		options := sick.Options{Only: cfg.only, Clusters: strings.Split(*clusters, ","), Library: twin.Library(*library)}
		return cfg.onSite(ctx, func(site *twin.Site, servers twin.Servers) error {
			return sick.Run(ctx, site, servers, options)
		}, options.Library)
	}
}

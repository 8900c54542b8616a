package main

import (
	"context"
	"errors"
	"flag"

	"detcd.io/conformance/internal/proxies"
)

func proxyDrill(flags *flag.FlagSet) func(context.Context, config) error {
	var apiServer string
	flags.Func("kube-apiserver", "run the kube-apiserver at this `path` instead of the measurement", executableFlag(&apiServer))
	return func(ctx context.Context, cfg config) error {
		if apiServer != "" {
			return proxies.Kubernetes(ctx, cfg.detcd, apiServer, cfg.dir)
		}
		return errors.Join(proxies.FanOut(ctx, cfg.etcd, cfg.detcd, cfg.dir), proxies.FanOut(ctx, cfg.etcd, cfg.etcd, cfg.dir))
	}
}

package main

import (
	"context"
	"flag"
	"regexp"
	"time"

	"detcd.io/conformance/internal/upstream"
)

func kubernetesDrill(flags *flag.FlagSet) func(context.Context, config) error {
	timeout := flags.Duration("timeout", 30*time.Minute, "time limit per package and server")
	return func(ctx context.Context, cfg config) error {
		only, err := regexp.Compile(cfg.only)
		if err != nil {
			return err
		}
		return upstream.RunKubernetes(ctx, upstream.Config{Detcd: cfg.detcd, Dir: cfg.dir, Only: only, Timeout: *timeout}, cfg.etcd)
	}
}

package main

import (
	"context"
	"flag"
	"os"
	"regexp"
	"time"

	"detcd.io/conformance/internal/upstream"
)

func upstreamDrill(flags *flag.FlagSet) func(context.Context, config) error {
	jobs := flags.Int("jobs", 4, "number of concurrent tests")
	timeout := flags.Duration("timeout", 10*time.Minute, "time limit per test")
	proxy := flags.Bool("proxy", false, "put a grpc-proxy in front of each member")
	return func(ctx context.Context, cfg config) error {
		only, err := regexp.Compile(cfg.only)
		if err != nil {
			return err
		}
		page, err := os.ReadFile("upstream-tests.md")
		if err != nil {
			return err
		}
		older, err := buildEtcd(ctx, "etcd-3.6", "etcd-3.6")
		if err != nil {
			return err
		}
		return upstream.Run(ctx, upstream.Config{
			Detcd: cfg.detcd, LastRelease: older, Dir: cfg.dir, Only: only, Jobs: *jobs, Timeout: *timeout,
			Exceptions: upstream.ParseExceptions(string(page)), Proxy: *proxy,
		})
	}
}

package main

import (
	"context"
	"flag"
	"os"
	"regexp"
	"time"

	"detcd.io/conformance/internal/upstream"
)

func upstreamDrill(flags *flag.FlagSet) func(context.Context, setting) error {
	jobs := flags.Int("jobs", 4, "how many tests run at a time")
	timeout := flags.Duration("timeout", 10*time.Minute, "the limit for one test")
	return func(ctx context.Context, s setting) error {
		only, err := regexp.Compile(s.only)
		if err != nil {
			return err
		}
		page, err := os.ReadFile("../../docs/internals/upstream-tests.md")
		if err != nil {
			return err
		}
		older, err := buildEtcd(ctx, "etcd-3.6", "etcd-3.6")
		if err != nil {
			return err
		}
		return upstream.Run(ctx, upstream.Config{
			Detcd: s.detcd, LastRelease: older, Dir: s.dir, Only: only, Jobs: *jobs, Timeout: *timeout,
			Exceptions: upstream.ParseExceptions(string(page)),
		})
	}
}

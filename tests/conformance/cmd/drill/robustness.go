package main

import (
	"context"
	"errors"
	"flag"
	"regexp"
	"time"

	"detcd.io/conformance/internal/upstream"
)

func robustnessDrill(flags *flag.FlagSet) func(context.Context, config) error {
	runs := flags.Int("runs", 34, "number of scenario runs that must pass")
	jobs := flags.Int("jobs", 2, "number of concurrent runs")
	timeout := flags.Duration("timeout", 10*time.Minute, "time limit per run")
	return func(ctx context.Context, cfg config) error {
		if *runs < 1 || *jobs < 1 {
			return errors.New("-runs and -jobs must be positive")
		}
		only, err := regexp.Compile(cfg.only)
		if err != nil {
			return err
		}
		older, err := buildProgram(ctx, "etcd-3.6", "./gofail", "etcd-3.6-gofail")
		if err != nil {
			return err
		}
		return upstream.Robustness(ctx, upstream.Config{
			Detcd: cfg.detcd, LastRelease: older, Dir: cfg.dir, Only: only, Jobs: *jobs, Timeout: *timeout,
		}, *runs)
	}
}

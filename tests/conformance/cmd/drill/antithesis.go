package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"detcd.io/conformance/internal/soak"
	"detcd.io/conformance/internal/upstream"
)

const antithesisPackages = "go.etcd.io/etcd/tests/v3/antithesis/test-template/robustness/"

func antithesisDrill(flags *flag.FlagSet) func(context.Context, config) error {
	seed := flags.Uint64("seed", 1, "determines the faults of the first round")
	duration := flags.Duration("duration", 10*time.Minute, "start no further round after this time")
	control := flags.Bool("control", false, "run etcd instead of detcd")
	return func(ctx context.Context, cfg config) error {
		options := soak.Options{Seed: *seed, Faults: cfg.only, Members: 3, Detcd: cfg.detcd}
		if *control {
			options.Detcd = cfg.etcd
		}
		antithesis, err := buildAntithesis(ctx)
		if err != nil {
			return err
		}
		var passed, inconclusive int
		for started := time.Now(); options.Seed == *seed || time.Since(started) < *duration; options.Seed++ {
			dir := filepath.Join(cfg.dir, fmt.Sprint("seed-", options.Seed))
			if err := os.Mkdir(dir, 0o755); err != nil {
				return err
			}
			switch err := antithesis.Run(ctx, options, dir); {
			case err == nil:
				passed++
				fmt.Println("seed", options.Seed, "passed")
				if err := os.RemoveAll(dir); err != nil {
					return err
				}
			case errors.Is(err, soak.ErrInconclusive):
				inconclusive++
				fmt.Println("seed", options.Seed, "is", err)
			default:
				return fmt.Errorf("seed %d: %w", options.Seed, err)
			}
		}
		fmt.Println(passed, "rounds passed;", inconclusive, "were inconclusive")
		if passed <= inconclusive {
			return errors.New("too few rounds were conclusive")
		}
		return nil
	}
}

func buildAntithesis(ctx context.Context) (antithesis soak.Antithesis, err error) {
	antithesis.Workload, err = buildProgram(ctx, upstream.Module, antithesisPackages+"traffic", "antithesis-workload")
	if err == nil {
		antithesis.Validator, err = buildProgram(ctx, upstream.Module, antithesisPackages+"finally", "antithesis-validator")
	}
	return antithesis, err
}

package main

import (
	"context"
	"flag"

	"detcd.io/conformance/internal/pair"
	"detcd.io/conformance/internal/refusals"
	"detcd.io/conformance/internal/run"
	"detcd.io/conformance/internal/script"
)

// userOpsDivisor divides a seed's operation count for each authentication setting.
const userOpsDivisor = 2

// userSettings are the authentication settings that get random operations.
var userSettings = []script.Setting{script.Users, script.UsersSigned, script.UsersTLS}

func usersOnly(args []string) (failed int, err error) {
	var config run.Config
	flags := flag.NewFlagSet("users", flag.ContinueOnError)
	detcd := flags.String("detcd", "../../target/release/detcd", "path to detcd")
	seed := flags.Uint64("seed", 1, "first seed")
	seeds := flags.Int("seeds", 1, "number of seeds")
	flags.IntVar(&config.Ops, "ops", 2000, "operations per seed; each setting gets half as many")
	only := flags.String("only", "", "users, users-signed, users-tls or refusals (default all)")
	flags.DurationVar(&config.Shrink, "shrink", shrinkTimeout, "time limit for shrinking each failing sequence; 0 disables shrinking")
	flags.BoolVar(&config.Keep, "keep", false, "keep the data directories of a seed that failed")
	if err := flags.Parse(args); err != nil {
		return 0, err
	}
	return withBinaries(config.Keep, *detcd, func(ctx context.Context, binaries pair.Binaries, root string) (total run.Score) {
		config.Binaries, config.Root, config.Scripts, config.Out = binaries, root, scripts, out
		if *only == "" || *only == "refusals" {
			total.Add(runComparison(ctx, "refusals", refusals.Run, binaries, root))
		}
		for i := range *seeds {
			for _, unit := range users(config, *seed+uint64(i)) {
				if *only == "" || *only == unit.name {
					total.Add(unit.compare(ctx))
				}
			}
		}
		return total
	})
}

// users returns one unit per authentication setting for a seed.
func users(config run.Config, seed uint64) (all []unit) {
	for _, setting := range userSettings {
		config := config
		config.Setting, config.Ops = setting, config.Ops/userOpsDivisor
		all = append(all, unit{string(setting), func(ctx context.Context) run.Score { return run.Seed(ctx, config, seed) }})
	}
	return all
}

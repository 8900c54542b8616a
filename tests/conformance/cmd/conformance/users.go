package main

import (
	"context"
	"flag"

	"detcd.io/conformance/internal/pair"
	"detcd.io/conformance/internal/refusals"
	"detcd.io/conformance/internal/run"
	"detcd.io/conformance/internal/script"
)

// usersShare is the part of a seed's operations that each setting with users gets.
const usersShare = 2

// userSettings are those in which random operations are made.
var userSettings = []script.Setting{script.Users, script.UsersSigned, script.UsersTLS}

func usersOnly(args []string) (failed int, err error) {
	var config run.Config
	flags := flag.NewFlagSet("users", flag.ContinueOnError)
	detcd := flags.String("detcd", "../../target/release/detcd", "the server to compare")
	seed := flags.Uint64("seed", 1, "first seed")
	seeds := flags.Int("seeds", 1, "number of seeds")
	flags.IntVar(&config.Ops, "ops", 2000, "operations per seed; each setting gets half as many")
	only := flags.String("only", "", "users, users-signed, users-tls or refusals; empty is all")
	flags.DurationVar(&config.Shrink, "shrink", shrinkWithin, "longest search for a smaller sequence, per difference; 0 does not search")
	flags.BoolVar(&config.Keep, "keep", false, "keep the data directories of a seed that failed")
	if err := flags.Parse(args); err != nil {
		return 0, err
	}
	return paired(config.Keep, *detcd, func(ctx context.Context, binaries pair.Binaries, root string) (total run.Score) {
		config.Binaries, config.Root, config.Scripts, config.Out = binaries, root, scripts, out
		if *only == "" || *only == "refusals" {
			total.Add(told(ctx, "refusals", refusals.Run, binaries, root))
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

// users are the comparisons of one seed with users, one for each setting.
func users(config run.Config, seed uint64) (all []unit) {
	for _, setting := range userSettings {
		config := config
		config.Setting, config.Ops = setting, config.Ops/usersShare
		all = append(all, unit{string(setting), func(ctx context.Context) run.Score { return run.Seed(ctx, config, seed) }})
	}
	return all
}

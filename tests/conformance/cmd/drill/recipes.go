package main

import (
	"context"
	"flag"

	"detcd.io/conformance/internal/pair"
	"detcd.io/conformance/internal/recipes"
)

func recipesDrill(*flag.FlagSet) func(context.Context, config) error {
	return func(ctx context.Context, cfg config) error {
		return recipes.Check(ctx, pair.Binaries{Detcd: cfg.detcd, Etcd: cfg.etcd}, cfg.dir)
	}
}

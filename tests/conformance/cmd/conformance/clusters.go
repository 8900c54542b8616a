package main

import (
	"context"
	"flag"
	"fmt"
	"strings"

	"detcd.io/conformance/internal/clusters"
	"detcd.io/conformance/internal/pair"
	"detcd.io/conformance/internal/run"
)

func clustersOnly(args []string) (failed int, err error) {
	flags := flag.NewFlagSet("clusters", flag.ContinueOnError)
	detcd := flags.String("detcd", "../../target/release/detcd", "path to detcd")
	only := flags.String("only", "", "run only this scenario (default all)")
	keep := flags.Bool("keep", false, "keep the data directories")
	if err := flags.Parse(args); err != nil {
		return 0, err
	}
	return withBinaries(*keep, *detcd, func(ctx context.Context, binaries pair.Binaries, root string) run.Score {
		return compareClusters(ctx, clusters.Config{Binaries: binaries, Root: root, Only: *only, Keep: *keep, Out: out})
	})
}

// compareClusters compares responses to cluster administration requests.
func compareClusters(ctx context.Context, config clusters.Config) run.Score {
	passed, differences := clusters.Run(ctx, config)
	for _, difference := range differences {
		fmt.Fprintf(out, "clusters: DIFFERENCE\n  %s\n", strings.ReplaceAll(difference, "\n", "\n  "))
	}
	return run.Score{Passed: passed, Failed: len(differences)}
}

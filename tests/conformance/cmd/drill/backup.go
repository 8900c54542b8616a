package main

import (
	"cmp"
	"context"
	"flag"
	"fmt"
	"path/filepath"
	"slices"
	"strings"

	"detcd.io/conformance/internal/backup"
	"detcd.io/conformance/internal/pair"
)

func backupDrill(flags *flag.FlagSet) func(context.Context, config) error {
	kills := flags.Int("kills", 10, "how often the uploader is killed")
	all := []string{"s3", "https", "immutable", "azurite"}
	previous := flags.String("previous", "", "an earlier detcd to upgrade from while it backs up")
	return func(ctx context.Context, cfg config) error {
		for storage := range strings.SplitSeq(cmp.Or(cfg.only, strings.Join(all, ",")), ",") {
			if !slices.Contains(all, storage) {
				return fmt.Errorf("unknown storage %q: use one of %v", storage, all)
			}
			fmt.Println(storage + ":")
			options := backup.Options{Storage: storage, Kills: *kills, Previous: *previous}
			if err := backup.Run(ctx, pair.Binaries{Detcd: cfg.detcd, Etcd: cfg.etcd}, filepath.Join(cfg.dir, storage), options); err != nil {
				return err
			}
		}
		return nil
	}
}

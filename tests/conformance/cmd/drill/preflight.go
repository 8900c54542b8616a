package main

import (
	"context"
	"flag"
	"fmt"
	"path/filepath"

	"detcd.io/conformance/internal/preflight"
)

func preflightDrill(flags *flag.FlagSet) func(context.Context, config) error {
	revisions := flags.Int64("revisions", 1_000_000, "the `number` of revisions to replay")
	return func(ctx context.Context, cfg config) error {
		versions := []string{"3.5", "3.6", "3.7"}
		if cfg.only != "" {
			versions = []string{cfg.only}
		}
		for _, version := range versions {
			etcd, err := cfg.etcd, error(nil)
			if version != "3.7" {
				etcd, err = buildEtcd(ctx, "etcd-"+version, "etcd-"+version)
			}
			if err == nil {
				fmt.Println("== etcd", version)
				err = preflight.Run(ctx, etcd, filepath.Join(filepath.Dir(cfg.detcd), "detcdutl"), filepath.Join(cfg.dir, version), *revisions)
			}
			if err != nil {
				return fmt.Errorf("etcd %s: %w", version, err)
			}
		}
		return nil
	}
}

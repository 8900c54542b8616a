package main

import (
	"context"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"detcd.io/conformance/internal/machine"
	"detcd.io/conformance/internal/twin"
)

func twinDrill(flags *flag.FlagSet) func(context.Context, config) error {
	options := twin.Options{Libraries: twin.AllLibraries}
	flags.Uint64Var(&options.Seed, "seed", 1, "the first seed")
	flags.DurationVar(&options.Duration, "duration", 0, "start no further situation after this time")
	flags.BoolVar(&options.Verbose, "verbose", false, "print what every client saw")
	isControl := flags.Bool("control", false, "compare etcd with itself, to measure the noise")
	flags.Func("libraries", fmt.Sprintf("comma-separated client `libraries` besides go, of %v", twin.AllLibraries), func(list string) error {
		options.Libraries = []twin.Library{twin.Go}
		for name := range strings.SplitSeq(list, ",") {
			if !slices.Contains(twin.AllLibraries, twin.Library(name)) {
				return fmt.Errorf("unknown library %q", name)
			}
			options.Libraries = append(options.Libraries, twin.Library(name))
		}
		return nil
	})
	return func(ctx context.Context, cfg config) (err error) {
		options.Pinned = cfg.only
		options.Etcd = twin.Server{Name: "etcd", Binary: cfg.etcd}
		options.Subject = twin.Server{Name: "detcd", Binary: cfg.detcd}
		if *isControl {
			options.Subject = options.Etcd
		}
		if options.Drivers, err = installDrivers(ctx, options.Libraries); err != nil {
			return err
		}
		if err := cfg.isolate(); err != nil {
			return err
		}
		return twin.Run(ctx, options, cfg.dir)
	}
}

// installDrivers fetches the libraries, unless this program has already restarted without a network.
func installDrivers(ctx context.Context, libraries []twin.Library) (twin.Drivers, error) {
	repository, err := filepath.Abs("../..")
	drivers := twin.Drivers{Sources: filepath.Join(repository, "tests/clients"), Packages: filepath.Join(repository, "target/clients")}
	if err != nil || machine.IsIsolated() {
		return drivers, err
	}
	return drivers, drivers.Install(ctx, libraries)
}

// isolate returns without an error only in the restarted program.
func (cfg config) isolate() error {
	if !machine.IsIsolated() {
		// The restarted program creates a directory of its own.
		_ = os.Remove(cfg.dir)
	}
	return machine.Isolate()
}

// onSite runs a preset of the twin harness, whose clients may use these libraries besides Go's.
func (cfg config) onSite(ctx context.Context, preset func(*twin.Site, twin.Servers) error, libraries ...twin.Library) error {
	drivers, err := installDrivers(ctx, libraries)
	if err != nil {
		return err
	}
	if obstacle := machine.CheckHosts(); obstacle != nil {
		fmt.Fprintln(os.Stderr, "cannot create network namespaces, so everything runs on the loopback interface:", obstacle)
	} else if err := cfg.isolate(); err != nil {
		return err
	}
	site, err := twin.OpenSite(cfg.dir, drivers)
	if err != nil {
		return err
	}
	defer site.Close()
	return preset(site, twin.Servers{Detcd: twin.Server{Name: "detcd", Binary: cfg.detcd}, Etcd: twin.Server{Name: "etcd", Binary: cfg.etcd}})
}

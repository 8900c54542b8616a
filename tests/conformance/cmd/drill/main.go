// Command drill runs operational scenarios against real members: upgrades, faults that must raise alerts, and
// memory-intensive requests. It also runs the tests of etcd and of Kubernetes.
//
// It runs in tests/conformance, and builds the real etcd into bin/.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"syscall"

	"detcd.io/conformance/internal/machine"
	"detcd.io/conformance/internal/process"
	"detcd.io/conformance/internal/twin"
	"detcd.io/conformance/internal/twin/driver"
)

// config holds the options common to all drills. Paths are absolute, because each member has its own working directory.
type config struct{ detcd, etcd, dir, only string }

// A drill registers its own flags and returns the function to run after they are parsed.
type drill func(*flag.FlagSet) func(context.Context, config) error

var drills = map[string]drill{
	"upgrade":    upgradeDrill,
	"alerts":     alertDrill,
	"backup":     backupDrill,
	"leases":     leaseDrill,
	"locks":      lockDrill,
	"memory":     memoryDrill,
	"overload":   overloadDrill,
	"preflight":  preflightDrill,
	"proxy":      proxyDrill,
	"recipes":    recipesDrill,
	"sick":       sickMemberDrill,
	"soak":       soakDrill,
	"twin":       twinDrill,
	"upstream":   upstreamDrill,
	"robustness": robustnessDrill,
	"kubernetes": kubernetesDrill,
	"antithesis": antithesisDrill,
}

func main() {
	if len(os.Args) == 3 && os.Args[1] == twin.DriverCommand {
		if err := driver.Serve(os.Args[2]); err != nil {
			fmt.Fprintln(os.Stderr, err)
			os.Exit(1)
		}
		return
	}
	if len(os.Args) < 2 || drills[os.Args[1]] == nil {
		fmt.Fprintln(os.Stderr, "usage: drill upgrade|alerts|backup|leases|locks|memory|overload|preflight|proxy|recipes|sick|soak|twin|upstream|robustness|kubernetes|antithesis -detcd PATH [-only NAME] [-keep]")
		os.Exit(2)
	}
	if err := run(os.Args[1], os.Args[2:]); err != nil {
		fmt.Fprintln(os.Stderr, "FAILED:", err)
		os.Exit(1)
	}
}

func run(name string, args []string) (err error) {
	var cfg config
	flags := flag.NewFlagSet(name, flag.ExitOnError)
	flags.Func("detcd", "the `path` of detcd, with detcdctl and detcdutl in the same directory", executableFlag(&cfg.detcd))
	flags.StringVar(&cfg.only, "only", "", "run only the scenario or fault with this `name`")
	keep := flags.Bool("keep", false, "keep logs and data directories even on success")
	runDrill := drills[name](flags)
	_ = flags.Parse(args) // exits on error
	if flags.NArg() > 0 {
		return fmt.Errorf("unexpected argument %q", flags.Arg(0))
	}
	if cfg.detcd == "" {
		return errors.New("-detcd is required")
	}

	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	defer process.KillAll()
	if cfg.etcd, err = buildEtcd(ctx, ".", "etcd"); err != nil {
		return err
	}
	if name == "antithesis" {
		if _, err := buildAntithesis(ctx); err != nil {
			return err
		}
	}
	// This follows the builds, which may need the network.
	if name == "soak" || name == "antithesis" {
		if os.Geteuid() != 0 {
			return fmt.Errorf("the %s test needs root, for its loop devices", name)
		}
		if err := machine.Isolate(); err != nil {
			return err
		}
	}
	if cfg.dir, err = os.MkdirTemp("", "detcd-drill-"); err != nil {
		return err
	}
	if err = runDrill(ctx, cfg); err == nil && !*keep {
		return os.RemoveAll(cfg.dir)
	}
	if os.Remove(cfg.dir) != nil { // succeeds only if the directory is empty
		fmt.Println("logs and data directories are in", cfg.dir)
	}
	return err
}

// executableFlag returns a flag parser that stores the absolute path of an executable.
func executableFlag(path *string) func(string) error {
	return func(value string) (err error) {
		if *path, err = filepath.Abs(value); err == nil {
			_, err = exec.LookPath(*path)
		}
		return err
	}
}

// buildEtcd builds the etcd version that a module pins. The build is a no-op if the binary is up to date.
func buildEtcd(ctx context.Context, module, name string) (string, error) {
	return buildProgram(ctx, module, "go.etcd.io/etcd/server/v3", name)
}

func buildProgram(ctx context.Context, module, pkg, name string) (string, error) {
	path, err := filepath.Abs(filepath.Join("bin", name))
	if err != nil {
		return "", err
	}
	build := exec.CommandContext(ctx, "go", "build", "-C", module, "-o", path, pkg)
	if out, err := build.CombinedOutput(); err != nil {
		return "", fmt.Errorf("build %s: %w\n%s", name, err, out)
	}
	return path, nil
}

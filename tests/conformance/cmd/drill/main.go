// Command drill plays what operators do with real members: upgrades, faults that must raise alerts, and requests
// that strain memory. It also runs etcd's own tests.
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

	"detcd.io/conformance/internal/process"
)

// setting is what every drill is given. Paths are absolute, since members run in directories of their own.
type setting struct{ detcd, etcd, dir, only string }

// A drill adds its own flags, and returns what plays it once they are read.
type drill func(*flag.FlagSet) func(context.Context, setting) error

var drills = map[string]drill{
	"upgrade":  upgradeDrill,
	"alerts":   alertDrill,
	"memory":   memoryDrill,
	"upstream": upstreamDrill,
}

func main() {
	if len(os.Args) < 2 || drills[os.Args[1]] == nil {
		fmt.Fprintln(os.Stderr, "usage: drill upgrade|alerts|memory|upstream -detcd PATH [-only NAME] [-keep]")
		os.Exit(2)
	}
	if err := run(os.Args[1], os.Args[2:]); err != nil {
		fmt.Fprintln(os.Stderr, "FAILED:", err)
		os.Exit(1)
	}
}

func run(name string, words []string) (err error) {
	var s setting
	flags := flag.NewFlagSet(name, flag.ExitOnError)
	flags.Func("detcd", "the `path` of detcd, with detcdctl and detcdutl beside it", program(&s.detcd))
	flags.StringVar(&s.only, "only", "", "play only the story or fault of this `name`")
	keep := flags.Bool("keep", false, "leave logs and data directories, as after a failure")
	play := drills[name](flags)
	_ = flags.Parse(words) // exits by itself
	if flags.NArg() > 0 {
		return fmt.Errorf("%q is no flag", flags.Arg(0))
	}
	if s.detcd == "" {
		return errors.New("name the program to drill with -detcd")
	}

	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	defer process.KillAll()
	if s.etcd, err = buildEtcd(ctx, ".", "etcd"); err != nil {
		return err
	}
	if s.dir, err = os.MkdirTemp("", "detcd-drill-"); err != nil {
		return err
	}
	if err = play(ctx, s); err == nil && !*keep {
		return os.RemoveAll(s.dir)
	}
	if os.Remove(s.dir) != nil { // only an empty one goes
		fmt.Println("logs and data directories are in", s.dir)
	}
	return err
}

// program reads a flag that names one.
func program(path *string) func(string) error {
	return func(given string) (err error) {
		if *path, err = filepath.Abs(given); err == nil {
			_, err = exec.LookPath(*path)
		}
		return err
	}
}

// buildEtcd builds the etcd that a module pins. Go leaves a program alone that is up to date.
func buildEtcd(ctx context.Context, module, name string) (string, error) {
	path, err := filepath.Abs(filepath.Join("bin", name))
	if err != nil {
		return "", err
	}
	build := exec.CommandContext(ctx, "go", "build", "-C", module, "-o", path, "go.etcd.io/etcd/server/v3")
	if out, err := build.CombinedOutput(); err != nil {
		return "", fmt.Errorf("build %s: %w\n%s", name, err, out)
	}
	return path, nil
}

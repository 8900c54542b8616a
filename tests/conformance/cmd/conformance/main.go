// Command conformance compares detcd with the real etcd.
//
//	conformance [flags]                  the full suite: random operations, etcdctl, WALs
//	conformance -replay FILE [flags]     replays a script saved by an earlier run
//	conformance monitor [flags]          metrics, health checks and variables
//	conformance addresses [flags]        endpoints and access checks of each listener
//	conformance starts [flags]           startup with flags, environment variables and config files
//	conformance dropin [flags]           clients, command lines, runbooks, rollback and maintenance
//	conformance proxies [flags]          grpc-proxy and the TCP gateway
//	conformance signals [flags]          signal handling
//	conformance quota [flags]            error precedence for requests with several errors
//	conformance locks [flags]            locks, elections, and clientv3/concurrency
//	conformance packages [flags]         the other clientv3 helper packages
//	conformance gateway [flags]          JSON requests over HTTP and WebSocket
//	conformance api [flags]              every method, every route, every error
//	conformance move [flags]             data directory migration from etcd to detcd and back
//	conformance peers [flags]            the peer port, and mixed clusters
//	conformance mixed [flags]            random operations on mixed clusters
//	conformance users [flags]            operations by users with different permissions
//	conformance tools [flags]            detcdctl and detcdutl against etcdctl and etcdutl
//	conformance certificates [flags]     verification of generated certificate chains
//	conformance handshakes [flags]       the duration of a TLS 1.3 handshake
//	conformance make-corpus -out DIR     WALs for detcd's own tests, with expected results from etcd's code
//	conformance make-directories -out DIR  data directories for detcd's own tests
//	conformance make-peer-corpus -out DIR  peer messages and streams for detcd's own tests
//	conformance read-wal DIR             prints a WAL as etcd's code reads it
//
// Run it in tests/conformance. Its last line is `N passed, M failed`; the exit
// status is 0 if nothing failed, 1 if something did, 2 if it could not start.
package main

import (
	"context"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"detcd.io/conformance/internal/addresses"
	"detcd.io/conformance/internal/api"
	"detcd.io/conformance/internal/dropin"
	"detcd.io/conformance/internal/files"
	"detcd.io/conformance/internal/gateway"
	"detcd.io/conformance/internal/locks"
	"detcd.io/conformance/internal/monitor"
	"detcd.io/conformance/internal/move"
	"detcd.io/conformance/internal/packages"
	"detcd.io/conformance/internal/pair"
	"detcd.io/conformance/internal/peers"
	"detcd.io/conformance/internal/process"
	"detcd.io/conformance/internal/proxies"
	"detcd.io/conformance/internal/run"
	"detcd.io/conformance/internal/script"
	"detcd.io/conformance/internal/signals"
	"detcd.io/conformance/internal/starts"
)

const (
	scripts       = "bin" // directory for mismatch scripts
	shrinkTimeout = 2 * time.Minute
)

// etcdVersion is the version of the reference server. go.mod pins it; a binary passed by flag must match.
const etcdVersion = "3.7.5"

func main() {
	status := start(os.Args[1:])
	process.KillAll()
	os.Exit(status)
}

func start(args []string) int {
	var err error
	failed := 0
	switch {
	case len(args) > 0 && args[0] == "make-corpus":
		err = makeCorpus(args[1:])
	case len(args) > 0 && args[0] == "read-wal":
		err = readWAL(args[1:])
	case len(args) > 0 && args[0] == "move":
		failed, err = moveOnly(args[1:])
	case len(args) > 0 && subcommands[args[0]] != nil:
		failed, err = runSubcommand(args[0], args[1:])
	case len(args) > 0 && args[0] == "clusters":
		failed, err = clustersOnly(args[1:])
	case len(args) > 0 && args[0] == "mixed":
		failed, err = mixedOnly(args[1:])
	case len(args) > 0 && args[0] == "users":
		failed, err = usersOnly(args[1:])
	case len(args) > 0 && args[0] == "certificates":
		failed, err = certificatesOnly(args[1:])
	case len(args) > 0 && args[0] == "tools":
		failed, err = toolsOnly(args[1:])
	case len(args) > 0 && args[0] == "make-peer-corpus":
		err = makePeerCorpus(args[1:])
	case len(args) > 0 && args[0] == "make-directories":
		err = makeDirectories(args[1:])
	default:
		failed, err = runSuite(args)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "conformance:", err)
		return 2
	}
	if failed > 0 {
		return 1
	}
	return 0
}

// subcommands are the comparisons that take no flag other than -detcd, by name.
var subcommands = map[string]comparison{
	"addresses": addresses.Run, "dropin": dropin.Run, "monitor": monitor.Run, "peers": peers.Run, "starts": starts.Run, "signals": signals.Run, "quota": run.Quota, "locks": locks.Run,
	"packages": packages.Run, "proxies": proxies.Run, "gateway": gateway.Run, "api": api.Run, "handshakes": timeHandshakes,
}

type options struct {
	detcd, etcd, etcdctl string
	detcdutl, etcdutl    string
	seed                 uint64
	seeds, ops           int
	shrink, timeout      time.Duration
	keep, ctl, move      bool
	monitor, peers       bool
	mixed, clusters      bool
	starts, quota, users bool
	locks, packages      bool
	gateway, api, tools  bool
	certificates         bool
	jobs                 int
	replay, dir          string
}

func parse(args []string) (options, error) {
	var o options
	flags := flag.NewFlagSet("conformance", flag.ContinueOnError)
	flags.StringVar(&o.detcd, "detcd", "../../target/release/detcd", "path to detcd")
	flags.StringVar(&o.etcd, "etcd", "", "path to etcd (default: built from the module's dependencies)")
	flags.StringVar(&o.etcdctl, "etcdctl", "", "path to etcdctl (default: built from the module's dependencies)")
	flags.StringVar(&o.detcdutl, "detcdutl", "", "path to detcdutl (default: in the directory of detcd)")
	flags.StringVar(&o.etcdutl, "etcdutl", "", "path to etcdutl (default: built from the module's dependencies)")
	flags.BoolVar(&o.move, "move", true, "migrate data directories from etcd to detcd and back")
	flags.Uint64Var(&o.seed, "seed", 1, "first seed")
	flags.IntVar(&o.seeds, "seeds", 1, "number of seeds")
	flags.IntVar(&o.ops, "ops", 2000, "random operations per seed")
	flags.DurationVar(&o.shrink, "shrink", shrinkTimeout, "time limit for shrinking each failing sequence; 0 disables shrinking")
	flags.DurationVar(&o.timeout, "timeout", time.Hour, "time limit for the whole run")
	flags.BoolVar(&o.keep, "keep", false, "keep the data directories of a seed that failed")
	flags.BoolVar(&o.ctl, "ctl", true, "compare the output of etcdctl and HTTP probes")
	flags.BoolVar(&o.monitor, "monitor", true, "compare metrics, health checks and variables")
	flags.BoolVar(&o.peers, "peers", true, "compare the peer port, and run peer protocol tests in mixed clusters")
	flags.BoolVar(&o.mixed, "mixed", true, "run mixed clusters of etcd and detcd")
	flags.BoolVar(&o.clusters, "clusters", true, "compare responses to cluster administration requests")
	flags.BoolVar(&o.starts, "starts", true, "compare the handling of flags, environment variables, config files and signals")
	flags.BoolVar(&o.quota, "quota", true, "compare error precedence for requests with several errors")
	flags.BoolVar(&o.locks, "locks", true, "compare locks and elections")
	flags.BoolVar(&o.packages, "packages", true, "compare the results of the clientv3 helper packages")
	flags.BoolVar(&o.gateway, "gateway", true, "compare JSON gateway responses")
	flags.BoolVar(&o.api, "api", true, "call every method and route, and trigger every error")
	flags.BoolVar(&o.tools, "tools", true, "compare detcdctl and detcdutl with etcdctl and etcdutl")
	flags.BoolVar(&o.certificates, "certificates", true, "compare the verification of generated certificate chains")
	flags.BoolVar(&o.users, "users", true, "also run half as many operations as users with different permissions")
	flags.IntVar(&o.jobs, "jobs", 4, "number of concurrent comparisons")
	flags.StringVar(&o.replay, "replay", "", "replay this script instead of generating operations")
	flags.StringVar(&o.dir, "dir", "", "parent directory for data directories (default: the system's temporary directory)")
	if err := flags.Parse(args); err != nil {
		return o, err
	}
	if flags.NArg() > 0 {
		return o, fmt.Errorf("unexpected argument %q", flags.Arg(0))
	}
	return o, nil
}

func runSuite(args []string) (failed int, err error) {
	o, err := parse(args)
	if err != nil {
		return 0, err
	}
	ctx, cancel := runContext(o.timeout)
	defer cancel()
	if o.detcd, err = filepath.Abs(o.detcd); err != nil {
		return 0, err
	}
	if _, err := os.Stat(o.detcd); err != nil {
		return 0, fmt.Errorf("detcd binary not found: %w", err)
	}
	if o.etcd, err = tool(ctx, o.etcd, "etcd", "go.etcd.io/etcd/server/v3", "--version"); err != nil {
		return 0, err
	}
	root, err := os.MkdirTemp(o.dir, "conformance-")
	if err == nil {
		root, err = filepath.Abs(root)
	}
	if err != nil {
		return 0, err
	}
	config := run.Config{
		Binaries: pair.Binaries{Etcd: o.etcd, Detcd: o.detcd},
		Root:     root, Scripts: scripts, Ops: o.ops, Shrink: o.shrink, Keep: o.keep, Out: out,
	}
	score, err := score(ctx, o, config)
	if err != nil {
		return 0, err
	}
	if !o.keep || score.Failed == 0 {
		_ = os.RemoveAll(root)
	}
	out.printSummary(score.Passed, score.Failed)
	return score.Failed, nil
}

func score(ctx context.Context, o options, config run.Config) (total run.Score, err error) {
	if o.replay != "" {
		script, err := script.Read(o.replay)
		if err != nil {
			return total, err
		}
		return run.Replay(ctx, config, script), nil
	}
	if o.monitor { // counts slow operations, so it runs alone
		total.Add(runComparison(ctx, "monitor", monitor.Run, config.Binaries, config.Root))
	}
	all, err := units(ctx, o, config)
	if err != nil {
		return total, err
	}
	total.Add(runParallel(ctx, all, max(o.jobs, 1)))
	return total, nil
}

// runSubcommand runs one comparison from subcommands.
func runSubcommand(name string, args []string) (failed int, err error) {
	flags := flag.NewFlagSet(name, flag.ContinueOnError)
	detcd := flags.String("detcd", "../../target/release/detcd", "path to detcd")
	if err := flags.Parse(args); err != nil {
		return 0, err
	}
	return withBinaries(false, *detcd, func(ctx context.Context, binaries pair.Binaries, root string) run.Score {
		return runComparison(ctx, name, subcommands[name], binaries, root)
	})
}

// withBinaries locates both servers, runs one comparison in a temporary directory and prints the summary.
func withBinaries(keep bool, detcd string, compare func(context.Context, pair.Binaries, string) run.Score) (failed int, err error) {
	return inTempDir(keep, func(ctx context.Context, root string) (int, error) {
		binary, err := filepath.Abs(detcd)
		if err != nil {
			return 0, err
		}
		etcd, err := tool(ctx, "", "etcd", "go.etcd.io/etcd/server/v3", "--version")
		if err != nil {
			return 0, err
		}
		score := compare(ctx, pair.Binaries{Etcd: etcd, Detcd: binary}, root)
		out.printSummary(score.Passed, score.Failed)
		return score.Failed, nil
	})
}

// moveConfig locates the tools that only the migration tests need.
func moveConfig(ctx context.Context, o options, root string) (move.Config, error) {
	config := move.Config{Etcd: o.etcd, Detcd: o.detcd, Detcdutl: o.detcdutl, Root: root, Out: out}
	if config.Detcdutl == "" {
		config.Detcdutl = filepath.Join(filepath.Dir(o.detcd), "detcdutl")
	}
	var err error
	config.Etcdutl, err = tool(ctx, o.etcdutl, "etcdutl", "go.etcd.io/etcd/etcdutl/v3", "version")
	return config, err
}

func moveOnly(args []string) (failed int, err error) {
	flags := flag.NewFlagSet("move", flag.ContinueOnError)
	detcd := flags.String("detcd", "../../target/release/detcd", "path to detcd")
	only := flags.String("only", "", "only this kind of data directory (default all)")
	keep := flags.Bool("keep", false, "keep the data directories")
	older := olderFlag(flags)
	if err := flags.Parse(args); err != nil {
		return 0, err
	}
	return inTempDir(*keep, func(ctx context.Context, root string) (int, error) {
		binary, err := filepath.Abs(*detcd)
		if err != nil {
			return 0, err
		}
		etcd, err := tool(ctx, "", "etcd", "go.etcd.io/etcd/server/v3", "--version")
		if err != nil {
			return 0, err
		}
		config, err := moveConfig(ctx, options{detcd: binary, etcd: etcd}, root)
		if err != nil {
			return 0, err
		}
		config.Only, config.Keep, config.Older = *only, *keep, *older
		passed, failed := move.Run(ctx, config)
		out.printSummary(passed, failed)
		return failed, nil
	})
}

func olderFlag(flags *flag.FlagSet) *string {
	return flags.String("older", "", "absolute path to an older etcd that writes the data directories")
}

func makeDirectories(args []string) error {
	flags := flag.NewFlagSet("make-directories", flag.ContinueOnError)
	out := flags.String("out", "", "directory to write the cases to")
	only := flags.String("only", "", "only this kind of data directory (default all)")
	older := olderFlag(flags)
	if err := flags.Parse(args); err != nil {
		return err
	}
	if *out == "" {
		return fmt.Errorf("make-directories needs -out")
	}
	_, err := inTempDir(false, func(ctx context.Context, root string) (int, error) {
		etcd, err := tool(ctx, "", "etcd", "go.etcd.io/etcd/server/v3", "--version")
		if err != nil {
			return 0, err
		}
		config, err := moveConfig(ctx, options{etcd: etcd}, root)
		if err != nil {
			return 0, err
		}
		config.Only, config.Older = *only, *older
		return 0, move.Golden(ctx, config, *out)
	})
	return err
}

func makePeerCorpus(args []string) error {
	flags := flag.NewFlagSet("make-peer-corpus", flag.ContinueOnError)
	out := flags.String("out", "", "directory to write the messages and streams to")
	if err := flags.Parse(args); err != nil {
		return err
	}
	if *out == "" {
		return fmt.Errorf("make-peer-corpus needs -out")
	}
	ctx, cancel := runContext(time.Minute)
	defer cancel()
	return peers.Golden(ctx, *out)
}

func inTempDir(keep bool, work func(context.Context, string) (int, error)) (int, error) {
	ctx, cancel := runContext(time.Hour)
	defer cancel()
	root, err := os.MkdirTemp("", "conformance-")
	if err != nil {
		return 0, err
	}
	if keep {
		fmt.Println("data directories are in", root)
	} else {
		defer os.RemoveAll(root)
	}
	return work(ctx, root)
}

// runContext returns a context that is canceled on timeout, SIGINT or SIGTERM. Cancellation kills all servers, which
// unblocks any code waiting for one.
func runContext(limit time.Duration) (context.Context, context.CancelFunc) {
	timed, cancel := context.WithTimeout(context.Background(), limit)
	ctx, stop := signal.NotifyContext(timed, os.Interrupt, syscall.SIGTERM)
	context.AfterFunc(ctx, process.KillAll)
	return ctx, func() { stop(); cancel() }
}

// tool returns the path of an etcd binary: the override, a previously built one, or a fresh build.
func tool(ctx context.Context, override, name, source, versionFlag string) (string, error) {
	path := override
	if path == "" {
		path = filepath.Join("bin", name)
		if !hasPinnedVersion(ctx, path, versionFlag) {
			fmt.Printf("building %s %s\n", name, etcdVersion)
			build := exec.CommandContext(ctx, "go", "build", "-o", path, source)
			build.Stdout, build.Stderr = os.Stdout, os.Stderr
			if err := build.Run(); err != nil {
				return "", fmt.Errorf("build %s: %w", name, err)
			}
		}
	}
	if !hasPinnedVersion(ctx, path, versionFlag) {
		return "", fmt.Errorf("%s is not version %s", path, etcdVersion)
	}
	return filepath.Abs(path)
}

func hasPinnedVersion(ctx context.Context, path, versionFlag string) bool {
	absolute, err := filepath.Abs(path)
	if err != nil {
		return false
	}
	out, err := exec.CommandContext(ctx, absolute, versionFlag).Output()
	return err == nil && strings.Contains(strings.ToLower(string(out)), "version: "+etcdVersion)
}

func makeCorpus(args []string) error {
	flags := flag.NewFlagSet("make-corpus", flag.ContinueOnError)
	out := flags.String("out", "", "directory to write the cases to")
	serverWAL := flags.String("server-wal", "", "WAL directory of a stopped etcd, added as an extra case")
	if err := flags.Parse(args); err != nil {
		return err
	}
	if *out == "" {
		return fmt.Errorf("make-corpus needs -out")
	}
	cases, err := files.MakeCorpus(*out, *serverWAL)
	if err != nil {
		return err
	}
	fmt.Printf("%d cases in %s\n", cases, *out)
	return nil
}

func readWAL(args []string) error {
	if len(args) != 1 {
		return fmt.Errorf("read-wal needs one WAL directory")
	}
	log, err := files.Read(args[0])
	if err != nil {
		return err
	}
	text, err := files.Describe(log)
	fmt.Print(text)
	return err
}

// Command conformance compares detcd with the real etcd.
//
//	conformance [flags]                  seeds of random operations, etcdctl, the logs
//	conformance -replay FILE [flags]     repeats a script that an earlier run wrote
//	conformance monitor [flags]          metrics, health checks and variables
//	conformance addresses [flags]        what each address serves, and to whom
//	conformance starts [flags]           what comes of flags, variables and files
//	conformance dropin [flags]           clients, start lines, runbooks, rollback and maintenance
//	conformance signals [flags]          what signals do
//	conformance quota [flags]            requests that are wrong in more than one way
//	conformance locks [flags]            locks, elections, and the client's package for both
//	conformance packages [flags]         what the client's other packages tell
//	conformance gateway [flags]          requests in JSON, over HTTP and WebSocket
//	conformance api [flags]              every method, every route, every error
//	conformance move [flags]             data directories from etcd to detcd and back
//	conformance peers [flags]            the peers' port, and clusters of both
//	conformance mixed [flags]            operations through clusters of both
//	conformance users [flags]            operations by users with different rights
//	conformance tools [flags]            detcdctl and detcdutl beside etcdctl and etcdutl
//	conformance certificates [flags]     verdicts on generated certificate chains
//	conformance handshakes [flags]       the duration of a TLS 1.3 handshake
//	conformance make-corpus -out DIR     logs for detcd's own tests, judged by etcd's code
//	conformance make-directories -out DIR  data directories for detcd's own tests
//	conformance make-peer-corpus -out DIR  messages and streams of members for detcd's own tests
//	conformance read-wal DIR             what etcd's code reads from one log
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
	"detcd.io/conformance/internal/run"
	"detcd.io/conformance/internal/script"
	"detcd.io/conformance/internal/signals"
	"detcd.io/conformance/internal/starts"
)

const (
	scripts      = "bin" // where differences are written
	shrinkWithin = 2 * time.Minute
)

// The version of the oracle. go.mod pins it; a binary given by a flag must agree.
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
	case len(args) > 0 && alone[args[0]] != nil:
		failed, err = onlyOne(args[0], args[1:])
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
		failed, err = conform(args)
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

// alone are comparisons that a word asks for.
var alone = map[string]comparison{
	"addresses": addresses.Run, "dropin": dropin.Run, "monitor": monitor.Run, "peers": peers.Run, "starts": starts.Run, "signals": signals.Run, "quota": run.Quota, "locks": locks.Run,
	"packages": packages.Run, "gateway": gateway.Run, "api": api.Run, "handshakes": timeHandshakes,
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
	flags.StringVar(&o.detcd, "detcd", "../../target/release/detcd", "the server to compare")
	flags.StringVar(&o.etcd, "etcd", "", "the real etcd; empty builds it from the module's dependencies")
	flags.StringVar(&o.etcdctl, "etcdctl", "", "the real etcdctl; empty builds it")
	flags.StringVar(&o.detcdutl, "detcdutl", "", "detcd's offline tool; empty is the one beside detcd")
	flags.StringVar(&o.etcdutl, "etcdutl", "", "the real etcdutl; empty builds it")
	flags.BoolVar(&o.move, "move", true, "take data directories from etcd to detcd and back")
	flags.Uint64Var(&o.seed, "seed", 1, "first seed")
	flags.IntVar(&o.seeds, "seeds", 1, "number of seeds")
	flags.IntVar(&o.ops, "ops", 2000, "drawn operations per seed")
	flags.DurationVar(&o.shrink, "shrink", shrinkWithin, "longest search for a smaller sequence, per difference; 0 does not search")
	flags.DurationVar(&o.timeout, "timeout", time.Hour, "longest time for everything")
	flags.BoolVar(&o.keep, "keep", false, "keep the data directories of a seed that failed")
	flags.BoolVar(&o.ctl, "ctl", true, "compare what etcdctl and HTTP probes print")
	flags.BoolVar(&o.monitor, "monitor", true, "compare metrics, health checks and variables")
	flags.BoolVar(&o.peers, "peers", true, "compare the peers' port, and run clusters of both")
	flags.BoolVar(&o.mixed, "mixed", true, "run clusters of both kinds")
	flags.BoolVar(&o.clusters, "clusters", true, "compare what operators of clusters are answered")
	flags.BoolVar(&o.starts, "starts", true, "compare what comes of flags, variables, files and signals")
	flags.BoolVar(&o.quota, "quota", true, "compare errors of requests that are wrong in more than one way")
	flags.BoolVar(&o.locks, "locks", true, "compare locks and elections")
	flags.BoolVar(&o.packages, "packages", true, "compare what the client's helper packages tell")
	flags.BoolVar(&o.gateway, "gateway", true, "compare answers in JSON")
	flags.BoolVar(&o.api, "api", true, "call every method and route, and bring about every error")
	flags.BoolVar(&o.tools, "tools", true, "compare detcdctl and detcdutl with etcdctl and etcdutl")
	flags.BoolVar(&o.certificates, "certificates", true, "compare verdicts on generated certificate chains")
	flags.BoolVar(&o.users, "users", true, "give half as many operations in the names of users with different rights, too")
	flags.IntVar(&o.jobs, "jobs", 4, "comparisons at a time")
	flags.StringVar(&o.replay, "replay", "", "repeat this script instead of drawing operations")
	flags.StringVar(&o.dir, "dir", "", "where to put data directories; empty is the system's temporary directory")
	if err := flags.Parse(args); err != nil {
		return o, err
	}
	if flags.NArg() > 0 {
		return o, fmt.Errorf("what is %q?", flags.Arg(0))
	}
	return o, nil
}

func conform(args []string) (failed int, err error) {
	o, err := parse(args)
	if err != nil {
		return 0, err
	}
	ctx, cancel := bounded(o.timeout)
	defer cancel()
	if o.detcd, err = filepath.Abs(o.detcd); err != nil {
		return 0, err
	}
	if _, err := os.Stat(o.detcd); err != nil {
		return 0, fmt.Errorf("no detcd to compare: %w", err)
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
	out.sum(score.Passed, score.Failed)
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
	if o.monitor { // counts what was slow, so it comes alone
		total.Add(told(ctx, "monitor", monitor.Run, config.Binaries, config.Root))
	}
	all, err := units(ctx, o, config)
	if err != nil {
		return total, err
	}
	total.Add(sideBySide(ctx, all, max(o.jobs, 1)))
	return total, nil
}

// onlyOne makes one comparison of both servers.
func onlyOne(name string, args []string) (failed int, err error) {
	flags := flag.NewFlagSet(name, flag.ContinueOnError)
	detcd := flags.String("detcd", "../../target/release/detcd", "the server to compare")
	if err := flags.Parse(args); err != nil {
		return 0, err
	}
	return paired(false, *detcd, func(ctx context.Context, binaries pair.Binaries, root string) run.Score {
		return told(ctx, name, alone[name], binaries, root)
	})
}

// paired finds both servers, makes one comparison of them in a directory of its own, and sums it up.
func paired(keep bool, detcd string, compare func(context.Context, pair.Binaries, string) run.Score) (failed int, err error) {
	return inTemporary(keep, func(ctx context.Context, root string) (int, error) {
		binary, err := filepath.Abs(detcd)
		if err != nil {
			return 0, err
		}
		etcd, err := tool(ctx, "", "etcd", "go.etcd.io/etcd/server/v3", "--version")
		if err != nil {
			return 0, err
		}
		score := compare(ctx, pair.Binaries{Etcd: etcd, Detcd: binary}, root)
		out.sum(score.Passed, score.Failed)
		return score.Failed, nil
	})
}

// moveConfig finds the tools that only moving needs.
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
	detcd := flags.String("detcd", "../../target/release/detcd", "the server to compare")
	only := flags.String("only", "", "one kind of directory; empty is all")
	keep := flags.Bool("keep", false, "keep the data directories")
	older := olderFlag(flags)
	if err := flags.Parse(args); err != nil {
		return 0, err
	}
	return inTemporary(*keep, func(ctx context.Context, root string) (int, error) {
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
		out.sum(passed, failed)
		return failed, nil
	})
}

func olderFlag(flags *flag.FlagSet) *string {
	return flags.String("older", "", "an etcd of an earlier version, by its whole path, that writes the directories")
}

func makeDirectories(args []string) error {
	flags := flag.NewFlagSet("make-directories", flag.ContinueOnError)
	out := flags.String("out", "", "directory to write the cases to")
	only := flags.String("only", "", "one kind of directory; empty is all")
	older := olderFlag(flags)
	if err := flags.Parse(args); err != nil {
		return err
	}
	if *out == "" {
		return fmt.Errorf("make-directories needs -out")
	}
	_, err := inTemporary(false, func(ctx context.Context, root string) (int, error) {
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
	ctx, cancel := bounded(time.Minute)
	defer cancel()
	return peers.Golden(ctx, *out)
}

func inTemporary(keep bool, work func(context.Context, string) (int, error)) (int, error) {
	ctx, cancel := bounded(time.Hour)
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

// bounded is a context that ends with the time or with a signal. Then no server
// may live on: what waits for one sees it end.
func bounded(limit time.Duration) (context.Context, context.CancelFunc) {
	timed, cancel := context.WithTimeout(context.Background(), limit)
	ctx, stop := signal.NotifyContext(timed, os.Interrupt, syscall.SIGTERM)
	context.AfterFunc(ctx, process.KillAll)
	return ctx, func() { stop(); cancel() }
}

// tool returns the path of a real etcd program: the given one, the one built before, or a new one.
func tool(ctx context.Context, given, name, source, versionFlag string) (string, error) {
	path := given
	if path == "" {
		path = filepath.Join("bin", name)
		if !rightVersion(ctx, path, versionFlag) {
			fmt.Printf("building %s %s\n", name, etcdVersion)
			build := exec.CommandContext(ctx, "go", "build", "-o", path, source)
			build.Stdout, build.Stderr = os.Stdout, os.Stderr
			if err := build.Run(); err != nil {
				return "", fmt.Errorf("build %s: %w", name, err)
			}
		}
	}
	if !rightVersion(ctx, path, versionFlag) {
		return "", fmt.Errorf("%s is not of version %s", path, etcdVersion)
	}
	return filepath.Abs(path)
}

func rightVersion(ctx context.Context, path, versionFlag string) bool {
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
	serverWAL := flags.String("server-wal", "", "the log of a stopped real etcd, to add as one more case")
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
		return fmt.Errorf("read-wal needs the directory of one log")
	}
	log, err := files.Read(args[0])
	if err != nil {
		return err
	}
	text, err := files.Describe(log)
	fmt.Print(text)
	return err
}

package upstream

import (
	"bytes"
	"context"
	_ "embed"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"detcd.io/conformance/internal/process"
)

const (
	kubernetesVersion = "v0.38.0"
	// These modules need Go 1.27. The rest of the harness keeps the Go of etcd's release.
	kubernetesToolchain = "go1.27.5"
)

// kubernetesPackage is a package whose tests use etcd.
type kubernetesPackage struct{ module, dir string }

func (p kubernetesPackage) String() string { return p.module + "/" + p.dir }

// The tests of apiserver start a server each. Those of apiextensions-apiserver share one.
var kubernetesPackages = []kubernetesPackage{
	{"apiserver", "pkg/storage/etcd3"},
	{"apiserver", "pkg/storage/storagebackend/factory"},
	{"apiserver", "pkg/storage/cacher"},
	{"apiserver", "pkg/storage/cacher/delegator"},
	{"apiserver", "pkg/registry/generic/registry"},
	{"apiextensions-apiserver", "test/integration"},
	{"apiextensions-apiserver", "test/integration/conversion"},
}

//go:embed testdata/external_server.go
var externalServer []byte

// RunKubernetes runs Kubernetes' tests against etcd, to learn which of them pass on this machine, and then against
// detcd. It returns an error if any of those does not pass with detcd. Config.Only selects packages.
func RunKubernetes(ctx context.Context, config Config, etcd string) error {
	packages := slices.DeleteFunc(slices.Clone(kubernetesPackages), func(p kubernetesPackage) bool {
		return !config.Only.MatchString(p.String())
	})
	if len(packages) == 0 {
		return fmt.Errorf("no package matches %q: there are %v", config.Only, kubernetesPackages)
	}
	var worse []string
	for _, pkg := range packages {
		if err := pkg.build(ctx, config); err != nil {
			return err
		}
		withEtcd, err := pkg.run(ctx, config, "etcd", etcd)
		if err != nil {
			return err
		}
		withDetcd, err := pkg.run(ctx, config, "detcd", config.Detcd)
		if err != nil {
			return err
		}
		if len(withEtcd.with(passed)) == 0 {
			return fmt.Errorf("no test of %s passed with etcd", pkg)
		}
		for _, name := range withDetcd.worseThan(withEtcd) {
			worse = append(worse, pkg.String()+"/"+name)
		}
	}
	if len(worse) > 0 {
		return fmt.Errorf("these tests pass only with etcd:\n%s", strings.Join(worse, "\n"))
	}
	return ctx.Err()
}

// moduleCopy is the directory of the module's copy. It ends with the module's import path.
func (p kubernetesPackage) moduleCopy(config Config) string {
	return filepath.Join(config.Dir, "k8s.io", p.module)
}

func (p kubernetesPackage) source(config Config) string {
	return filepath.Join(p.moduleCopy(config), p.dir)
}

func (p kubernetesPackage) program(config Config) string {
	return filepath.Join(p.source(config), "package.test")
}

func (p kubernetesPackage) build(ctx context.Context, config Config) error {
	if err := copyKubernetesModule(ctx, p.module, p.moduleCopy(config)); err != nil {
		return err
	}
	// Without -trimpath, the build cache would miss for each new copy.
	_, err := kubernetesGo(ctx, p.source(config), "test", "-c", "-trimpath", "-vet=off", "-o", p.program(config))
	return err
}

// copyKubernetesModule makes a writable copy, unless it exists. Its tests write files, and apiserver needs a change.
func copyKubernetesModule(ctx context.Context, module, to string) error {
	if _, err := os.Stat(to); err == nil {
		return nil
	}
	if err := os.MkdirAll(filepath.Dir(to), 0o755); err != nil {
		return err
	}
	text, err := kubernetesGo(ctx, filepath.Dir(to), "mod", "download", "-json", "k8s.io/"+module+"@"+kubernetesVersion)
	if err != nil {
		return err
	}
	var downloaded struct{ Dir string }
	if err := json.Unmarshal(text, &downloaded); err != nil {
		return err
	}
	if err := os.CopyFS(to, os.DirFS(downloaded.Dir)); err != nil || module != "apiserver" {
		return err
	}
	return useExternalServer(filepath.Join(to, "pkg/storage/etcd3/testserver"))
}

// useExternalServer makes the package in dir start a process instead of an embedded etcd.
func useExternalServer(dir string) error {
	path := filepath.Join(dir, "test_server.go")
	source, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	for embedded, external := range map[string]string{
		"embed.StartEtcd(cfg)": "startExternal(t, cfg)",
		"*embed.Etcd":          "*externalEtcd",
	} {
		// Otherwise the tests would pass without ever using detcd.
		if !bytes.Contains(source, []byte(embedded)) {
			return fmt.Errorf("%s no longer contains %s", path, embedded)
		}
		source = bytes.ReplaceAll(source, []byte(embedded), []byte(external))
	}
	return errors.Join(
		os.WriteFile(path, source, 0o644),
		os.WriteFile(filepath.Join(dir, "external_server.go"), externalServer, 0o644),
	)
}

func kubernetesGo(ctx context.Context, dir string, args ...string) ([]byte, error) {
	command := exec.CommandContext(ctx, "go", args...)
	command.Dir, command.Stderr = dir, os.Stderr
	command.Env = append(os.Environ(), "GOTOOLCHAIN="+kubernetesToolchain, "GOROOT=", "GOWORK=off")
	text, err := command.Output()
	if err != nil {
		return nil, fmt.Errorf("%s: %w", command, err)
	}
	return text, nil
}

// run runs the package's tests against one server program, and keeps their output in a log.
func (p kubernetesPackage) run(ctx context.Context, config Config, name, server string) (verdicts, error) {
	prefix := filepath.Join(config.Dir, strings.ReplaceAll(p.String(), "/", "-")+"-"+name)
	shared := process.New(name, server, prefix)
	if err := shared.Start(); err != nil {
		return nil, err
	}
	defer shared.Kill()
	command := exec.CommandContext(ctx, p.program(config), "-test.v", "-test.timeout="+config.Timeout.String())
	command.Dir = p.source(config)
	command.Env = append(process.CleanEnv(), "DETCD_SERVER_UNDER_TEST="+server, "KUBE_INTEGRATION_ETCD_URL="+shared.URL())
	// With -trimpath, a test knows only its import path. It finds its certificates through Bazel's variables.
	command.Env = append(command.Env, "TEST_SRCDIR="+config.Dir, "TEST_WORKSPACE=.")
	// The verdicts show each failure, and a test that a panic or the timeout cuts short has none.
	text, _ := command.CombinedOutput()
	results := parseVerdicts(string(text))
	fmt.Printf("%s with %s: %d passed, %d skipped, %d failed %v\n", p, name,
		len(results.with(passed)), len(results.with(skipped)), len(results.with(failed)), results.with(failed))
	return results, os.WriteFile(prefix+".log", text, 0o644)
}

// verdicts maps tests and subtests to their results.
type verdicts map[string]verdict

var verdictLine = regexp.MustCompile(`(?m)^ *--- (PASS|SKIP|FAIL): (\S+) \(`)

func parseVerdicts(output string) verdicts {
	results := verdicts{}
	for _, match := range verdictLine.FindAllStringSubmatch(output, -1) {
		results[match[2]] = map[string]verdict{"PASS": passed, "SKIP": skipped, "FAIL": failed}[match[1]]
	}
	return results
}

func (v verdicts) with(wanted verdict) []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(v)), func(name string) bool { return v[name] != wanted })
}

// worseThan returns the tests that passed in the reference and not here. A subtest that is missing here counts only
// through its test, because the names of some subtests differ between runs.
func (v verdicts) worseThan(reference verdicts) []string {
	return slices.DeleteFunc(reference.with(passed), func(name string) bool {
		result, hasRun := v[name]
		return result == passed || !hasRun && strings.Contains(name, "/")
	})
}

package alerts

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"time"

	"github.com/prometheus/common/model"
	"sigs.k8s.io/yaml"
)

// mixinModule contains etcd's published rules, in contrib/mixin.
const mixinModule = "go.etcd.io/etcd/v3@v3.7.3"

// The rule files that every Prometheus loads.
const (
	detcdShortened = "ours-shortened.yml"
	etcdShortened  = "etcds-shortened.yml"
	etcdUnchanged  = "etcds-unchanged.yml"
)

// Range windows must still span several scrapes. `for` durations can shrink further.
const (
	windowDivisor = 30
	forDivisor    = 150
)

var (
	windows    = regexp.MustCompile(`\[[0-9smhd:]+\]|offset \w+`)
	forClauses = regexp.MustCompile(`(?m)^[ -]*for: \w+$`)
	durations  = regexp.MustCompile(`(\d+[smhd])+`)
	names      = regexp.MustCompile(`(?m)^[ -]*alert: (\w+)$`)
)

func writeRules(ctx context.Context, shipped, dir string) error {
	detcdRules, err := os.ReadFile(filepath.Join(shipped, "alerts.yml"))
	if err != nil {
		return err
	}
	etcdRules, err := mixin(ctx, dir)
	if err != nil {
		return err
	}
	write := func(name, text string) error { return os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600) }
	return errors.Join(
		checkFaultCoverage(string(detcdRules)), checkFaultCoverage(etcdRules),
		write(detcdShortened, shorten(string(detcdRules))), write(etcdShortened, shorten(etcdRules)), write(etcdUnchanged, etcdRules),
	)
}

// checkFaultCoverage fails if a rule has no fault that raises it, so that no untested rule is shipped.
func checkFaultCoverage(rules string) error {
	for _, match := range names.FindAllStringSubmatch(rules, -1) {
		raises := func(f fault) bool {
			return slices.Contains(f.detcdAlerts, match[1]) || slices.Contains(f.etcdAlerts, match[1])
		}
		if !slices.ContainsFunc(faults, raises) {
			return fmt.Errorf("no fault raises %s: add one to internal/alerts/faults.go", match[1])
		}
	}
	return nil
}

// shorten scales down range windows, offsets and `for` durations. Thresholds are unchanged.
func shorten(rules string) string {
	return divide(divide(rules, windows, windowDivisor), forClauses, forDivisor)
}

func divide(text string, pattern *regexp.Regexp, divisor time.Duration) string {
	return pattern.ReplaceAllStringFunc(text, func(match string) string {
		return durations.ReplaceAllStringFunc(match, func(literal string) string {
			duration, err := model.ParseDuration(literal)
			if err != nil {
				return literal // Prometheus reports the syntax error
			}
			return model.Duration(max(time.Duration(duration)/divisor, interval)).String()
		})
	})
}

// mixin downloads etcd's rules and renders them with their default configuration.
func mixin(ctx context.Context, dir string) (string, error) {
	// Run outside this module, so that its go.sum is not modified.
	moduleJSON, err := output(ctx, dir, "go", "mod", "download", "-json", mixinModule)
	if err != nil {
		return "", err
	}
	var module struct{ Dir string }
	if err := json.Unmarshal(moduleJSON, &module); err != nil {
		return "", err
	}
	const program = `((import "config.libsonnet") + (import "alerts/alerts.libsonnet")).prometheusAlerts`
	rendered, err := output(ctx, filepath.Join(module.Dir, "contrib", "mixin"), "jsonnet", "-e", program)
	if err != nil {
		return "", err
	}
	rules, err := yaml.JSONToYAML(rendered)
	return string(rules), err
}

func output(ctx context.Context, dir, program string, args ...string) ([]byte, error) {
	command := exec.CommandContext(ctx, program, args...)
	command.Dir, command.Stderr = dir, os.Stderr
	out, err := command.Output()
	if err != nil {
		return nil, fmt.Errorf("%s: %w\n%s", command, err, out)
	}
	return out, nil
}

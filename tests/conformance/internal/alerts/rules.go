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

// mixinModule has the rules that etcd publishes, in contrib/mixin.
const mixinModule = "go.etcd.io/etcd/v3@v3.7.3"

// The files of rules that every Prometheus loads.
const (
	oursShortened  = "ours-shortened.yml"
	etcdsShortened = "etcds-shortened.yml"
	etcdsUnchanged = "etcds-unchanged.yml"
)

// Windows must still hold several scrapes. What a rule waits for can shrink more.
const (
	windowsBy = 30
	waitsBy   = 150
)

var (
	windows   = regexp.MustCompile(`\[[0-9smhd:]+\]|offset \w+`)
	waits     = regexp.MustCompile(`(?m)^[ -]*for: \w+$`)
	durations = regexp.MustCompile(`(\d+[smhd])+`)
	names     = regexp.MustCompile(`(?m)^[ -]*alert: (\w+)$`)
)

func writeRules(ctx context.Context, shipped, dir string) error {
	ours, err := os.ReadFile(filepath.Join(shipped, "alerts.yml"))
	if err != nil {
		return err
	}
	etcds, err := mixin(ctx, dir)
	if err != nil {
		return err
	}
	write := func(name, text string) error { return os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600) }
	return errors.Join(
		allHaveFaults(string(ours)), allHaveFaults(etcds),
		write(oursShortened, shorten(string(ours))), write(etcdsShortened, shorten(etcds)), write(etcdsUnchanged, etcds),
	)
}

// allHaveFaults keeps a rule from being shipped that nobody has seen fire.
func allHaveFaults(rules string) error {
	for _, match := range names.FindAllStringSubmatch(rules, -1) {
		raises := func(f fault) bool { return slices.Contains(f.ours, match[1]) || slices.Contains(f.etcds, match[1]) }
		if !slices.ContainsFunc(faults, raises) {
			return fmt.Errorf("no fault raises %s: add one to internal/alerts/faults.go", match[1])
		}
	}
	return nil
}

// shorten changes times of looking back and of waiting, and no threshold.
func shorten(rules string) string {
	return divide(divide(rules, windows, windowsBy), waits, waitsBy)
}

func divide(text string, places *regexp.Regexp, by time.Duration) string {
	return places.ReplaceAllStringFunc(text, func(place string) string {
		return durations.ReplaceAllStringFunc(place, func(written string) string {
			long, err := model.ParseDuration(written)
			if err != nil {
				return written // Prometheus says what is wrong with it
			}
			return model.Duration(max(time.Duration(long)/by, interval)).String()
		})
	})
}

// mixin fetches etcd's rules and renders them with their own defaults.
func mixin(ctx context.Context, dir string) (string, error) {
	// Outside of our module, whose go.sum is to stay as it is.
	told, err := output(ctx, dir, "go", "mod", "download", "-json", mixinModule)
	if err != nil {
		return "", err
	}
	var module struct{ Dir string }
	if err := json.Unmarshal(told, &module); err != nil {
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

func output(ctx context.Context, dir, program string, words ...string) ([]byte, error) {
	command := exec.CommandContext(ctx, program, words...)
	command.Dir, command.Stderr = dir, os.Stderr
	out, err := command.Output()
	if err != nil {
		return nil, fmt.Errorf("%s: %w\n%s", command, err, out)
	}
	return out, nil
}

package starts

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"regexp"
	"slices"
	"strings"

	"detcd.io/conformance/internal/process"
)

var flagLine = regexp.MustCompile(`(?m)^  --([a-z0-9-]+)`)

// flagsOf returns the flags listed by etcd --help.
func flagsOf(ctx context.Context, etcd string) ([]string, error) {
	command := exec.CommandContext(ctx, etcd, "--help")
	command.Env = process.CleanEnv()
	text, err := command.CombinedOutput()
	if err != nil {
		return nil, fmt.Errorf("etcd --help: %w", err)
	}
	var names []string
	for _, found := range flagLine.FindAllStringSubmatch(string(text), -1) {
		names = append(names, found[1])
	}
	const minFlags = 100
	if len(names) < minFlags {
		return nil, errors.New("too few flags found in etcd --help")
	}
	slices.Sort(names)
	return slices.Compact(names), nil
}

// defaultPortFlags default to ports that the test does not own.
var defaultPortFlags = []string{"listen-client-urls", "listen-peer-urls"}

// emptyFlags passes each flag with an empty value, as templates do for unused options.
func emptyFlags(names []string) []attempt {
	var all []attempt
	for _, name := range names {
		if !slices.Contains(defaultPortFlags, name) {
			all = append(all, attempt{name: "--" + name + "=", flags: []string{"--" + name + "="}, isEmpty: true})
		}
	}
	return all
}

// emptyVariables sets to "" every environment variable whose flag is not on the command line.
func emptyVariables(names []string) attempt {
	all := attempt{name: "all variables empty"}
	all.args = func(_ *process.Member, defaults []string) ([]string, error) { return defaults, nil }
	for _, name := range names {
		if !slices.Contains(commonFlags, name) {
			all.env = append(all.env, "ETCD_"+strings.ToUpper(strings.ReplaceAll(name, "-", "_"))+"=")
		}
	}
	return all
}

// commonFlags are on every command line.
var commonFlags = []string{
	"name", "data-dir", "listen-client-urls", "advertise-client-urls", "listen-peer-urls", "initial-advertise-peer-urls",
	"initial-cluster", "initial-cluster-state", "initial-cluster-token",
}

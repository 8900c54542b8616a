package tools

import (
	"context"
	"fmt"
	"os/exec"
	"regexp"
	"slices"
	"strings"

	"detcd.io/conformance/internal/process"
)

var (
	commandLists = regexp.MustCompile(`(?m)^\S.* [Cc]ommands:?\n(  .*\n)+`)
	commandName  = regexp.MustCompile(`(?m)^  ([a-z-]+) `)
	flagName     = regexp.MustCompile(`(?m)^ +(?:(-\w), )?(--[a-z-]+)`)
)

// uncovered returns the commands and flags in a tool's help, from this command down, that no case uses.
func uncovered(ctx context.Context, tool string, path, lines []string) (missing []string) {
	name, args := strings.Join(path, " "), append(slices.Clone(path[1:]), "--help")
	if !isUsed(lines, name, "") {
		missing = append(missing, "no case uses "+name)
	}
	if name == "ctl options" { // prints the flags of all commands
		name, args = "ctl", path[1:]
	}
	command := exec.CommandContext(ctx, tool, args...)
	command.Env = process.CleanEnv()
	help, err := command.CombinedOutput()
	commands, flags := parseHelp(string(help))
	if err != nil || len(path) == 1 && len(commands) == 0 {
		return []string{fmt.Sprintf("failed to read the help of %s: %v\n%s", name, err, help)}
	}
	for _, flag := range flags {
		if !isUsed(lines, name, flag) {
			missing = append(missing, fmt.Sprintf("no case uses %s %s", name, flag))
		}
	}
	for _, subcommand := range commands {
		missing = append(missing, uncovered(ctx, tool, append(slices.Clone(path), subcommand), lines)...)
	}
	return missing
}

// parseHelp omits inherited flags, which count for the command that defines them.
func parseHelp(help string) (commands, flags []string) {
	help, _, _ = strings.Cut(help, "Global Flags:")
	for _, found := range commandName.FindAllStringSubmatch(strings.Join(commandLists.FindAllString(help, -1), ""), -1) {
		commands = append(commands, found[1])
	}
	for _, found := range flagName.FindAllStringSubmatch(help, -1) {
		if found[2] != "--help" {
			flags = append(flags, strings.Fields(found[1]+" "+found[2])...)
		}
	}
	return commands, flags
}

func isUsed(lines []string, command, flag string) bool {
	if flag != "" {
		command += `( [^;|]*)? ` + flag
	}
	return slices.ContainsFunc(lines, regexp.MustCompile(`\b`+command+`([ =;]|$)`).MatchString)
}

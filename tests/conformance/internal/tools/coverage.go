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

// uncovered names the commands and flags in a tool's help, from this command down, that no case uses.
func uncovered(ctx context.Context, tool string, path, lines []string) (missing []string) {
	name, words := strings.Join(path, " "), append(slices.Clone(path[1:]), "--help")
	if !isUsed(lines, name, "") {
		missing = append(missing, "no case has "+name)
	}
	if name == "ctl options" { // prints the flags of all commands
		name, words = "ctl", path[1:]
	}
	command := exec.CommandContext(ctx, tool, words...)
	command.Env = process.CleanEnv()
	help, err := command.CombinedOutput()
	commands, flags := offered(string(help))
	if err != nil || len(path) == 1 && len(commands) == 0 {
		return []string{fmt.Sprintf("the help of %s cannot be read: %v\n%s", name, err, help)}
	}
	for _, flag := range flags {
		if !isUsed(lines, name, flag) {
			missing = append(missing, fmt.Sprintf("no case has %s %s", name, flag))
		}
	}
	for _, below := range commands {
		missing = append(missing, uncovered(ctx, tool, append(slices.Clone(path), below), lines)...)
	}
	return missing
}

// offered leaves out inherited flags, which count where they come from.
func offered(help string) (commands, flags []string) {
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

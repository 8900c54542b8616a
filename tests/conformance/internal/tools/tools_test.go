package tools

import (
	"slices"
	"testing"
)

func TestParseHelp(t *testing.T) {
	commands, flags := parseHelp("Usage:\n  etcdctl [command]\n\nUtility commands\n  make-mirror Makes\n\n" +
		"Flags:\n  -h, --help\n  -l, --listen\n      --rev int\n\nGlobal Flags:\n      --timeout\n")
	if !slices.Equal(commands, []string{"make-mirror"}) || !slices.Equal(flags, []string{"-l", "--listen", "--rev"}) {
		t.Fatal(commands, flags)
	}
}

func TestFlagCoverageIsPerCommand(t *testing.T) {
	lines := []string{"ctl get a --keys-only; ctl del a --prefix"}
	if !isUsed(lines, "ctl del", "--prefix") || isUsed(lines, "ctl get", "--prefix") || isUsed(lines, "ctl", "--key") {
		t.Fatal(lines)
	}
}

func TestAgreeIgnoresOnlyHintsAndMaskedText(t *testing.T) {
	theirs := result{1, "took 1.5ms\n", "Error: no\n"}
	for ours, want := range map[result]bool{
		{1, "took 20µs\n", "Error: no\nHint: yes\n"}: true,
		{2, "took 1.5ms\n", "Error: no\n"}:           false,
		{1, "took 1.5ms", "Error: no\n"}:             false,
		{1, "took 1.5ms\n", "Error: never\n"}:        false,
	} {
		if agree(theirs, ours, times) != want {
			t.Error(ours)
		}
	}
}

package signals

import (
	"errors"
	"os"
	"strings"
	"syscall"
	"testing"
)

func TestOnlyDocumentedSignalDifferenceIsAllowed(t *testing.T) {
	text, err := os.ReadFile("../../../../docs/reference/compatibility.md")
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		t.Fatal(err)
	}
	if !strings.Contains(string(text), "`"+KnownDifference+"`") {
		t.Errorf("docs/reference/compatibility.md does not list `%s`", KnownDifference)
	}
	const stacks = "exits with exit status 2"
	if !isKnownDifference(syscall.SIGQUIT, stacks, "exits with signal: quit (core dumped)") {
		t.Error("a core dump instead of a stack dump was reported as a difference")
	}
	if isKnownDifference(syscall.SIGQUIT, stacks, "keeps running") || isKnownDifference(syscall.SIGUSR1, stacks, "exits with signal: user defined signal 1") {
		t.Error("another outcome or signal was accepted as the known difference")
	}
}

package signals

import (
	"errors"
	"os"
	"strings"
	"syscall"
	"testing"
)

func TestOnlyTheDocumentedDifferenceIsLeftOut(t *testing.T) {
	text, err := os.ReadFile("../../../../docs/reference/compatibility.md")
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		t.Fatal(err)
	}
	if !strings.Contains(string(text), "`"+OnPurpose+"`") {
		t.Errorf("docs/reference/compatibility.md does not list `%s`", OnPurpose)
	}
	const stacks = "ends with exit status 2"
	if !isDefault(syscall.SIGQUIT, stacks, "ends with signal: quit (core dumped)") {
		t.Error("a core file instead of stacks was a difference")
	}
	if isDefault(syscall.SIGQUIT, stacks, "lives on") || isDefault(syscall.SIGUSR1, stacks, "ends with signal: user defined signal 1") {
		t.Error("another end, or one by another signal, was none")
	}
}

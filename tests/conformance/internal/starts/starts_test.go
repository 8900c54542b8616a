package starts

import (
	"errors"
	"os"
	"strings"
	"testing"
)

func TestKnownDifferencesAreDocumented(t *testing.T) {
	text, err := os.ReadFile("../../../../docs/reference/compatibility.md")
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		t.Fatal(err)
	}
	for _, known := range knownDifferences {
		if !strings.Contains(string(text), "`"+known.name+"`") {
			t.Errorf("docs/reference/compatibility.md does not list `%s`", known.name)
		}
	}
}

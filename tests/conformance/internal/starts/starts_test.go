package starts

import (
	"errors"
	"os"
	"strings"
	"testing"
)

func TestEveryOnPurposeDifferenceIsDocumented(t *testing.T) {
	text, err := os.ReadFile("../../../../docs/reference/compatibility.md")
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		t.Fatal(err)
	}
	for _, expected := range purposes {
		if !strings.Contains(string(text), "`"+expected.name+"`") {
			t.Errorf("docs/reference/compatibility.md does not list `%s`", expected.name)
		}
	}
}

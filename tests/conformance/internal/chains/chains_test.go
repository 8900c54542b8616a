package chains

import (
	"os"
	"strings"
	"testing"
)

func TestTheExceptionIsDocumented(t *testing.T) {
	text, err := os.ReadFile("../../../../docs/compatibility.md")
	if err != nil {
		t.Fatal(err)
	}
	if !strings.Contains(string(text), "`"+ShortRSAKeys+"`") {
		t.Errorf("docs/compatibility.md does not list `%s`", ShortRSAKeys)
	}
}

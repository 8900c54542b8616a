package api

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestWhatWasNotSeenIsMissed(t *testing.T) {
	const methodCount, routeCount = 49, 51
	all := methodCount + routeCount + len(rows) - len(never) - len(onlyEtcd) - len(elsewhere)
	for seen, wanted := range map[string]int{"": all, "KV/Put": all - 1, "/v3/kv/lease/revoke": all - 1, "EmptyKey": all - 1, "NotCapable": all + 1} {
		if got := len(missing(map[string]bool{seen: true})); got != wanted {
			t.Errorf("with %q seen, %d are missed, not %d", seen, got, wanted)
		}
	}
}

func TestTheTestsThatAreNamedExpectTheirRows(t *testing.T) {
	for name, where := range elsewhere {
		text, err := os.ReadFile(filepath.Join("../../../..", where.file))
		if err != nil {
			t.Fatal(err)
		}
		_, rest, _ := strings.Cut(string(text), "fn "+where.test+"(")
		if body, _, _ := strings.Cut(rest, "fn "); !strings.Contains(body, where.expects) {
			t.Errorf("%s: %s has no test %s that expects %q", name, where.file, where.test, where.expects)
		}
	}
}

package api

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestMissingReportsCoverageGaps(t *testing.T) {
	const methodCount, routeCount = 49, 51
	all := methodCount + routeCount + len(wireErrors) - len(neverSent) - len(onlyEtcd) - len(coveredByRustTests)
	for covered, want := range map[string]int{"": all, "KV/Put": all - 1, "/v3/kv/lease/revoke": all - 1, "EmptyKey": all - 1, "NotCapable": all + 1} {
		if got := len(missing(map[string]bool{covered: true})); got != want {
			t.Errorf("with %q covered, got %d missing, want %d", covered, got, want)
		}
	}
}

func TestReferencedRustTestsExpectTheirErrors(t *testing.T) {
	for name, ref := range coveredByRustTests {
		text, err := os.ReadFile(filepath.Join("../../../..", ref.file))
		if err != nil {
			t.Fatal(err)
		}
		_, rest, _ := strings.Cut(string(text), "fn "+ref.test+"(")
		if body, _, _ := strings.Cut(rest, "fn "); !strings.Contains(body, ref.expects) {
			t.Errorf("%s: %s has no test %s that expects %q", name, ref.file, ref.test, ref.expects)
		}
	}
}

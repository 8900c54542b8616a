package alerts

import (
	"os"
	"strings"
	"testing"
)

func TestShortenChangesOnlyWindowsAndForDurations(t *testing.T) {
	got := shorten("expr: rate(a5m[5m] offset 1m) + b[15m:1m] > 14 * 86400\n  for: 10m\n  cause: down for 5m")
	if want := "expr: rate(a5m[10s] offset 2s) + b[30s:2s] > 14 * 86400\n  for: 4s\n  cause: down for 5m"; got != want {
		t.Errorf("got %q", got)
	}
}

func TestEveryShippedRuleHasFaultUnitTestAndDocs(t *testing.T) {
	read := func(name string) string {
		text, err := os.ReadFile("../../../../" + name)
		if err != nil {
			t.Fatal(err)
		}
		return string(text)
	}
	rules := read("deploy/monitoring/alerts.yml")
	if err := checkFaultCoverage(rules); err != nil {
		t.Error(err)
	}
	if checkFaultCoverage(rules+"      - alert: Another\n") == nil {
		t.Error("a rule without a fault was accepted")
	}
	for _, match := range names.FindAllStringSubmatch(rules, -1) {
		for _, file := range []string{"deploy/monitoring/alerts.test.yml", "docs/reference/alerts.md"} {
			if !strings.Contains(read(file), match[1]) {
				t.Errorf("%s lacks %s", file, match[1])
			}
		}
	}
}

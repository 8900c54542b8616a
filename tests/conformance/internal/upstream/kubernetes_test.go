package upstream

import (
	"slices"
	"testing"
)

func TestOnlyTestsThatPassWithEtcdCountAgainstDetcd(t *testing.T) {
	withEtcd := parseVerdicts(`
--- FAIL: TestBroken (0.01s)
    --- FAIL: TestBroken/everywhere (0.00s)
    --- PASS: TestBroken/on_detcd (0.00s)
--- PASS: TestRandom (0.01s)
    --- PASS: TestRandom/seed_1 (0.00s)
--- PASS: TestSkipped (0.01s)
--- PASS: TestAfterPanic (0.01s)
`)
	withDetcd := parseVerdicts(`
--- FAIL: TestBroken (0.01s)
    --- FAIL: TestBroken/everywhere (0.00s)
    --- FAIL: TestBroken/on_detcd (0.00s)
--- PASS: TestRandom (0.01s)
    --- PASS: TestRandom/seed_2 (0.00s)
--- SKIP: TestSkipped (0.01s)
panic: test timed out
`)
	want := []string{"TestAfterPanic", "TestBroken/on_detcd", "TestSkipped"}
	if got := withDetcd.worseThan(withEtcd); !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

package upstream

import "testing"

func TestExceptionsComeFromTableRowsAndMustExist(t *testing.T) {
	exceptions := ParseExceptions("Try `e2e/TestProse`.\n| `e2e/TestA`, `common/TestB/x.y*` | why |\n")
	a, b := test{"e2e", "TestA"}, test{"common", "TestB"}
	if !exceptions.has(a) || exceptions.has(b) || exceptions.has(test{"e2e", "TestProse"}) {
		t.Errorf("wrong tests are skipped: %v", exceptions)
	}
	if got := exceptions.subtests(b); got != `^TestB$/^x\.y.*$` || exceptions.subtests(a) != "" {
		t.Errorf("wrong subtests are skipped: %q", got)
	}
	if exceptions.allExist([]test{a, b}) != nil || exceptions.allExist([]test{b, {"e2e", "Test"}}) == nil {
		t.Error("allExist must fail only for a name that matches no test")
	}
}

package upstream

import "testing"

func TestExceptionsComeFromTableRowsAndMustExist(t *testing.T) {
	exceptions := ParseExceptions("Try `e2e/TestProse`.\n| `e2e/TestA`, `common/TestB/x.y` | why |\n")
	a, b := test{"e2e", "TestA"}, test{"common", "TestB"}
	if !exceptions.has(a) || exceptions.has(b) || exceptions.has(test{"e2e", "TestProse"}) {
		t.Errorf("wrong tests are left out: %v", exceptions)
	}
	if got := exceptions.subtests(b); got != `^TestB$/^x\.y$` || exceptions.subtests(a) != "" {
		t.Errorf("wrong subtests are left out: %q", got)
	}
	if exceptions.allExist([]test{a, b}) != nil || exceptions.allExist([]test{b, {"e2e", "Test"}}) == nil {
		t.Error("only a name without a test is an error")
	}
}

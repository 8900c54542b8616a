package refusals

import "testing"

func TestEveryAuthErrorHasACase(t *testing.T) {
	if err := checkCoverage(); err != nil {
		t.Fatal(err)
	}
	all := rows
	defer func() { rows = all }()
	rows = append(all[:len(all):len(all)], row{name: "something new"})
	if checkCoverage() == nil {
		t.Error("a row without a case was not reported")
	}
	rows = all[1:]
	if checkCoverage() == nil {
		t.Error("a case without a row was not reported")
	}
}

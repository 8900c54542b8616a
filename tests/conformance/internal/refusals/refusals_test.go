package refusals

import "testing"

func TestEveryRowHasACase(t *testing.T) {
	if err := missing(); err != nil {
		t.Fatal(err)
	}
	all := rows
	defer func() { rows = all }()
	rows = append(all[:len(all):len(all)], row{name: "something new"})
	if missing() == nil {
		t.Error("a row without a case is not missed")
	}
	rows = all[1:]
	if missing() == nil {
		t.Error("a case without a row is not seen")
	}
}

package soak

import (
	"errors"
	"fmt"
	"testing"
)

func TestAntithesisRoundPassesOnlyIfEveryValidationDoes(t *testing.T) {
	line := func(kind, message string, condition bool) string {
		return fmt.Sprintf(`{"antithesis_assert":{"display_type":%q,"message":%q,"hit":true,"condition":%v}}`+"\n", kind, message, condition)
	}
	others := `{"antithesis_sdk":{}}` + "\n"
	for _, message := range []string{
		"Loaded client reports", "Loaded persisted requests", "Validation assumptions fulfilled",
		"Watch validation passes", "Serializable validation passes",
	} {
		others += line("Always", message, true)
	}
	judge := func(kind string, condition bool) error {
		return judgeAssertions([]byte(others + line(kind, "Linearization validation passes", condition)))
	}
	if err := judge("Always", true); err != nil {
		t.Errorf("a valid history: %v", err)
	}
	if err := judge("Always", false); err == nil || errors.Is(err, ErrInconclusive) {
		t.Errorf("an illegal history: %v", err)
	}
	if err := judge("Unreachable", false); !errors.Is(err, ErrInconclusive) {
		t.Errorf("a search that timed out: %v", err)
	}
}

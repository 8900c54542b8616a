package starts

import (
	"strings"

	"detcd.io/conformance/internal/process"
)

// expected is a difference that is there on purpose. Its name is a row of docs/reference/compatibility.md; a test holds the two together.
type expected struct {
	name    string
	matches func(a attempt, etcd, detcd string) bool
}

var purposes = []expected{
	{"empty-values", func(a attempt, etcd, detcd string) bool {
		return a.isEmpty && etcd != process.Serves && !strings.HasPrefix(etcd, process.Serves+", quota") && strings.HasPrefix(detcd, process.Serves)
	}},
	{"yaml-details", func(a attempt, etcd, detcd string) bool {
		return a.isLoose && etcd == "refused" && strings.HasPrefix(detcd, process.Serves)
	}},
	{"localhost", func(a attempt, etcd, detcd string) bool {
		return a.name == listening("localhost").name && strings.ReplaceAll(etcd, "::1: false", "::1: true") == detcd
	}},
}

// onPurpose is the name of the row that explains a difference, or nothing.
func onPurpose(a attempt, etcd, detcd string) string {
	for _, expected := range purposes {
		if expected.matches(a, etcd, detcd) {
			return expected.name
		}
	}
	return ""
}

package starts

import (
	"strings"

	"detcd.io/conformance/internal/process"
)

// knownDifference is an intentional difference. Its name is a row of docs/reference/compatibility.md, which a test
// checks.
type knownDifference struct {
	name    string
	matches func(a attempt, etcd, detcd string) bool
}

var knownDifferences = []knownDifference{
	{"empty-values", func(a attempt, etcd, detcd string) bool {
		return a.isEmpty && etcd != process.Serves && !strings.HasPrefix(etcd, process.Serves+", quota") && strings.HasPrefix(detcd, process.Serves)
	}},
	{"yaml-details", func(a attempt, etcd, detcd string) bool {
		return a.isLenient && etcd == "refused" && strings.HasPrefix(detcd, process.Serves)
	}},
	{"localhost", func(a attempt, etcd, detcd string) bool {
		return a.name == listening("localhost").name && strings.ReplaceAll(etcd, "::1: false", "::1: true") == detcd
	}},
}

// matchKnownDifference returns the name of the row that explains a difference, or "".
func matchKnownDifference(a attempt, etcd, detcd string) string {
	for _, known := range knownDifferences {
		if known.matches(a, etcd, detcd) {
			return known.name
		}
	}
	return ""
}

package refusals

import (
	"sort"
	"testing"
)

// permissions sort like those of a role: by start key only.
type permissions [][2]int

func (p permissions) Len() int           { return len(p) }
func (p permissions) Less(i, j int) bool { return p[i][0] < p[j][0] }
func (p permissions) Swap(i, j int)      { p[i], p[j] = p[j], p[i] }

// goOrderChecksum covers the order in which sort.Sort leaves permissions with equal keys. detcd's order
// (core/src/auth/order.rs) is tested against the same value.
const goOrderChecksum uint32 = 1_375_887_906

func TestOrderOfPermissions(t *testing.T) {
	state := uint64(1)
	randN := func(n int) int {
		state = state*6_364_136_223_846_793_005 + 1_442_695_040_888_963_407
		return int(state>>33) % n
	}
	var checksum uint32
	for range 400 {
		keys := 1 + randN(20)
		var role permissions
		for serial := range 60 {
			role = append(role, [2]int{randN(keys), serial})
			sort.Sort(role)
			for _, permission := range role {
				checksum = checksum*31 + uint32(permission[1])
			}
		}
	}
	if checksum != goOrderChecksum {
		t.Errorf("checksum = %d, want %d", checksum, goOrderChecksum)
	}
}

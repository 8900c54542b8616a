package refusals

import (
	"sort"
	"testing"
)

// permissions are ordered like those of a role: by the first key alone.
type permissions [][2]int

func (p permissions) Len() int           { return len(p) }
func (p permissions) Less(i, j int) bool { return p[i][0] < p[j][0] }
func (p permissions) Swap(i, j int)      { p[i], p[j] = p[j], p[i] }

// Which permission comes first of those with one key: detcd's own order (core/src/auth/order.rs) is tested with the same number.
const orderedByGo uint32 = 1_375_887_906

func TestOrderOfPermissions(t *testing.T) {
	state := uint64(1)
	draw := func(below int) int {
		state = state*6_364_136_223_846_793_005 + 1_442_695_040_888_963_407
		return int(state>>33) % below
	}
	var said uint32
	for range 400 {
		keys := 1 + draw(20)
		var role permissions
		for serial := range 60 {
			role = append(role, [2]int{draw(keys), serial})
			sort.Sort(role)
			for _, permission := range role {
				said = said*31 + uint32(permission[1])
			}
		}
	}
	if said != orderedByGo {
		t.Errorf("Go says %d, not %d", said, orderedByGo)
	}
}

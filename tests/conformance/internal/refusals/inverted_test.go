package refusals

import (
	"testing"

	"go.etcd.io/etcd/pkg/v3/adt"
)

// What etcd's tree says to ranges that end before they begin: detcd's own tree (core/src/auth/inverted.rs) is tested with the same number.
const saidByEtcd uint32 = 2_305_727_922

func TestInvertedRanges(t *testing.T) {
	state := uint64(1)
	draw := func(below int) int {
		state = state*6_364_136_223_846_793_005 + 1_442_695_040_888_963_407
		return int(state>>33) % below
	}
	key := func(at int) []byte { return []byte{byte(at + 1)} }
	var said uint32
	for range 300 {
		permitted := adt.NewIntervalTree()
		for range 1 + draw(20) {
			begin := draw(30)
			permitted.Insert(adt.NewBytesAffineInterval(key(begin), key(begin+1+draw(8))), struct{}{})
		}
		for begin := range 30 {
			for end := range begin + 1 {
				said *= 31
				if permitted.Contains(adt.NewBytesAffineInterval(key(begin), key(end))) {
					said++
				}
			}
		}
	}
	if said != saidByEtcd {
		t.Errorf("etcd says %d, not %d", said, saidByEtcd)
	}
}

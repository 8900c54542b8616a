package refusals

import (
	"testing"

	"go.etcd.io/etcd/pkg/v3/adt"
)

// etcdChecksum covers the results of etcd's interval tree for inverted ranges. detcd's tree (core/src/auth/inverted.rs)
// is tested against the same value.
const etcdChecksum uint32 = 2_305_727_922

func TestInvertedRanges(t *testing.T) {
	state := uint64(1)
	randN := func(n int) int {
		state = state*6_364_136_223_846_793_005 + 1_442_695_040_888_963_407
		return int(state>>33) % n
	}
	key := func(at int) []byte { return []byte{byte(at + 1)} }
	var checksum uint32
	for range 300 {
		permitted := adt.NewIntervalTree()
		for range 1 + randN(20) {
			begin := randN(30)
			permitted.Insert(adt.NewBytesAffineInterval(key(begin), key(begin+1+randN(8))), struct{}{})
		}
		for begin := range 30 {
			for end := range begin + 1 {
				checksum *= 31
				if permitted.Contains(adt.NewBytesAffineInterval(key(begin), key(end))) {
					checksum++
				}
			}
		}
	}
	if checksum != etcdChecksum {
		t.Errorf("checksum = %d, want %d", checksum, etcdChecksum)
	}
}

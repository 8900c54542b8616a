package upstream

import (
	"strings"
	"testing"
)

func TestOnlyTheCleanupOfTheUnixPeersTestMayFail(t *testing.T) {
	const (
		start   = "=== RUN   TestEtcdUnixPeers\n"
		cleanup = "    testing.go:1464: TempDir RemoveAll cleanup: unlinkat 001/member: directory not empty\n"
		other   = "    etcd_config_test.go:130: Received unexpected error\n"
		end     = "--- FAIL: TestEtcdUnixPeers (0.16s)\nFAIL\n"
	)
	for output, want := range map[string]bool{
		start + cleanup + end:         true,
		start + other + cleanup + end: false,
		start + other + end:           false,
		strings.ReplaceAll(start+cleanup+end, "UnixPeers", "MultiPeer"): false,
	} {
		if leftProcessRunning(output) != want {
			t.Errorf("%q: want %v", output, want)
		}
	}
}

package packages

import (
	"fmt"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// historyScenario watches a history that exceeds the message size limit, like etcd's own fragmentation tests. It stays
// within one of detcd's watch batches (docs/reference/compatibility.md, `watch-batches`).
func historyScenario(t *recorder) {
	const puts, each = 10, 1 << 20
	for i := range puts {
		if _, err := t.client.Put(t.ctx, fmt.Sprint("long", i), strings.Repeat("a", each)); err != nil {
			t.recordResponse("put", nil, err)
			return
		}
	}
	for _, limit := range []int{0, 3 << 19} {
		for _, options := range [][]clientv3.OpOption{nil, {clientv3.WithFragment()}} {
			client := t.connect(clientv3.Config{MaxCallRecvMsgSize: limit})
			options = append(options, clientv3.WithPrefix(), clientv3.WithRev(1))
			first := <-client.Watch(t.ctx, "long", options...)
			t.record(fmt.Sprintf("receive limit %d bytes, fragments: %v", limit, len(options) > 2), len(first.Events), "events, error:", first.Err())
		}
	}
}

package packages

import (
	"fmt"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// historyStory watches a past that is longer than a message may be, as etcd's own tests of fragments do.
// It stays below what detcd gives at once (docs/reference/compatibility.md, `watch-batches`).
func historyStory(t *teller) {
	const puts, each = 10, 1 << 20
	for i := range puts {
		if _, err := t.client.Put(t.ctx, fmt.Sprint("long", i), strings.Repeat("a", each)); err != nil {
			t.note("put", nil, err)
			return
		}
	}
	for _, limit := range []int{0, 3 << 19} {
		for _, options := range [][]clientv3.OpOption{nil, {clientv3.WithFragment()}} {
			client := t.connect(clientv3.Config{MaxCallRecvMsgSize: limit})
			options = append(options, clientv3.WithPrefix(), clientv3.WithRev(1))
			first := <-client.Watch(t.ctx, "long", options...)
			t.write(fmt.Sprintf("client takes %d bytes, fragments: %v", limit, len(options) > 2), len(first.Events), "events, error:", first.Err())
		}
	}
}

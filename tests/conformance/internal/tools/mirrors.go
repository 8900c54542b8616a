package tools

import (
	"fmt"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
)

func mirrors(s *harness) {
	const to = `ctl make-mirror $DESTINATION --dest-cacert $TLS/authority.pem --dest-cert $TLS/server.pem --dest-key $TLS/server.key `
	s.startServers(s.Detcd, s.authority())
	s.ok(`ctl user add root:secret $SECURE; ctl auth enable $SECURE`)
	destinations := map[*side]*clientv3.Client{}
	for _, side := range s.sides() {
		destinations[side], side.variables["DESTINATION"] = side.client, side.server.Addr()
	}
	s.startServers(s.Detcd, nil)
	s.put("other", "1", "m/\xff", "\x00")

	// The output of make-mirror depends on timing, so the destination's keys are compared instead.
	mirror := func(j *job) result {
		source, destination := j.side.client, destinations[j.side]
		copied := func() (text string) {
			for _, kv := range must(destination.Get(s.ctx, "", clientv3.WithPrefix())).Kvs {
				text += fmt.Sprintf("%q=%q at %d\n", kv.Key, kv.Value, kv.ModRevision)
			}
			return text
		}
		j.until(func() bool { return copied() != "" })
		must(source.Txn(s.ctx).Then(clientv3.OpPut("m/t1", "1"), clientv3.OpPut("m/t2", "2"), clientv3.OpPut("m/t3", "3")).Commit())
		must(source.Delete(s.ctx, "m/t2"))
		must(source.Put(s.ctx, "m/t4", "end"))
		j.until(func() bool { return strings.Contains(copied(), "end") })
		stopped := j.stop()
		stopped.stdout = copied()
		must(source.Delete(s.ctx, "m/t", clientv3.WithPrefix()))
		must(destination.Delete(s.ctx, "", clientv3.WithPrefix()))
		return stopped
	}
	theirs, ours := s.runBoth(`exec `+to+`--dest-user root:secret --prefix m/ --rev 3`, mirror)
	isKept := strings.Count(ours.stdout, `"m/`) == 4 && strings.ReplaceAll(ours.stdout, "m/", "") == theirs.stdout
	s.recordCase(isKept, string(mirrorPrefix), theirs, ours)
	s.longRunning(to+`--dest-user root --dest-password secret --dest-insecure-transport=false`, mirror)
	s.longRunning(to+`--dest-user root:secret --prefix m/ --max-txn-ops 2`, mirror)
	s.longRunning(to+`--dest-user root:secret --prefix m/ --dest-prefix n/`, mirror)
	s.longRunning(to+`--dest-user root:secret --prefix m/ --no-dest-prefix`, mirror)
	s.ok(`ctl compaction 5`)
	s.fails(to)
	s.fails(to + `--dest-user root:wrong`)
	s.fails(to + `--dest-user root:secret --rev 3`)
	s.failsLocally(to + `--dest-prefix n/ --no-dest-prefix`)
	s.failsLocally(`ctl make-mirror`)
}

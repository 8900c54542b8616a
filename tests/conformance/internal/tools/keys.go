package tools

import (
	"io"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// fill writes revisions 2 to 9, with keys and values that need escaping, and grants lease abc.
func (s *harness) fill() {
	s.put("a", "3", "c", "1", "b", "2", "a", "4", "ключ/🔑", "<&>\u2028\u00a0\u200b\"\\", "bin\x00\xff", "\x00\x1b\x7f\x80\n\t", "\xff\xff", "", "z", "last")
	s.grant(0xabc)
}

func (s *harness) grant(id int64) {
	for _, side := range s.sides() {
		must(clientv3.RetryLeaseClient(side.client).LeaseGrant(s.ctx, &pb.LeaseGrantRequest{ID: id, TTL: 9000}))
	}
}

func keys(s *harness) {
	s.startServers(s.Detcd, nil)
	s.fill()
	s.inFormats(allHexFormats, `
		ctl put $'k\xfe' $'é\x01' --lease abc --prev-kv %w
		ctl get "" --prefix %w
		ctl put $'k\xfe' again --prev-kv %w
		ctl del k --prefix --prev-kv %w`)
	s.inFormats(allFormats, `
		ctl get none %w
		ctl get a --from-key --stream --limit 3 %w`)
	s.ok(`
		ctl get a c
		ctl get c a
		ctl get "" --from-key --keys-only
		ctl get $'\xff' --prefix
		ctl get ключ --prefix --print-value-only
		ctl get a --print-value-only --hex
		ctl get a --rev 2 --consistency s
		ctl get a --rev 0x2
		ctl get a zz --limit 1_000 --max-mod-rev 010
		ctl get a z --stream --sort-by VALUE
		ctl get a z --limit=2 -wjson
		ctl get a z --limit -1 --prefix=false
		ctl get a z --count-only --write-out fields
		ctl get a z --order DESCEND
		ctl get a z --sort-by CREATE
		ctl get a z --sort-by modify --order descend
		ctl get a z --sort-by VALUE --order ASCEND
		ctl get a z --sort-by VERSION
		ctl get a z --sort-by KEY --limit 1 --limit 2
		ctl get a z --min-create-rev 3 --max-create-rev 4
		ctl get a z --min-mod-rev 4 --max-mod-rev 5
		ctl get a c surplus
		ctl put p v surplus
		printf 'two\nlines\0\n' | ctl put piped
		ctl put empty ""
		ctl put -- -k -v
		ctl put a --ignore-value --lease ABC
		ctl put a 5 --ignore-lease
		ctl get "" --prefix -w json
		ctl del none
		ctl del b c --range
		ctl del c d
		ctl del z --from-key --prev-kv
		ctl compaction 3
		ctl compaction 4 --physical -w json`)
	s.fails(`
		ctl get ""
		ctl get a --rev 2
		ctl get a --rev 999
		ctl get a --rev 999 --stream
		ctl put "" v
		ctl put a v --lease 1
		ctl put none --ignore-value
		head -c 1600000 /dev/zero | ctl put large
		ctl del ""
		ctl compaction 3
		ctl compaction 999`)
	s.failsLocally(`
		ctl get
		ctl get a b --prefix
		ctl get a --prefix --from-key
		ctl get a --count-only
		ctl get a --count-only --keys-only -w fields
		ctl get a --print-value-only -w json
		ctl get a --consistency x
		ctl get a --order x
		ctl get a --sort-by x
		ctl get a --limit x
		ctl put
		ctl put a
		ctl put a v --ignore-value
		ctl put a v --lease x
		ctl del
		ctl del a b c
		ctl del a b --from-key
		ctl del a --prefix --from-key
		ctl compaction
		ctl compaction x`)
	s.ok(`ctl del "" --prefix --prev-kv`)
}

func transactions(s *harness) {
	s.startServers(s.Detcd, nil)
	s.fill()
	s.inFormats(allHexFormats, `printf 'value("a") = "4"\n\nput t 1 --prev-kv\nget b --prefix\ndel none\n\nget a\n\n' | ctl txn %w`)
	s.ok(`
		printf '\n\n\n' | ctl txn -w json
		printf 'mod("a") > "9"\n\nget a\n\nget b\ndel t --prev-kv\n\n' | ctl txn -i
		printf 'create("a") < "3"\nversion("a") != "1"\n\nget a\n\n\n' | ctl txn --interactive=false
		printf 'c("a") = "2"\nm("a") = "5"\nver("a") = "2"\nval("a") > "3"\n\n\n\n' | ctl txn
		printf '%s\n' 'val("bin\x00\xff") != "\u00e9"' '' 'put "a b" "x\ny\"\xff"' "put 'c d' 'e f'" '' '' | ctl txn
		printf '\r\n  put l v --lease=abc\r\nget a z --limit 1 --keys-only\r\n\r\n\r\n' | ctl txn
		ctl get "" --prefix -w json`)
	s.fails(`
		printf '\nput a 1\nput a 2\n\n\n' | ctl txn
		printf '\nget a --rev 999\n\n\n' | ctl txn`)
	s.failsLocally(`
		ctl txn
		ctl txn surplus
		printf '\nput a 1\n' | ctl txn
		printf 'nonsense\n\n\n\n' | ctl txn
		printf 'size("a") = "1"\n\n\n\n' | ctl txn
		printf 'mod("a") = "x"\n\n\n\n' | ctl txn
		printf '\nput\n\n\n' | ctl txn
		printf '\nget a b --prefix\n\n\n' | ctl txn`)
	s.differs(leaseCompare, `printf 'lease("l") = "abc"\n\n\n\n' | ctl txn`, 0, `^SUCCESS\n$`)
}

func leases(s *harness) {
	const asBytes = ` -w protobuf | od -An -tx1 -w999`
	s.startServers(s.Detcd, nil)
	s.inFormats(textFormats, `ctl lease list %w`)
	s.fill()
	s.ok(`ctl put $'é\xff' v --lease abc`)
	s.inFormats(hexTextFormats, `ctl lease timetolive abc --keys %w`, remaining)
	s.inFormats("simple json", `ctl lease timetolive abc %w`, remaining)
	s.inFormats("simple fields json", `ctl lease timetolive 1 %w`)
	s.inFormats(hexTextFormats, `
		ctl lease list %w
		ctl lease keep-alive abc --once %w`)
	s.differs(leaseProtobuf, `ctl lease keep-alive abc --once`+asBytes, 0, `^ 0a .* 10 bc 15 18 a8 46\n$`)
	s.longRunning(`ctl lease keep-alive abc`, func(j *job) result {
		j.await("\n")
		return j.stop()
	})
	s.ok(`ctl lease keep-alive 1`)
	for _, format := range []string{"simple", "fields", "json", "table"} {
		s.grant(7)
		s.inFormats(format, `ctl lease revoke 7 %w`)
	}
	s.inFormats(hexTextFormats, `ctl lease grant 600 %w`, freshLease)
	for command, afterHeader := range map[string]string{"grant 600": " 18 d8 04", "list": " 12 03 08 bc 15", "timetolive abc": " 10 bc 15 .* 20 a8 46"} {
		s.differs(leaseProtobuf, `ctl lease `+command+asBytes, 0, `^ 0a .*`+afterHeader)
	}
	s.differs(leaseProtobuf, `ctl lease revoke abc`+asBytes, 0, `^ 0a 1a( ..){26}\n$`)
	s.fails(`
		ctl lease revoke 1
		ctl lease keep-alive 1 --once
		ctl lease grant 99999999999`)
	s.failsLocally(`
		ctl lease grant
		ctl lease grant x
		ctl lease revoke x
		ctl lease timetolive
		ctl lease keep-alive`)
}

// Watches start at a past revision, so their start time does not matter. A failing exec command ends them.
func watches(s *harness) {
	s.startServers(s.Detcd, nil)
	s.fill()
	s.ok(`ctl del c`)
	s.inFormats("simple fields json protobuf simple+ fields+ json+", `ctl watch "" --prefix --rev 1 --prev-kv %w -- false 2>log || test $? = 1`)
	s.inFormats("table", `ctl watch a --rev 1 %w -- false`)
	s.failsLocally(`
		ctl watch a --rev 3 -- false
		ctl watch --rev 1 a c -- ./missing
		ctl watch "" --prefix --rev 1 -- sh -c 'env | grep ^ETCD_WATCH | sort; test $ETCD_WATCH_EVENT_TYPE = \"PUT\"'
		ETCDCTL_WATCH_KEY=a ctl watch --rev 1 -- false
		ETCDCTL_WATCH_KEY=a ETCDCTL_WATCH_RANGE_END=c ctl watch --rev 1 -- false
		ETCDCTL_WATCH_KEY=a ctl watch b
		ETCDCTL_WATCH_RANGE_END=c ctl watch
		ctl watch
		ctl watch a b --prefix
		ctl watch a --
		ctl watch --interactive <<< nonsense`)
	s.longRunning(`ctl watch -i`, func(j *job) result {
		must(io.WriteString(j.stdin, "watch z --rev 1\n"))
		j.await("last\n")
		must(j.side.client.Put(s.ctx, "z", "live"))
		j.await("live\n")
		must(io.WriteString(j.stdin, "progress\n"))
		j.await("progress notify")
		must(io.WriteString(j.stdin, "watch \"b\" --prefix=false --rev 1 -- echo done\n"))
		j.await("done\n")
		return j.wait()
	})
	s.ok(`ctl compaction 5`)
	s.fails(`
		ctl watch a --rev 2
		ctl watch a --rev 2 -w json
		ctl watch a --rev 2 -w fields
		ctl watch a --rev 2 -w protobuf
		ctl watch c a -w json`)
	s.startServers(s.Detcd, nil, "--watch-progress-notify-interval", "200ms")
	s.ok(`{ ctl watch a --progress-notify -w json || true; } | head -n 2`)
}

// realEtcd checks that our tool does not depend on detcd-specific behavior.
func realEtcd(s *harness) {
	s.startServers(s.Etcd, nil)
	s.fill()
	s.inFormats("simple json", `
		ctl put l v --lease abc --prev-kv %w
		ctl get "" --prefix %w
		ctl get a z --stream %w
		ctl del l --prev-kv %w
		printf 'mod("a") > "1"\n\nput t 1\nget a\n\n\n' | ctl txn %w
		ctl lease keep-alive abc --once %w
		ctl lease list %w
		ctl member list %w
		ctl alarm list %w
		ctl endpoint hashkv %w`)
	s.failsLocally(`ctl watch "" --prefix --rev 1 -w json -- false`)
	s.ok("ctl defrag\nctl endpoint health", times)
	s.ok(`
		ctl endpoint status | cut -d, -f1-4,8-
		ctl snapshot save backup; $ETCDUTL hashkv backup
		ctl lock queue echo held
		ctl compaction 5 --physical
		ctl downgrade validate 3.6
		ctl user add root:secret; ctl user add ann:pw; ctl auth enable
		ctl get a --user root:secret`)
	s.fails(`
		ctl get a
		ctl get a --user root:wrong
		ctl get a --user ann:pw
		ctl watch a --user ann:pw -w json
		ctl watch a --rev 2 --user root:secret -w json
		ctl lease revoke 1 --user root:secret`)
}

package tools

import (
	"os"
	"path/filepath"

	"detcd.io/conformance/internal/process"
)

// copyGolden copies an etcd data directory to `data` and points $DB at its database.
func (s *harness) copyGolden(golden string) {
	s.set("DB", "data/member/snap/db")
	for _, side := range s.sides() {
		data := filepath.Join(side.dir, "data")
		check(os.RemoveAll(data))
		check(os.CopyFS(data, os.DirFS(filepath.Join(s.Golden, golden))))
	}
}

// compareUnderEtcd starts etcd on the data directory that each side's tool produced, and compares the contents.
func (s *harness) compareUnderEtcd(dir string, flags ...string) {
	for _, side := range s.sides() {
		server := process.New("etcd", s.Etcd, side.dir)
		server.Become("etcd", s.Etcd, filepath.Join(side.dir, dir))
		server.Flags = flags
		s.serve(side, server)
		defer server.Kill()
		defer side.client.Close()
	}
	s.ok(`ctl get "" --prefix -w json; ctl member list; ctl endpoint hashkv`)
}

func files(s *harness) {
	const inspect = `; $ETCDUTL snapshot status $DB | cut -d, -f2,3,5; $ETCDUTL hashkv $DB`
	for _, golden := range []string{"auth-of-3.5", "auth-of-3.6", "unfinished-compaction", "restored-bumped", "young", "killed"} {
		s.copyGolden(golden)
		s.ok(`
			utl snapshot status $DB --write-out json
			utl hashkv $DB --timeout 30s
			utl defrag --data-dir data` + inspect)
	}
	s.compareUnderEtcd("data")
	for _, golden := range []string{"auth-of-3.5", "killed", "version-3.6"} {
		for _, target := range []string{"3.5", "3.6", "3.8", "3.8 --force", "3.7"} {
			s.copyGolden(golden)
			s.ok(`utl migrate --data-dir data --target-version ` + target + ` 2>log || echo exit $?; $ETCDUTL snapshot status $DB | cut -d, -f2,3,5 # of ` + golden)
		}
	}
	s.compareUnderEtcd("data")
	s.copyGolden("killed")
	s.inFormats(allFormats, `utl snapshot status $DB %w`)
	s.inFormats(allFormats, `utl hashkv $DB %w`)
	s.fails(`utl hashkv $DB --rev 99999`)
	s.failsLocally(`
		utl snapshot status
		utl snapshot status missing
		utl snapshot status data/expect.json
		utl snapshot status $DB -w yaml
		utl migrate --data-dir data --target-version 3.4
		utl migrate --data-dir data --target-version 3.6.0`)
	s.differs(noBucketsAdded, `cp $GOLDEN/../bbolt/small.db copy; utl hashkv copy >log; cmp copy $GOLDEN/../bbolt/small.db`, 0, `^$`)
}

func restores(s *harness) {
	const inspect = `; find new -type f -not -name '*.tmp' | sort; $ETCDUTL snapshot status new/member/snap/db | cut -d, -f1-3,5`
	for _, binary := range []string{s.Detcd, s.Etcd} {
		s.startServers(binary, nil)
		s.fill()
		s.ok(`ctl snapshot save backup; rm -rf default.etcd; utl snapshot restore backup`)
		s.compareUnderEtcd("default.etcd")
	}
	s.ok(`
		cp backup copy; utl hashkv copy --rev 4
		utl snapshot restore backup --data-dir bumped --wal-dir wal --bump-revision 1_000 --mark-compacted --initial-memory-map-size 1000000 --name one --initial-cluster one=http://$DEAD --initial-advertise-peer-urls http://$DEAD --initial-cluster-token token`)
	s.compareUnderEtcd("bumped", "--wal-dir", "wal")
	for _, golden := range []string{"auth-of-3.5", "auth-of-3.6", "learner", "version-3.6"} {
		s.copyGolden(golden)
		s.ok(`rm -rf new; utl snapshot restore $DB --skip-hash-check --data-dir new` + inspect)
	}
	s.compareUnderEtcd("new")
	s.ok(`rm -rf new; utl snapshot restore $DB --skip-hash-check --data-dir new --initial-cluster default=http://$DEAD,two=https://$DEAD --initial-advertise-peer-urls http://$DEAD` + inspect)
	s.failsLocally(`
		utl snapshot restore
		utl snapshot restore backup --data-dir new
		utl snapshot restore missing --data-dir a
		utl snapshot restore $DB --data-dir b
		{ head -c -32 backup; head -c 32 /dev/zero; } >damaged; utl snapshot restore damaged --data-dir c
		utl snapshot restore backup --data-dir d --bump-revision 5
		utl snapshot restore backup --data-dir e --mark-compacted
		utl snapshot restore backup --data-dir f --name stranger --initial-cluster default=http://$DEAD
		utl snapshot restore backup --data-dir g --initial-cluster nonsense`)
	s.differs(singleMemberRestore, `utl snapshot restore backup --name other; ls other.etcd`, 0, `^member\n`)
}

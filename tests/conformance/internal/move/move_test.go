package move

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func sampleState() *memberState {
	return &memberState{
		Revision: 3, Compacted: 1,
		Keys:   map[int64][]string{2: {`"a"="1"`}, 3: {`"a"="2"`}},
		Hashes: map[int64]uint32{2: 20, 3: 30},
		Leases: []string{"70 granted 10"}, Alarms: []string{"1 NOSPACE"}, Members: []string{"1"},
		Access: &authState{
			Revision: 5, Users: map[string][]string{"u": {"r"}}, Roles: map[string][][3]string{"r": {{"READ", "a", ""}}}, Probes: []string{"u with \"p\": yes"},
		},
	}
}

func TestDifferenceDetectsEveryField(t *testing.T) {
	if difference := sampleState().difference(sampleState()); difference != "" {
		t.Fatalf("equal states differ: %s", difference)
	}
	changes := map[string]func(*memberState){
		"revision":      func(f *memberState) { f.Revision++ },
		"compaction":    func(f *memberState) { f.Compacted++ },
		"value":         func(f *memberState) { f.Keys[2][0] = `"a"="0"` },
		"history":       func(f *memberState) { delete(f.Keys, 2) },
		"hash":          func(f *memberState) { f.Hashes[3]++ },
		"lease":         func(f *memberState) { f.Leases = nil },
		"alarm":         func(f *memberState) { f.Alarms = append(f.Alarms, "2 CORRUPT") },
		"member":        func(f *memberState) { f.Members[0] = "2" },
		"auth status":   func(f *memberState) { f.Access.Enabled = true },
		"auth revision": func(f *memberState) { f.Access.Revision++ },
		"user":          func(f *memberState) { f.Access.Users["u"] = nil },
		"role":          func(f *memberState) { f.Access.Roles["r"][0][0] = "WRITE" },
		"probe":         func(f *memberState) { f.Access.Probes[0] = "u with \"p\": no" },
	}
	for name, change := range changes {
		other := sampleState()
		change(other)
		if sampleState().difference(other) == "" || other.difference(sampleState()) == "" {
			t.Errorf("a changed %s was not detected", name)
		}
	}
}

func TestFingerprintCoversEveryFileExceptLock(t *testing.T) {
	dir := t.TempDir()
	write := func(name, content string) {
		path := filepath.Join(dir, name)
		if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	current := func() string {
		text, err := fingerprint(dir)
		if err != nil {
			t.Fatal(err)
		}
		return text
	}
	write("member/snap/db", "rows")
	before := current()
	write("member/lock", "")
	if current() != before {
		t.Error("the lock file changed the fingerprint")
	}
	write("member/snap/db", "other rows")
	changed := current()
	write("member/lmdb.tmp/data.mdb", "")
	if changed == before || current() == changed {
		t.Error("a changed or new file was not detected")
	}
}

func TestCopyTrimmedRemovesOnlyPreallocatedSpace(t *testing.T) {
	source, to := filepath.Join(t.TempDir(), "data"), t.TempDir()
	wal, snap := filepath.Join(source, "member", "wal"), filepath.Join(source, "member", "snap")
	for _, dir := range []string{wal, snap} {
		if err := os.MkdirAll(dir, 0o700); err != nil {
			t.Fatal(err)
		}
	}
	files := map[string]string{
		filepath.Join(wal, "0.wal"): "log" + strings.Repeat("\x00", 1000),
		filepath.Join(wal, "0.tmp"): strings.Repeat("\x00", 1000),
		filepath.Join(snap, "db"):   strings.Repeat("p", pageBytes+1) + strings.Repeat("\x00", 5*pageBytes),
	}
	for path, content := range files {
		if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	if err := copyTrimmed(source, to); err != nil {
		t.Fatal(err)
	}
	for name, size := range map[string]int64{"member/wal/0.wal": 16, "member/snap/db": 3 * pageBytes} {
		info, err := os.Stat(filepath.Join(to, name))
		if err != nil || info.Size() != size {
			t.Errorf("%s: %v, %v", name, info, err)
		}
	}
	if _, err := os.Stat(filepath.Join(to, "member/wal/0.tmp")); err == nil {
		t.Error("a preallocated file was copied")
	}
}

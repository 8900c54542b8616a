package process

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
)

// Diverge replaces a value in the store of a stopped member with one of the same length, so that only a comparison
// between members can detect the change. detcd's checksums would, so its directory is first exported to etcd's format,
// which the next start imports.
func (m *Member) Diverge(written, changed []byte) error {
	dir := m.DataDir()
	if _, err := os.Stat(filepath.Join(dir, "member", "lmdb")); err == nil {
		tool, exported := filepath.Join(filepath.Dir(m.binary), "detcdutl"), dir+".exported"
		if out, err := exec.Command(tool, "export", "--data-dir", dir, "--output-dir", exported).CombinedOutput(); err != nil {
			return fmt.Errorf("export %s: %w: %s", dir, err, out)
		}
		if err := errors.Join(os.RemoveAll(dir), os.Rename(exported, dir)); err != nil {
			return err
		}
	}
	path := filepath.Join(dir, "member", "snap", "db")
	data, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	if !bytes.Contains(data, written) {
		return fmt.Errorf("%s does not contain the value", path)
	}
	return os.WriteFile(path, bytes.ReplaceAll(data, written, changed), 0o600)
}

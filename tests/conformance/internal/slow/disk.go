// Package slow delays the fsyncs of real members, etcd and detcd alike.
package slow

import (
	_ "embed"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"detcd.io/conformance/internal/process"
)

//go:embed testdata/slowdisk.c
var wrapperSource string

// Disk controls the duration of one member's fsyncs.
type Disk struct{ control string }

// NewDisk makes a member start under a wrapper, which it compiles into dir.
func NewDisk(member *process.Member, dir string) (Disk, error) {
	wrapper := filepath.Join(dir, "slowdisk-"+member.Place.Name)
	compile := exec.Command("cc", "-pthread", "-o", wrapper, "-x", "c", "-")
	compile.Stdin = strings.NewReader(wrapperSource)
	if out, err := compile.CombinedOutput(); err != nil {
		return Disk{}, fmt.Errorf("compile slowdisk.c: %w\n%s", err, out)
	}
	disk := Disk{wrapper + ".control"}
	member.Wrapper = []string{wrapper, disk.control}
	return disk, nil
}

// SetDelay takes effect at once.
func (d Disk) SetDelay(delay time.Duration) error { return d.SetDelays(delay, delay) }

// SetDelays sets the delays of the WAL and of all other files separately.
func (d Disk) SetDelays(wal, other time.Duration) error {
	return os.WriteFile(d.control, fmt.Appendln(nil, wal.Milliseconds(), other.Milliseconds()), 0o600)
}

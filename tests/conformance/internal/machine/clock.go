package machine

import (
	_ "embed"
	"encoding/binary"
	"errors"
	"os"
	"path/filepath"
	"time"
)

//go:embed testdata/clock.c
var clockSource []byte

// Clock is the wall clock of the processes that have its Env. Go programs bypass libc, and so ignore it.
type Clock struct{ path string }

// NewClock keeps its files in dir.
func NewClock(dir string) (Clock, error) {
	c := Clock{filepath.Join(dir, "clock")}
	return c, errors.Join(c.SetOffset(0), os.WriteFile(c.path+".c", clockSource, 0o600),
		run("cc", "-shared", "-fPIC", "-o", c.path+".so", c.path+".c", "-ldl"))
}

// Env is the environment that selects this clock.
func (c Clock) Env() []string {
	return []string{"LD_PRELOAD=" + c.path + ".so", "CLOCK_OFFSET_FILE=" + c.path}
}

// SetOffset makes the clock jump.
func (c Clock) SetOffset(offset time.Duration) error {
	// The file is mapped, so it must not be truncated.
	file, err := os.OpenFile(c.path, os.O_CREATE|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	return errors.Join(binary.Write(file, binary.NativeEndian, int64(offset.Seconds())), file.Close())
}

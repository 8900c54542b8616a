package machine

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"golang.org/x/sys/unix"
)

const (
	cgroupRoot = "/sys/fs/cgroup"
	// cpuPeriodMicros is the kernel's default period of a CPU quota.
	cpuPeriodMicros = 100_000
)

// Limits are those of one cgroup. A zero value means no limit.
type Limits struct {
	MemoryMiB           int
	Cores               float64
	WriteBytesPerSecond int
}

// Cgroup limits the processes that start under its Wrapper, or that it adopts. Version 1 has one directory for each
// controller.
type Cgroup struct{ dirs []string }

// NewCgroup creates the directories for the limits. Writes are limited on the disk that holds dataDir. Call Remove even
// after an error.
func NewCgroup(name string, limits Limits, dataDir string) (c Cgroup, err error) {
	name = fmt.Sprint("detcd-", os.Getpid(), "-", name)
	_, statErr := os.Stat(filepath.Join(cgroupRoot, "cgroup.controllers"))
	isVersion2 := statErr == nil
	limit := func(controller, file1, file2 string, value any) {
		dir, file := filepath.Join(cgroupRoot, controller, name), file1
		if isVersion2 {
			dir, file = filepath.Join(cgroupRoot, name), file2
		}
		if !isVersion2 || len(c.dirs) == 0 {
			c.dirs = append(c.dirs, dir)
			err = errors.Join(err, os.Mkdir(dir, 0o755))
		}
		err = errors.Join(err, os.WriteFile(filepath.Join(dir, file), fmt.Append(nil, value), 0))
	}
	if limits.MemoryMiB > 0 {
		limit("memory", "memory.limit_in_bytes", "memory.max", limits.MemoryMiB<<20)
	}
	if limits.Cores > 0 {
		limit("cpu", "cpu.cfs_quota_us", "cpu.max", int(limits.Cores*cpuPeriodMicros))
	}
	if limits.WriteBytesPerSecond > 0 {
		disk, diskErr := diskOf(dataDir)
		err = errors.Join(err, diskErr)
		separator := " "
		if isVersion2 {
			separator = " wbps="
		}
		limit("blkio", "blkio.throttle.write_bps_device", "io.max", fmt.Sprint(disk, separator, limits.WriteBytesPerSecond))
	}
	if err != nil {
		err = fmt.Errorf("create a cgroup, which needs root: %w", err)
	}
	return c, err
}

// diskOf returns the device numbers of the disk that holds dir. Only a whole disk can be throttled, not a partition.
func diskOf(dir string) (string, error) {
	var stat unix.Stat_t
	if err := unix.Stat(dir, &stat); err != nil {
		return "", err
	}
	device := fmt.Sprint(unix.Major(uint64(stat.Dev)), ":", unix.Minor(uint64(stat.Dev)))
	if _, err := os.Stat("/sys/dev/block/" + device + "/partition"); err != nil {
		return device, nil
	}
	disk, err := os.ReadFile("/sys/dev/block/" + device + "/../dev")
	return strings.TrimSpace(string(disk)), err
}

// Wrapper is the command that joins the cgroup and executes its arguments. A server reads its limits when it starts.
func (c Cgroup) Wrapper() (command []string) {
	for _, dir := range c.dirs {
		command = append(command, "sh", "-c", `echo $$ >"$0" && exec "$@"`, filepath.Join(dir, "cgroup.procs"))
	}
	return command
}

// Adopt moves a running process into the cgroup.
func (c Cgroup) Adopt(pid int) (err error) {
	for _, dir := range c.dirs {
		err = errors.Join(err, os.WriteFile(filepath.Join(dir, "cgroup.procs"), fmt.Append(nil, pid), 0))
	}
	return err
}

// Remove first moves the remaining processes out, so that no limit delays their exit.
func (c Cgroup) Remove() {
	for _, dir := range c.dirs {
		pids, _ := os.ReadFile(filepath.Join(dir, "cgroup.procs"))
		for pid := range strings.Lines(string(pids)) {
			_ = os.WriteFile(filepath.Join(dir, "../cgroup.procs"), []byte(pid), 0)
		}
		_ = os.Remove(dir)
	}
}

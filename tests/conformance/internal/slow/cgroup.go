package slow

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"golang.org/x/sys/unix"
)

const cgroupRoot = "/sys/fs/cgroup"

// LimitCPU gives a process this share of a core. It needs root. The result removes the limit.
func LimitCPU(pid int, cores float64) (func(), error) {
	quota := fmt.Sprint(int(cores * 100_000))
	if isCgroup2() {
		return confine(pid, "", "cpu.max", quota, "max")
	}
	return confine(pid, "cpu", "cpu.cfs_quota_us", quota, "-1")
}

// LimitWrites is like LimitCPU, for the bytes per second that a process writes to the disk of dir.
func LimitWrites(pid int, dir string, rate int) (func(), error) {
	var stat unix.Stat_t
	if err := unix.Stat(dir, &stat); err != nil {
		return nil, err
	}
	device := fmt.Sprint(unix.Major(uint64(stat.Dev)), ":", unix.Minor(uint64(stat.Dev)))
	// Only a whole disk can be throttled, not a partition.
	if disk, err := os.ReadFile("/sys/dev/block/" + device + "/../dev"); err == nil {
		if _, err := os.Stat("/sys/dev/block/" + device + "/partition"); err == nil {
			device = strings.TrimSpace(string(disk))
		}
	}
	if isCgroup2() {
		return confine(pid, "", "io.max", fmt.Sprint(device, " wbps=", rate), device+" wbps=max")
	}
	return confine(pid, "blkio", "blkio.throttle.write_bps_device", fmt.Sprint(device, " ", rate), device+" 0")
}

func isCgroup2() bool {
	_, err := os.Stat(filepath.Join(cgroupRoot, "cgroup.controllers"))
	return err == nil
}

func confine(pid int, controller, file, limit, unlimited string) (func(), error) {
	dir := filepath.Join(cgroupRoot, controller, fmt.Sprint("detcd-drill-", pid))
	if err := os.Mkdir(dir, 0o755); err != nil {
		return nil, fmt.Errorf("create a cgroup, which needs root: %w", err)
	}
	write := func(name string, value any) error {
		return os.WriteFile(filepath.Join(dir, name), fmt.Append(nil, value), 0)
	}
	release := func() { _ = errors.Join(write(file, unlimited), write("../cgroup.procs", pid), os.Remove(dir)) }
	if err := errors.Join(write(file, limit), write("cgroup.procs", pid)); err != nil {
		release()
		return nil, err
	}
	return release, nil
}

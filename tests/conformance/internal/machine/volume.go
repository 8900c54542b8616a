package machine

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

const (
	shutdownIoctl = 0x8004587d // EXT4_IOC_SHUTDOWN
	withoutFlush  = 2          // EXT4_GOING_FLAGS_NOLOGFLUSH
)

// Volume is an ext4 file system, mounted at Dir. Its image is Dir + ".img".
type Volume struct{ Dir string }

// NewVolume creates and mounts a volume. Call Isolate first.
func NewVolume(dir string, mebibytes int) (Volume, error) {
	v := Volume{dir}
	return v, errors.Join(os.MkdirAll(dir, 0o700),
		run("mkfs.ext4", "-q", "-m0", "-b4096", dir+".img", fmt.Sprint(mebibytes, "M")), v.mount())
}

func (v Volume) mount() error { return run("mount", "-o", "loop", v.Dir+".img", v.Dir) }

// Unmount waits briefly for open files to be closed.
func (v Volume) Unmount() (err error) {
	for range 100 {
		if err = unix.Unmount(v.Dir, 0); err != unix.EBUSY {
			break
		}
		time.Sleep(50 * time.Millisecond)
	}
	return os.NewSyscallError("unmount "+v.Dir, err)
}

// open fails unless the volume is mounted, so that no fault can hit the host's file system. It also pins the mount.
func (v Volume) open() (*os.File, error) {
	root, err := os.Open(v.Dir)
	if err != nil {
		return nil, err
	}
	var own, parent unix.Stat_t
	if unix.Fstat(int(root.Fd()), &own) != nil || unix.Stat(filepath.Dir(v.Dir), &parent) != nil || own.Dev == parent.Dev {
		root.Close()
		return nil, fmt.Errorf("%s is not mounted", v.Dir)
	}
	return root, nil
}

// CutPower discards all data that has not reached the device. No process may use the volume.
func (v Volume) CutPower() error {
	root, err := v.open()
	if err != nil {
		return err
	}
	return errors.Join(unix.IoctlSetPointerInt(int(root.Fd()), shutdownIoctl, withoutFlush), root.Close(), v.Unmount(), v.mount())
}

// Freeze blocks every system call that changes the volume while it calls during.
func (v Volume) Freeze(during func()) error {
	root, err := v.open()
	if err != nil {
		return err
	}
	defer root.Close()
	// A separate process thaws the volume even if this one is killed. Its writers could otherwise never exit.
	command := exec.Command("sh", "-c", `fsfreeze --freeze "$0" && { cat; fsfreeze --unfreeze "$0"; }`, v.Dir)
	command.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	command.Stderr = os.Stderr
	input, err := command.StdinPipe()
	if err := errors.Join(err, command.Start()); err != nil {
		return err
	}
	during()
	return errors.Join(input.Close(), command.Wait())
}

// Fill takes all free space, again after each call of proceed, until that returns false.
func (v Volume) Fill(proceed func() bool) error {
	root, err := v.open()
	if err != nil {
		return err
	}
	defer root.Close()
	fd, err := unix.Openat(int(root.Fd()), ".", unix.O_TMPFILE|unix.O_WRONLY|unix.O_CLOEXEC, 0o600)
	if err != nil {
		return err
	}
	for size := int64(0); ; {
		for step := int64(16 << 20); step >= 4096; step /= 16 {
			for unix.Fallocate(fd, 0, size, step) == nil {
				size += step
			}
		}
		if !proceed() {
			return unix.Close(fd)
		}
	}
}

// UsedBytes includes unlinked files.
func (v Volume) UsedBytes() (int, error) {
	var stat unix.Statfs_t
	err := unix.Statfs(v.Dir, &stat)
	return int(stat.Blocks-stat.Bfree) * int(stat.Bsize), err
}

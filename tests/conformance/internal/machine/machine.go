// Package machine gives a process its own network, volume and wall clock, and makes them fail. Volumes and cgroups
// need root.
package machine

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"syscall"
)

const isolatedVariable = "DETCD_ISOLATED_PID"

// Isolate restarts this program in new network and mount namespaces, unless it has already done so. Its devices and
// mounts then vanish with it, and no packet leaves the host. Without root, it also creates a user namespace.
func Isolate() error {
	if IsIsolated() {
		return nil
	}
	unshare, lookupErr := exec.LookPath("unshare")
	self, err := os.Executable()
	if err := errors.Join(lookupErr, err, os.Setenv(isolatedVariable, fmt.Sprint(os.Getpid()))); err != nil {
		return err
	}
	return syscall.Exec(unshare, slices.Concat(unshareCommand(), []string{self}, os.Args[1:]), os.Environ())
}

// CheckHosts returns why Isolate or NewNetwork would fail on this machine, or nil.
func CheckHosts() error {
	device, err := os.OpenFile("/dev/net/tun", os.O_RDWR, 0)
	if err != nil {
		return err
	}
	_, lookupErr := exec.LookPath("nsenter")
	return errors.Join(device.Close(), lookupErr, run(append(unshareCommand(), "ip", "link")...))
}

func unshareCommand() []string {
	command := []string{"unshare", "--net", "--mount"}
	if os.Geteuid() != 0 {
		command = append(command, "--map-root-user")
	}
	return command
}

// IsIsolated reports whether Isolate has restarted this program.
func IsIsolated() bool { return os.Getenv(isolatedVariable) == fmt.Sprint(os.Getpid()) }

func run(args ...string) error {
	command := exec.Command(args[0], args[1:]...)
	if out, err := command.CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w: %s", command, err, out)
	}
	return nil
}

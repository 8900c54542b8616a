// Package machine gives a process its own network, volume and wall clock, and makes them fail. It needs root.
package machine

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"syscall"
)

const isolatedVariable = "DETCD_ISOLATED_PID"

// Isolate restarts this program in new network and mount namespaces, unless it has already done so. Its devices and
// mounts then vanish with it, and no packet leaves the host.
func Isolate() error {
	pid := fmt.Sprint(os.Getpid())
	if os.Getenv(isolatedVariable) == pid {
		return nil
	}
	if os.Geteuid() != 0 {
		return errors.New("network namespaces and loop devices need root")
	}
	unshare, lookupErr := exec.LookPath("unshare")
	self, err := os.Executable()
	if err := errors.Join(lookupErr, err, os.Setenv(isolatedVariable, pid)); err != nil {
		return err
	}
	return syscall.Exec(unshare, append([]string{"unshare", "--net", "--mount", self}, os.Args[1:]...), os.Environ())
}

func run(args ...string) error {
	command := exec.Command(args[0], args[1:]...)
	if out, err := command.CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w: %s", command, err, out)
	}
	return nil
}

package twin

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
)

// AllLibraries are the libraries that have a driver. The last three need Maven, Python and Node.
var AllLibraries = []Library{Go, GRPC, JSON, Jetcd, Python, Node}

// threadsMax is the most concurrent calls of a library that needs a thread or a connection for each.
const threadsMax = 200

// isBuiltIn reports whether this program is the library's driver.
func (l Library) isBuiltIn() bool { return l == Go || l == GRPC || l == JSON }

// Balances reports whether the library takes several endpoints.
func (l Library) Balances() bool { return l == Go || l == Jetcd || l == Node }

// can reports whether the library's driver does this work, at this size.
func (l Library) can(work Work) bool {
	switch work.Kind {
	case Gets, Puts:
		return true
	case Import, GetBurst, Lists:
		return l == Go || l == GRPC || work.Workers <= threadsMax && work.Count <= 3_000
	case BusyWatch, QuietWatch:
		return l == Go || work.Count <= threadsMax || (l == GRPC || l == Jetcd) && work.Count <= 5_000
	case RenewedLeases:
		return l != JSON && (l != Python || work.Count <= threadsMax)
	case Probes:
		return l == JSON
	case LockWait:
		return l == Go || l == GRPC
	}
	return l == Go
}

// Drivers locates the driver programs. Those of other languages are in Sources, and their packages are in Packages.
type Drivers struct{ Sources, Packages string }

// Install fetches the packages of the libraries. It needs the network, so call it before machine.Isolate.
func (d Drivers) Install(ctx context.Context, libraries []Library) error {
	for _, library := range libraries {
		if library.isBuiltIn() {
			continue
		}
		language := map[Library]string{Jetcd: "java", Python: "python", Node: "node"}[library]
		if language == "" {
			return fmt.Errorf("unknown library %q; the known ones are %v", library, AllLibraries)
		}
		install := exec.CommandContext(ctx, filepath.Join(d.Sources, "install.sh"), d.Packages, language)
		if out, err := install.CombinedOutput(); err != nil {
			return fmt.Errorf("install %s, or leave it out of LIBRARIES: %w\n%s", library, err, out)
		}
	}
	return nil
}

// command returns the command line of a library's driver.
func (d Drivers) command(library Library) ([]string, error) {
	switch library {
	case Jetcd:
		classes := []string{filepath.Join(d.Packages, "java/classes"), filepath.Join(d.Packages, "java/dependency/*")}
		return []string{"java", "-XX:TieredStopAtLevel=1", "-cp", strings.Join(classes, ":"), "TwinDriver"}, nil
	case Python:
		return []string{filepath.Join(d.Packages, "python/bin/python"), filepath.Join(d.Sources, "python/twin_driver.py")}, nil
	case Node:
		return []string{"node", filepath.Join(d.Packages, "node/twin-driver.js")}, nil
	}
	self, err := os.Executable()
	return []string{self, DriverCommand, string(library)}, err
}

// DriverCommand is the first argument with which this program must call driver.Serve.
const DriverCommand = "twin-driver"

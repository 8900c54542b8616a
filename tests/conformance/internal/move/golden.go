package move

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
)

// pageBytes is the bbolt page size on common platforms.
const pageBytes = 4096

// expectation records etcd's responses on a directory, for detcd's tests to compare against.
type expectation struct {
	Why       string            `json:"why"`
	Refused   string            `json:"refused,omitempty"`
	Revision  int64             `json:"revision"`
	Compacted int64             `json:"compacted"`
	Hashes    map[string]uint32 `json:"hashes"`
	Keys      int64             `json:"keys"`
	Leases    int               `json:"leases"`
	Alarms    int               `json:"alarms"`
	Access    *authState        `json:"access,omitempty"`
}

// Golden writes the directories that detcd's own tests start on, without preallocated space, each with etcd's responses
// on it. Directories from an older etcd have its version in their names.
func Golden(ctx context.Context, config Config, out string) error {
	version, err := config.older(ctx)
	if err != nil {
		return err
	}
	for _, kind := range fixtures {
		if !kind.golden || config.Only != "" && config.Only != kind.name {
			continue
		}
		dir := filepath.Join(config.Root, "golden-"+kind.name)
		source, err := config.make(ctx, kind, filepath.Join(dir, "source"))
		if err != nil {
			return fmt.Errorf("%s: %w", kind.name, err)
		}
		expected := expectation{Why: kind.why, Refused: kind.refused}
		if kind.refused == "" {
			if err := config.recordExpectation(ctx, kind, source, dir, &expected); err != nil {
				return fmt.Errorf("%s: %w", kind.name, err)
			}
		}
		to := filepath.Join(out, kind.name+version)
		if err := errors.Join(os.RemoveAll(to), copyTrimmed(source, to)); err != nil {
			return err
		}
		text, err := json.MarshalIndent(expected, "", " ")
		if err != nil {
			return err
		}
		if err := os.WriteFile(filepath.Join(to, "expect.json"), append(text, '\n'), 0o644); err != nil {
			return err
		}
		fmt.Fprintf(config.Out, "%s: %s\n", kind.name, kind.why)
	}
	return nil
}

// older returns a name suffix such as "-of-3.5" for an older etcd, or "" if there is none.
func (c *Config) older(ctx context.Context) (string, error) {
	if c.Older == "" {
		return "", nil
	}
	output, err := exec.CommandContext(ctx, c.Older, "--version").Output()
	if err != nil {
		return "", fmt.Errorf("%s --version: %w", c.Older, err)
	}
	var major, minor int
	if _, err := fmt.Sscanf(string(output), "etcd Version: %d.%d", &major, &minor); err != nil {
		return "", fmt.Errorf("unexpected output from %s --version: %q", c.Older, output)
	}
	return fmt.Sprintf("-of-%d.%d", major, minor), nil
}

func (c *Config) recordExpectation(ctx context.Context, kind fixture, source, dir string, expected *expectation) error {
	j := &roundTrip{Config: c, kind: kind, dir: dir}
	etcd, err := j.start("etcd", c.Etcd, source)
	if err != nil {
		return err
	}
	defer etcd.Kill()
	found, err := j.readState(ctx, etcd)
	if err != nil {
		return err
	}
	expected.Revision, expected.Compacted = found.Revision, found.Compacted
	expected.Leases, expected.Alarms = len(found.Leases), len(found.Alarms)
	expected.Hashes = map[string]uint32{}
	for revision, hash := range found.Hashes {
		expected.Hashes[fmt.Sprint(revision)] = hash
	}
	if kind.hasUsers {
		found.Access.Probes = nil
		expected.Access = found.Access
	}
	_, err = fmt.Sscanf(found.Keys[found.Revision][0], "%d keys", &expected.Keys)
	return err
}

// copyTrimmed copies a data directory without its preallocated space.
func copyTrimmed(source, to string) error {
	files, err := filepath.Glob(filepath.Join(source, "member", "*", "*"))
	if err != nil {
		return err
	}
	for _, file := range files {
		if strings.HasSuffix(file, ".tmp") {
			continue
		}
		bytes, err := os.ReadFile(file)
		if err != nil {
			return err
		}
		used := len(strings.TrimRight(string(bytes), "\x00"))
		alignment := 8
		if filepath.Base(file) == "db" {
			alignment = pageBytes
		}
		name, err := filepath.Rel(source, file)
		if err != nil {
			return err
		}
		target := filepath.Join(to, name)
		if err := os.MkdirAll(filepath.Dir(target), 0o755); err != nil {
			return err
		}
		// Keep a whole zero length field after the WAL's last frame. A partial one would look like a torn write.
		kept := min((used+alignment-1)/alignment*alignment+alignment, len(bytes))
		if err := os.WriteFile(target, bytes[:kept], 0o644); err != nil {
			return err
		}
	}
	return nil
}

package files

import (
	"encoding/json"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"go.etcd.io/etcd/server/v3/storage/wal"
)

// corpusBytesMax keeps the corpus small enough to live in the repository.
const corpusBytesMax = 300_000

// MakeCorpus writes each case to its own directory under out, as `wal/` and `expect.json`. The output depends only on
// this code and etcd's. If serverWAL is not empty, it is the WAL of a stopped server, and is added as one more case.
func MakeCorpus(out, serverWAL string) (cases int, err error) {
	if err := os.MkdirAll(out, 0o755); err != nil {
		return 0, err
	}
	all := append(append([]logCase(nil), validCases...), corruptCases...)
	if serverWAL != "" {
		all = append(all, logCase{
			name: "server", why: "written by a real etcd 3.7.3 that was started, used and stopped", segment: wideSegment,
			make: func(dir string) error { return copyDir(serverWAL, dir) },
		})
	}
	for _, tc := range all {
		if err := makeCase(filepath.Join(out, tc.name), tc); err != nil {
			return cases, fmt.Errorf("case %s: %w", tc.name, err)
		}
		cases++
	}
	size, err := treeSize(out)
	if err == nil && size > corpusBytesMax {
		err = fmt.Errorf("the corpus has %d bytes, more than %d", size, corpusBytesMax)
	}
	return cases, err
}

func makeCase(dir string, tc logCase) error {
	if err := os.RemoveAll(dir); err != nil {
		return err
	}
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	wal.SegmentSizeBytes = tc.segment
	walDir := filepath.Join(dir, "wal")
	if err := tc.make(walDir); err != nil {
		return err
	}
	if err := trimLastSegment(walDir, tc); err != nil {
		return err
	}
	expectation, err := inspect(walDir, tc.why)
	if err != nil {
		return err
	}
	text, err := json.MarshalIndent(expectation, "", " ")
	if err != nil {
		return err
	}
	return os.WriteFile(filepath.Join(dir, "expect.json"), append(text, '\n'), 0o644)
}

// trimLastSegment removes the preallocated zeros from the last segment. In the corrupt cases, the edit has already
// removed them, or the zeros are intentional.
func trimLastSegment(walDir string, tc logCase) error {
	if tc.keepZeros {
		return nil
	}
	path, err := nth(walDir, -1)
	if err != nil {
		return err
	}
	info, err := os.Stat(path)
	if err != nil || info.Size() < tc.segment {
		return err
	}
	return trim(path)
}

func treeSize(root string) (int64, error) {
	var size int64
	err := filepath.WalkDir(root, func(_ string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		info, err := entry.Info()
		if err == nil {
			size += info.Size()
		}
		return err
	})
	return size, err
}

package soak

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"slices"
)

// mayDestroy permits the loss of one member's data per round. More could need an operator.
func (i injection) mayDestroy() bool {
	i.mutex.Lock()
	defer i.mutex.Unlock()
	if slices.ContainsFunc(i.members, func(s *server) bool { return s.isDamaged.Load() }) {
		i.note("skipped, because a member has already lost data")
		return false
	}
	i.target.isDamaged.Store(true)
	return true
}

// files returns the paths on the volume that match a pattern, in order.
func (s *server) files(pattern string) []string {
	paths, _ := filepath.Glob(filepath.Join(s.volume.Dir, pattern))
	return paths
}

func (s *server) remove(patterns ...string) (err error) {
	for _, pattern := range patterns {
		for _, path := range s.files(pattern) {
			err = errors.Join(err, os.RemoveAll(path))
		}
	}
	return err
}

func (i injection) wipe() error {
	return i.restart(i.target, false, func() error { return errors.Join(i.target.remove("*"), i.wait()) })
}

func (i injection) damage() error {
	pattern := draw(i, "lmdb/data.mdb", "lmdb/data.mdb", "wal/*.wal", "wal/*.wal", "key-index", "snap/*.snap")
	corrupt := func() error {
		paths := i.target.files("member/" + pattern)
		if len(paths) == 0 {
			return nil
		}
		return i.flipBits(paths[len(paths)-1])
	}
	if draw(i, true, false) {
		i.note("while it runs")
		return corrupt()
	}
	return i.restart(i.target, draw(i, true, false), corrupt)
}

func (i injection) flipBits(path string) error {
	file, err := os.OpenFile(path, os.O_RDWR, 0)
	if os.IsNotExist(err) {
		return nil // a running member has purged it
	} else if err != nil {
		return err
	}
	defer file.Close()
	var content bytes.Buffer
	if _, err := content.ReadFrom(file); err != nil {
		return err
	}
	// The zeros at the end are preallocated space.
	data := bytes.TrimRight(content.Bytes(), "\x00")
	var offsets []int
	for range min(len(data), draw(i, 1, 5, 50)) {
		offset := i.random.IntN(len(data))
		if _, err := file.WriteAt([]byte{data[offset] ^ 1<<i.random.IntN(8)}, int64(offset)); err != nil {
			return err
		}
		offsets = append(offsets, offset)
	}
	i.note("flipped bits of %s at %v", filepath.Base(path), offsets)
	return file.Sync()
}

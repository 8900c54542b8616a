package main

import (
	"fmt"
	"io"
	"os"
	"strings"
	"sync"
)

// Limits for the differences repeated in the summary: their number, and the bytes of each.
const (
	maxRepeated      = 12
	maxRepeatedBytes = 2000
)

// out writes to stdout and records differences for the summary, because often only the tail of a long output is kept.
var out = &recordingWriter{to: os.Stdout}

type recordingWriter struct {
	mu          sync.Mutex
	to          io.Writer
	differences []string
}

// Write expects each difference in a single call.
func (r *recordingWriter) Write(p []byte) (int, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if text := string(p); strings.Contains(text, ": DIFFERENCE\n") && len(r.differences) < maxRepeated {
		r.differences = append(r.differences, text[:min(len(text), maxRepeatedBytes)])
	}
	return r.to.Write(p)
}

// printSummary repeats the recorded differences, then prints the totals.
func (r *recordingWriter) printSummary(passed, failed int) {
	for _, difference := range r.differences {
		fmt.Fprintf(r.to, "again: %s\n", strings.TrimRight(difference, "\n"))
	}
	fmt.Fprintf(r.to, "%d passed, %d failed\n", passed, failed)
}

// Package opinion independently checks the histories that the simulator writes. Porcupine searches for an order of all
// operations that etcd's semantics allow. The model is a second implementation, written in another language and without
// reference to the simulator's. Only the history format is shared (sim/history-format.md).
package opinion

import (
	"bufio"
	"compress/gzip"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"strings"
)

// Header is the first line of a history.
type Header struct {
	Format     string `json:"format"`
	Version    int    `json:"version"`
	Kind       string `json:"kind"`
	Seed       uint64 `json:"seed"`
	Less       string `json:"less"`
	Mutant     string `json:"mutant"`
	Members    int    `json:"members"`
	Operations int    `json:"operations"`
	// Revisions of automatic compactions; nil if they are unknown.
	Compacted []int64 `json:"compacted"`
}

// History is the requests of all clients and their outcomes.
type History struct {
	Header     Header
	Operations []Operation
}

// Operation is one request and its outcome. Invoked and Completed are positions in the order of all events of the run.
type Operation struct {
	Client    int     `json:"client"`
	Invoked   int64   `json:"invoked"`
	Completed int64   `json:"completed"`
	Request   Request `json:"ask"`
	Outcome   Outcome `json:"outcome"`
}

// Request has at most one field set.
type Request struct {
	Put     *Put     `json:"put"`
	Range   *Range   `json:"range"`
	Stream  *Range   `json:"stream"`
	Delete  *Delete  `json:"delete"`
	Txn     *Txn     `json:"txn"`
	Hash    *Hash    `json:"hash"`
	Compact *Compact `json:"compact"`
	Grant   *Lease   `json:"grant"`
	Revoke  *Lease   `json:"revoke"`
}

// Lease names the lease of a grant or revoke.
type Lease struct {
	ID int64 `json:"id"`
}

type Put struct {
	Key         string `json:"key"`
	Value       string `json:"value"`
	Lease       int64  `json:"lease"`
	PrevKV      bool   `json:"prev_kv"`
	IgnoreValue bool   `json:"ignore_value"`
	IgnoreLease bool   `json:"ignore_lease"`
}

type Range struct {
	Key               string `json:"key"`
	RangeEnd          string `json:"range_end"`
	Limit             int64  `json:"limit"`
	Revision          int64  `json:"revision"`
	SortOrder         int    `json:"sort_order"`
	SortTarget        int    `json:"sort_target"`
	Serializable      bool   `json:"serializable"`
	KeysOnly          bool   `json:"keys_only"`
	CountOnly         bool   `json:"count_only"`
	MinModRevision    int64  `json:"min_mod_revision"`
	MaxModRevision    int64  `json:"max_mod_revision"`
	MinCreateRevision int64  `json:"min_create_revision"`
	MaxCreateRevision int64  `json:"max_create_revision"`
}

type Delete struct {
	Key      string `json:"key"`
	RangeEnd string `json:"range_end"`
	PrevKV   bool   `json:"prev_kv"`
}

type Txn struct {
	Compare []Compare `json:"compare"`
	Success []Request `json:"success"`
	Failure []Request `json:"failure"`
}

// Compare has at most one of its last five fields, the operand. Target is set if it differs from the operand's. Result
// is empty for an unknown operator.
type Compare struct {
	Key            string  `json:"key"`
	RangeEnd       string  `json:"range_end"`
	Result         string  `json:"result"`
	Target         *int    `json:"target"`
	Version        *int64  `json:"version"`
	CreateRevision *int64  `json:"create_revision"`
	ModRevision    *int64  `json:"mod_revision"`
	Lease          *int64  `json:"lease"`
	Value          *string `json:"value"`
}

type Hash struct {
	Revision int64 `json:"revision"`
}

type Compact struct {
	Revision int64 `json:"revision"`
	Physical bool  `json:"physical"`
}

// Outcome has exactly one field set.
type Outcome struct {
	Response *Response `json:"answered"`
	Rejected *Rejected `json:"rejected"`
	Refused  *string   `json:"refused"`
	Unknown  *string   `json:"unknown"`
}

type Rejected struct {
	Code string `json:"code"`
	Text string `json:"text"`
}

// Response is the response to any request, including one within a transaction.
type Response struct {
	Revision  int64            `json:"revision"`
	PrevKV    *KV              `json:"prev_kv"`
	KVs       []KV             `json:"kvs"`
	Count     int64            `json:"count"`
	More      bool             `json:"more"`
	Deleted   int64            `json:"deleted"`
	PrevKVs   []KV             `json:"prev_kvs"`
	Succeeded bool             `json:"succeeded"`
	Responses []NestedResponse `json:"responses"`
}

// NestedResponse has one field set.
type NestedResponse struct {
	Put    *Response `json:"put"`
	Range  *Response `json:"range"`
	Delete *Response `json:"delete"`
	Txn    *Response `json:"txn"`
}

func (n NestedResponse) any() *Response {
	for _, response := range []*Response{n.Put, n.Range, n.Delete, n.Txn} {
		if response != nil {
			return response
		}
	}
	return &Response{}
}

type KV struct {
	Key            string `json:"key"`
	Value          string `json:"value"`
	CreateRevision int64  `json:"create_revision"`
	ModRevision    int64  `json:"mod_revision"`
	Version        int64  `json:"version"`
	Lease          int64  `json:"lease"`
}

// lineBytesMax fits the longest line: a range over all keys, or a transaction of such ranges.
const lineBytesMax = 16 << 20

// Read reads a history, which is gzip-compressed if the path ends in .gz. An unknown format or version is an error, as
// is a wrong number of operations, so that nothing is skipped silently.
func Read(path string) (*History, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	var text io.Reader = file
	if strings.HasSuffix(path, ".gz") {
		if text, err = gzip.NewReader(file); err != nil {
			return nil, fmt.Errorf("%s: %w", path, err)
		}
	}
	lines := bufio.NewScanner(text)
	lines.Buffer(make([]byte, 1<<16), lineBytesMax)
	history := &History{}
	for number := 1; lines.Scan(); number++ {
		if number == 1 {
			err = json.Unmarshal(lines.Bytes(), &history.Header)
			if err == nil && (history.Header.Format != "detcd-history" || history.Header.Version != 1) {
				err = fmt.Errorf("format %q, version %d", history.Header.Format, history.Header.Version)
			}
		} else {
			var operation Operation
			err = json.Unmarshal(lines.Bytes(), &operation)
			history.Operations = append(history.Operations, operation)
		}
		if err != nil {
			return nil, fmt.Errorf("%s:%d: %w", path, number, err)
		}
	}
	if err := lines.Err(); err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	if len(history.Operations) != history.Header.Operations {
		return nil, fmt.Errorf("%s: %d operations of %d", path, len(history.Operations), history.Header.Operations)
	}
	return history, nil
}

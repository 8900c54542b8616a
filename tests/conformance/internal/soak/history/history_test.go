package history

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const a, b = Prefix + "a", Prefix + "b"

func put(key, value string, revision, version int64) *mvccpb.KeyValue {
	return &mvccpb.KeyValue{
		Key: []byte(key), Value: []byte(value), ModRevision: revision, CreateRevision: revision - version + 1, Version: version,
	}
}

func events(kvs ...*mvccpb.KeyValue) (events []*clientv3.Event) {
	for _, kv := range kvs {
		events = append(events, &clientv3.Event{Kv: kv})
	}
	return events
}

func TestEachAnomalyIsReportedAndACorrectHistoryIsNot(t *testing.T) {
	var h *History
	var first *Write
	now, one, two := time.Now(), put(a, "1", 2, 1), put(a, "2", 3, 2)
	record := func(kvs ...*mvccpb.KeyValue) { h.Record(events(kvs...), now) }
	read := func(revision, seen int64, kvs ...*mvccpb.KeyValue) { h.Read("", nil, kvs, revision, seen) }
	begin := func(write Write) *Write { h.Begin(&write, "2"); return &write }
	watched := func(cursor int64, kvs ...*mvccpb.KeyValue) {
		h.Watched("", Prefix, cursor, clientv3.WatchResponse{Header: &pb.ResponseHeader{Revision: 2}, Events: events(kvs...)})
	}
	expire := func(remaining time.Duration, deleted ...string) {
		x, y := put("x", "", 3, 1), put("y", "", 3, 1)
		x.Lease, y.Lease = 7, 7
		h.Renewed(7, now.Add(remaining))
		kvs := []*mvccpb.KeyValue{x, y}
		for _, key := range deleted {
			kvs = append(kvs, &mvccpb.KeyValue{Key: []byte(key), ModRevision: 4})
		}
		record(kvs...)
	}
	for index, test := range []struct {
		want string
		run  func()
	}{
		{"<nil>", func() {
			h.Acknowledged(begin(Write{Put: a}), 3)
			read(3, 3, two)
			record(one, two)
			watched(1, one, two)
		}},
		{"<nil>", func() { expire(0, "x", "y") }},
		{"after 3 was seen", func() { read(2, 3, one) }},
		{"wrong data", func() { read(2, 2) }},
		{"wrong data", func() { begin(Write{Put: a}); read(3, 2, one); record(two) }},
		{"no client wrote", func() { record(two) }},
		{"lost write", func() { h.Acknowledged(begin(Write{Put: a}), 2) }},
		{"applied twice", func() { record(put(a, "1", 3, 2)) }},
		{"rejected write", func() { h.Rejected(first, "busy") }},
		{"rejected write", func() { h.Rejected(begin(Write{Put: a}), "busy"); record(two) }},
		{"cannot have revision", func() { read(3, 0, two); begin(Write{Put: a}); record(two) }},
		{"cannot have revision", func() { begin(Write{Put: a, Guard: a}); record(two) }},
		{"holds at", func() { h.GuardFailed(begin(Write{Guard: a, GuardRevision: 2}), 2) }},
		{"atomicity", func() { begin(Write{Put: b, Delete: a}); record(put(b, "2", 3, 1)) }},
		{"follows", func() { begin(Write{Put: a}); record(put(a, "2", 3, 1)) }},
		{"before 3", func() { record(put("x", "", 4, 1)) }},
		{"watch", func() { watched(1) }},
		{"watch", func() { watched(2, one) }},
		{"1s early", func() { expire(time.Second, "x", "y") }},
		{"after its expiry", func() { expire(0, "x") }},
	} {
		var reported error
		h, first = New(func(err error) { reported = errors.Join(reported, err) }), &Write{Put: a}
		h.Begin(first, "1")
		record(one)
		if test.run(); !strings.Contains(fmt.Sprint(reported), test.want) {
			t.Errorf("case %d: got %v, want %s", index, reported, test.want)
		}
	}
}

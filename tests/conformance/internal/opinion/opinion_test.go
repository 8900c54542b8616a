package opinion

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

const timeout = 20 * time.Second

// testOp is an operation in a test. Without a time span, it follows the previous operation.
type testOp struct {
	request  Request
	outcome  Outcome
	from, to int64
}

func historyOf(all ...testOp) *History {
	history := &History{Header: Header{Format: "detcd-history", Version: 1, Kind: "engine", Members: 1, Compacted: []int64{}}}
	now := int64(0)
	for i, op := range all {
		if op.to == 0 {
			op.from, op.to = now+1, now+2
		}
		now = max(now, op.to)
		history.Operations = append(history.Operations, Operation{Client: i, Invoked: op.from, Completed: op.to, Request: op.request, Outcome: op.outcome})
	}
	return history
}

func (t testOp) at(from, to int64) testOp { t.from, t.to = from, to; return t }

func (t testOp) lost() testOp {
	text := "no response"
	t.outcome = Outcome{Unknown: &text}
	return t
}

func (t testOp) rejected(text string) testOp {
	t.outcome = Outcome{Rejected: &Rejected{Code: "OutOfRange", Text: text}}
	return t
}

func (t testOp) serializable() testOp {
	rangeRequest := *t.request.Range
	rangeRequest.Serializable = true
	t.request.Range = &rangeRequest
	return t
}

func answered(response Response) Outcome { return Outcome{Response: &response} }

func put(key, value string, revision int64) testOp {
	return testOp{request: Request{Put: &Put{Key: key, Value: value}}, outcome: answered(Response{Revision: revision})}
}

func get(key string, revision int64, kvs ...KV) testOp {
	return testOp{request: Request{Range: &Range{Key: key}}, outcome: answered(Response{Revision: revision, KVs: kvs, Count: int64(len(kvs))})}
}

func getAt(key string, at, revision int64, kvs ...KV) testOp {
	got := get(key, revision, kvs...)
	got.request.Range.Revision = at
	return got
}

func remove(key, end string, deleted, revision int64) testOp {
	return testOp{request: Request{Delete: &Delete{Key: key, RangeEnd: end}}, outcome: answered(Response{Revision: revision, Deleted: deleted})}
}

func compact(at, revision int64) testOp {
	return testOp{request: Request{Compact: &Compact{Revision: at}}, outcome: answered(Response{Revision: revision})}
}

func kv(key, value string, created, modified, version int64) KV {
	return KV{Key: key, Value: value, CreateRevision: created, ModRevision: modified, Version: version}
}

// swap is a compare-and-swap with the given outcome.
func swap(key, from, to string, succeeded bool, revision int64) testOp {
	txn := &Txn{
		Compare: []Compare{{Key: key, Result: "equal", Value: &from}},
		Success: []Request{{Put: &Put{Key: key, Value: to}}},
		Failure: []Request{{Range: &Range{Key: key}}},
	}
	return testOp{request: Request{Txn: txn}, outcome: answered(Response{Revision: revision, Succeeded: succeeded, Responses: []NestedResponse{{Put: &Response{Revision: revision}}}})}
}

// rewrite is a transaction that deletes from key onward and then puts key. found is the put's PrevKV.
func rewrite(key, value string, revision int64, found *KV) testOp {
	txn := &Txn{Success: []Request{
		{Delete: &Delete{Key: key, RangeEnd: "\x00"}},
		{Put: &Put{Key: key, Value: value, PrevKV: true}},
	}}
	responses := []NestedResponse{
		{Delete: &Response{Revision: revision, Deleted: 1}},
		{Put: &Response{Revision: revision, PrevKV: found}},
	}
	return testOp{request: Request{Txn: txn}, outcome: answered(Response{Revision: revision, Succeeded: true, Responses: responses})}
}

func leased(lease int64, put testOp) testOp {
	put.request.Put.Lease = lease
	return put
}

func TestJudge(t *testing.T) {
	x := kv("a", "x", 2, 2, 1)
	y := kv("a", "y", 2, 3, 2)
	underLease := x
	underLease.Lease = 7
	cases := map[string]struct {
		history *History
		want    Verdict
	}{
		"a valid history": {historyOf(put("a", "x", 2), get("a", 2, x), put("a", "y", 3), get("a", 3, y), getAt("a", 2, 3, x), remove("a", "", 1, 4), get("a", 4)), Accepted},
		// Reads.
		"a stale read":                              {historyOf(put("a", "x", 2), put("a", "y", 3), get("a", 2, x)), Contradicted},
		"a stale serializable read":                 {historyOf(put("a", "x", 2), put("a", "y", 3), get("a", 2, x).serializable()), Accepted},
		"a read of the future":                      {historyOf(put("a", "x", 2), get("a", 3, y).serializable(), put("a", "y", 3)), Contradicted},
		"a read with a wrong version":               {historyOf(put("a", "x", 2), get("a", 2, kv("a", "x", 2, 2, 2))), Contradicted},
		"a read with a wrong value":                 {historyOf(put("a", "x", 2), get("a", 2, kv("a", "z", 2, 2, 1))), Contradicted},
		"a read that misses a key":                  {historyOf(put("a", "x", 2), get("a", 2)), Contradicted},
		"a wrong read of a past revision":           {historyOf(put("a", "x", 2), put("a", "y", 3), getAt("a", 2, 3, y)), Contradicted},
		"a read concurrent with a write, before it": {historyOf(put("a", "x", 2), put("a", "y", 3).at(10, 20), get("a", 2, x).at(11, 19)), Accepted},
		"a read concurrent with a write, after it":  {historyOf(put("a", "x", 2), put("a", "y", 3).at(10, 20), get("a", 3, y).at(11, 12)), Accepted},
		"non-monotonic reads during a write":        {historyOf(put("a", "x", 2), put("a", "y", 3).at(10, 20), get("a", 3, y).at(11, 12), get("a", 2, x).at(13, 14)), Contradicted},
		// Writes.
		"two writes with one revision":          {historyOf(put("a", "x", 2), put("b", "y", 2)), Contradicted},
		"a decreasing revision":                 {historyOf(put("a", "x", 3), put("b", "y", 2)), Contradicted},
		"an acknowledged write that disappears": {historyOf(put("a", "x", 2), put("b", "y", 3), get("b", 3), put("b", "z", 4)), Contradicted},
		"a wrong previous value":                {historyOf(put("a", "x", 2), testOp{request: Request{Put: &Put{Key: "a", Value: "y", PrevKV: true}}, outcome: answered(Response{Revision: 3, PrevKV: &y})}), Contradicted},
		"a delete of too many":                  {historyOf(put("a", "x", 2), put("b", "x", 3), remove("a", "c", 3, 4)), Contradicted},
		"a delete of all":                       {historyOf(put("a", "x", 2), put("b", "x", 3), remove("\x00", "\x00", 2, 4), get("b", 4)), Accepted},
		"a delete of nothing":                   {historyOf(put("a", "x", 2), remove("b", "", 0, 2), get("a", 2, x)), Accepted},
		"a delete that takes no effect":         {historyOf(put("a", "x", 2), remove("a", "", 1, 3), get("a", 3, x)), Contradicted},
		// Transactions.
		"a swap":                                  {historyOf(put("a", "x", 2), swap("a", "x", "y", true, 3), get("a", 3, y)), Accepted},
		"a swap that should have failed":          {historyOf(put("a", "x", 2), swap("a", "z", "y", true, 3), get("a", 3, y)), Contradicted},
		"two swaps of one value":                  {historyOf(put("a", "x", 2), swap("a", "x", "y", true, 3).at(10, 20), swap("a", "x", "z", true, 4).at(11, 21)), Contradicted},
		"the wrong branch":                        {historyOf(put("a", "x", 2), swap("a", "x", "y", false, 3)), Contradicted},
		"a key deleted and written at once":       {historyOf(put("a", "x", 2), rewrite("a", "y", 3, nil), get("a", 3, kv("a", "y", 3, 3, 1))), Accepted},
		"a key written as if it were not deleted": {historyOf(put("a", "x", 2), rewrite("a", "y", 3, &x), get("a", 3, kv("a", "y", 3, 3, 1))), Contradicted},
		"a re-created key with its old version":   {historyOf(put("a", "x", 2), rewrite("a", "y", 3, nil), get("a", 3, kv("a", "y", 2, 3, 2))), Contradicted},
		// Lost responses.
		"a gap":                                {historyOf(put("a", "x", 2), put("b", "y", 4)), Contradicted},
		"a gap that a lost write explains":     {historyOf(put("a", "x", 2), put("c", "y", 3).lost(), put("b", "y", 4), get("c", 4, kv("c", "y", 3, 3, 1))), Accepted},
		"a lost write before a key rewritten":  {historyOf(put("d", "x", 2), put("c", "y", 3).lost(), put("b", "z", 4), rewrite("d", "y", 5, nil), get("d", 5, kv("d", "y", 5, 5, 1))), Accepted},
		"one lost write for two gaps":          {historyOf(put("a", "x", 2), put("c", "y", 3).lost(), put("b", "y", 5)), Contradicted},
		"a lost write that comes too late":     {historyOf(put("a", "x", 2), put("b", "y", 4), put("c", "y", 3).lost(), get("b", 4, kv("b", "y", 4, 4, 1))), Contradicted},
		"a lost write that never applied":      {historyOf(put("c", "y", 2).lost(), put("a", "x", 2), get("c", 2)), Accepted},
		"a lost write that applies much later": {historyOf(put("c", "y", 2).lost(), put("a", "x", 2), get("c", 2), get("c", 3, kv("c", "y", 3, 3, 1))), Accepted},
		"a lost write that is rolled back":     {historyOf(put("c", "y", 2).lost(), get("c", 2, kv("c", "y", 2, 2, 1)), get("c", 1)), Contradicted},
		"a lost delete, seen by its absence":   {historyOf(put("a", "x", 2), remove("a", "", 1, 3).lost(), get("a", 3)), Accepted},
		"absence without a delete":             {historyOf(put("a", "x", 2), put("b", "y", 3).lost(), get("a", 3)), Contradicted},
		"a value that was never written":       {historyOf(put("c", "z", 2).lost(), get("c", 2, kv("c", "y", 2, 2, 1))), Contradicted},
		"a lost swap that cannot succeed":      {historyOf(put("a", "x", 2), swap("a", "z", "y", true, 3).lost(), get("a", 3, y)), Contradicted},
		"a lost swap that can succeed":         {historyOf(put("a", "x", 2), swap("a", "x", "y", true, 3).lost(), get("a", 3, y)), Accepted},
		"two lost writes of one key, in order": {historyOf(put("a", "x", 2).lost(), put("a", "y", 3).lost(), get("a", 3, y)), Accepted},
		// Compactions and rejections.
		"a read of a compacted revision":      {historyOf(put("a", "x", 2), put("a", "y", 3), compact(3, 3), getAt("a", 2, 3, x)), Contradicted},
		"a read at the compaction revision":   {historyOf(put("a", "x", 2), put("a", "y", 3), compact(3, 3), getAt("a", 3, 3, y)), Accepted},
		"rejected after a compaction":         {historyOf(put("a", "x", 2), put("a", "y", 3), compact(3, 3), getAt("a", 2, 3, x).rejected(compacted)), Accepted},
		"rejected without a compaction":       {historyOf(put("a", "x", 2), put("a", "y", 3), getAt("a", 2, 3, x).rejected(compacted)), Contradicted},
		"rejected before a compaction":        {historyOf(put("a", "x", 2), put("a", "y", 3), getAt("a", 2, 3, x).rejected(compacted), compact(3, 3)), Contradicted},
		"rejected after a lost compaction":    {historyOf(put("a", "x", 2), put("a", "y", 3), compact(3, 3).lost(), getAt("a", 2, 3, x).rejected(compacted)), Accepted},
		"a repeated compaction":               {historyOf(put("a", "x", 2), compact(2, 2), compact(2, 2)), Contradicted},
		"current revision rejected as future": {historyOf(put("a", "x", 2), getAt("a", 2, 2, x).rejected(future)), Contradicted},
		"future revision rejected":            {historyOf(put("a", "x", 2), getAt("a", 3, 3, x).rejected(future)), Accepted},
		"existing key rejected as not found":  {historyOf(put("a", "x", 2), putIgnoreValue("a").rejected(keyNotFound)), Contradicted},
		"missing key rejected as not found":   {historyOf(put("a", "x", 2), putIgnoreValue("b").rejected(keyNotFound)), Accepted},
		"an unknown error":                    {historyOf(put("a", "x", 2).rejected("etcdserver: something else")), Contradicted},
		"missing lease rejected as not found": {historyOf(leased(7, put("a", "x", 2)).rejected(leaseNotFound), get("a", 1)), Accepted},
		// Lease expiry is not recorded in the history.
		"a lease that expires":       {historyOf(leased(7, put("a", "x", 2)), get("a", 2, underLease), get("a", 3)), Accepted},
		"a lease that expires twice": {historyOf(leased(7, put("a", "x", 2)), get("a", 3), leased(7, put("a", "x", 4)), get("a", 5)), Contradicted},
		"no lease":                   {historyOf(put("a", "x", 2), get("a", 3)), Contradicted},
		"expiry of an unleased key":  {historyOf(leased(7, put("a", "x", 2)), put("b", "x", 3), get("b", 4)), Contradicted},
	}
	for name, c := range cases {
		if got := Judge(c.history, timeout); got != c.want {
			t.Errorf("%s: %s, want %s", name, got, c.want)
		}
	}
}

func putIgnoreValue(key string) testOp {
	return testOp{request: Request{Put: &Put{Key: key, IgnoreValue: true}}, outcome: answered(Response{Revision: 3})}
}

// rejectedWith is a request that was rejected with the given error.
func rejectedWith(request Request, text string) testOp {
	return testOp{request: request}.rejected(text)
}

func TestInvalidRequestsNeedMatchingError(t *testing.T) {
	write := Request{Put: &Put{Key: "a", Value: "z"}}
	all := func(end string) Request { return Request{Delete: &Delete{Key: "a", RangeEnd: end}} }
	txn := func(steps ...Request) Request { return Request{Txn: &Txn{Success: steps}} }
	many := make([]Request, opsMax+1)
	for i := range many {
		many[i] = Request{Range: &Range{Key: "a"}}
	}
	cases := map[string]struct {
		request Request
		text    string
	}{
		"no key":                       {Request{Put: &Put{Value: "z"}}, noKey},
		"no key to read":               {Request{Range: &Range{}}, noKey},
		"no key to delete":             {Request{Delete: &Delete{}}, noKey},
		"no key to compare":            {Request{Txn: &Txn{Compare: []Compare{{Result: "equal"}}}}, noKey},
		"no key in a nested txn":       {txn(txn(Request{Range: &Range{}})), noKey},
		"a value with IgnoreValue":     {Request{Put: &Put{Key: "a", Value: "z", IgnoreValue: true}}, valueGiven},
		"a lease with IgnoreLease":     {Request{Put: &Put{Key: "a", Value: "z", IgnoreLease: true, Lease: 7}}, leaseGiven},
		"an unknown sort order":        {Request{Range: &Range{Key: "a", SortOrder: 9}}, unknownSort},
		"an unknown sort target":       {Request{Range: &Range{Key: "a", SortTarget: 9}}, unknownSort},
		"a sorted stream":              {Request{Stream: &Range{Key: "a", SortOrder: 2}}, sortedStream},
		"a bounded stream":             {Request{Stream: &Range{Key: "a", MaxModRevision: 5}}, boundedStream},
		"a key twice":                  {txn(write, write), duplicateKey},
		"a key and its delete":         {txn(all(""), write), duplicateKey},
		"a key and a delete around it": {txn(all("b"), all("b"), write), duplicateKey},
		"too many operations":          {txn(many...), tooManyOps},
		"an empty operation":           {txn(Request{}), keyNotFound},
		"too large":                    {Request{Put: &Put{Key: "a", Value: "0:1;..~1572864~0123abcd"}}, tooLarge},
	}
	valid := []testOp{put("a", "x", 2), get("a", 2, kv("a", "x", 2, 2, 1))}
	for name, c := range cases {
		if got := Judge(historyOf(append(valid, rejectedWith(c.request, c.text))...), timeout); got != Accepted {
			t.Errorf("%s: %s", name, got)
		}
		for _, text := range []string{"etcdserver: another reason", leaseNotFound} {
			if got := Judge(historyOf(append(valid, rejectedWith(c.request, text))...), timeout); got != Contradicted {
				t.Errorf("%s, rejected with %s: %s", name, text, got)
			}
		}
	}
	for name, request := range map[string]Request{"a delete of everything from the key on": txn(all("\x00"), write), "a stream by key": {Stream: &Range{Key: "a", SortOrder: 1}}, "the maximum number of operations": txn(many[1:]...), "a large value": {Put: &Put{Key: "a", Value: "0:1;..~1500000~0123abcd"}}} {
		for _, text := range []string{noKey, duplicateKey, tooManyOps, sortedStream, tooLarge} {
			if got := Judge(historyOf(append(valid, rejectedWith(request, text))...), timeout); got != Contradicted {
				t.Errorf("%s, rejected with %s: %s", name, text, got)
			}
		}
	}
}

func TestCompareTargets(t *testing.T) {
	one, target := int64(1), func(target int) *int { return &target }
	x := kv("a", "x", 2, 2, 1)
	cases := map[string]struct {
		compare Compare
		holds   bool
	}{
		"version":                       {Compare{Result: "equal", Version: &one}, true},
		"lease target, version operand": {Compare{Result: "equal", Version: &one, Target: target(targetLease)}, true},
		"mod target, version operand":   {Compare{Result: "equal", Version: &one, Target: target(targetMod)}, false},
		"equal, unknown target":         {Compare{Result: "equal", Version: &one, Target: target(9)}, true},
		"less, unknown target":          {Compare{Result: "less", Version: &one, Target: target(9)}, false},
		"unknown result":                {Compare{Version: &one, Target: target(targetMod)}, true},
		"value target, version operand": {Compare{Result: "greater", Version: &one, Target: target(targetValue)}, true},
		"lease target, no operand":      {Compare{Result: "equal", Target: target(targetLease)}, true},
		"value of a missing key":        {Compare{Key: "b", Result: "less", Version: &one, Target: target(targetValue)}, false},
	}
	for name, c := range cases {
		if c.compare.Key == "" {
			c.compare.Key = "a"
		}
		request := Request{Txn: &Txn{Compare: []Compare{c.compare}}}
		for _, succeeded := range []bool{true, false} {
			swap := testOp{request: request, outcome: answered(Response{Revision: 2, Succeeded: succeeded})}
			want := Contradicted
			if succeeded == c.holds {
				want = Accepted
			}
			if got := Judge(historyOf(put("a", "x", 2), get("a", 2, x), swap), timeout); got != want {
				t.Errorf("%s, %v: %s", name, succeeded, got)
			}
		}
	}
}

func TestAutomaticCompactions(t *testing.T) {
	ops := []testOp{put("a", "x", 2), put("a", "y", 3), getAt("a", 2, 3).rejected(compacted)}
	unknown := historyOf(ops...)
	unknown.Header.Compacted = nil
	if got := Judge(unknown, timeout); got != Accepted {
		t.Errorf("unknown compaction revisions: %s", got)
	}
	for revision, want := range map[int64]Verdict{2: Contradicted, 3: Accepted} {
		history := historyOf(ops...)
		history.Header.Compacted = []int64{revision}
		if got := Judge(history, timeout); got != want {
			t.Errorf("compacted at %d: %s", revision, got)
		}
	}
}

func TestRangeOptions(t *testing.T) {
	puts := []testOp{put("a", "3", 2), put("b", "1", 3), put("c", "2", 4), put("a", "3", 5)}
	a, b, c := kv("a", "3", 2, 5, 2), kv("b", "1", 3, 3, 1), kv("c", "2", 4, 4, 1)
	all := Range{Key: "a", RangeEnd: "z"}
	with := func(change func(*Range)) *Range { rangeRequest := all; change(&rangeRequest); return &rangeRequest }
	short := func(kv KV) KV { kv.Value = ""; return kv }
	cases := map[string]struct {
		rangeRequest *Range
		response     Response
		want         Verdict
	}{
		"all":                  {with(func(*Range) {}), Response{KVs: []KV{a, b, c}, Count: 3}, Accepted},
		"out of order":         {with(func(*Range) {}), Response{KVs: []KV{b, a, c}, Count: 3}, Contradicted},
		"limit":                {with(func(r *Range) { r.Limit = 2 }), Response{KVs: []KV{a, b}, Count: 3, More: true}, Accepted},
		"limit, without more":  {with(func(r *Range) { r.Limit = 2 }), Response{KVs: []KV{a, b}, Count: 3}, Contradicted},
		"keys only":            {with(func(r *Range) { r.KeysOnly = true }), Response{KVs: []KV{short(a), short(b), short(c)}, Count: 3}, Accepted},
		"count only":           {with(func(r *Range) { r.CountOnly = true }), Response{Count: 3}, Accepted},
		"a wrong count":        {with(func(r *Range) { r.CountOnly = true }), Response{Count: 2}, Contradicted},
		"by value":             {with(func(r *Range) { r.SortTarget = 4 }), Response{KVs: []KV{b, c, a}, Count: 3}, Accepted},
		"by value, descending": {with(func(r *Range) { r.SortTarget, r.SortOrder = 4, 2 }), Response{KVs: []KV{a, c, b}, Count: 3}, Accepted},
		"by version":           {with(func(r *Range) { r.SortTarget = 1 }), Response{KVs: []KV{c, b, a}, Count: 3}, Accepted},
		"by version, wrong":    {with(func(r *Range) { r.SortTarget = 1 }), Response{KVs: []KV{a, b, c}, Count: 3}, Contradicted},
		"from a revision":      {with(func(r *Range) { r.MinModRevision = 4 }), Response{KVs: []KV{a, c}, Count: 3}, Accepted},
		"created up to":        {with(func(r *Range) { r.MaxCreateRevision = 3 }), Response{KVs: []KV{a, b}, Count: 3}, Accepted},
		"created up to, wrong": {with(func(r *Range) { r.MaxCreateRevision = 3 }), Response{KVs: []KV{a}, Count: 3}, Contradicted},
		"from a key":           {&Range{Key: "b", RangeEnd: "\x00"}, Response{KVs: []KV{b, c}, Count: 2}, Accepted},
		"range end included":   {&Range{Key: "a", RangeEnd: "c"}, Response{KVs: []KV{a, b, c}, Count: 3}, Contradicted},
	}
	for name, c := range cases {
		c.response.Revision = 5
		read := testOp{request: Request{Range: c.rangeRequest}, outcome: answered(c.response)}
		if got := Judge(historyOf(append(puts[:4:4], read)...), timeout); got != c.want {
			t.Errorf("%s: %s, want %s", name, got, c.want)
		}
	}
}

func TestTimeoutYieldsUnknown(t *testing.T) {
	var all []testOp
	for revision := int64(2); revision < 3000; revision++ {
		all = append(all, put("a", "x", revision))
	}
	if got := Judge(historyOf(all...), 100*time.Nanosecond); got != Unknown {
		t.Errorf("with a tiny timeout: %s", got)
	}
	if got := Judge(historyOf(all...), timeout); got != Accepted {
		t.Errorf("with a long timeout: %s", got)
	}
}

// TestMutantHistoriesAreContradicted checks one history for each injected bug that clients can observe. `make
// second-opinion-mutants` generates such histories.
func TestMutantHistoriesAreContradicted(t *testing.T) {
	paths, err := filepath.Glob("testdata/*.jsonl.gz")
	if err != nil || len(paths) < 7 {
		t.Fatalf("%d histories, %v", len(paths), err)
	}
	for _, path := range paths {
		history, err := Read(path)
		if err != nil {
			t.Fatal(err)
		}
		if bug := strings.TrimSuffix(filepath.Base(path), ".jsonl.gz"); history.Header.Mutant != bug {
			t.Errorf("%s has mutant %q", path, history.Header.Mutant)
		}
		if got := Judge(history, timeout); got != Contradicted {
			t.Errorf("%s: %s", path, got)
		}
	}
}

func TestRead(t *testing.T) {
	const head = `{"format":"detcd-history","version":1,"kind":"engine","seed":1,"members":1,"operations":1}` + "\n"
	const line = `{"client":0,"invoked":1,"completed":2,"ask":{"put":{"key":"k","value":"v"}},"outcome":{"answered":{"revision":2}}}` + "\n"
	cases := map[string]string{
		head + line:                            "",
		head:                                   "0 operations of 1",
		head + line + line:                     "2 operations of 1",
		head + line[:40] + "\n":                ":2:",
		strings.Replace(head, ":1,", ":2,", 1): "version 2",
		strings.Replace(head, "detcd", "other", 1): "format",
	}
	for text, want := range cases {
		path := filepath.Join(t.TempDir(), "history.jsonl")
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		history, err := Read(path)
		switch {
		case want == "" && (err != nil || len(history.Operations) != 1 || history.Operations[0].Request.Put.Value != "v"):
			t.Errorf("%v, %v", history, err)
		case want != "" && (err == nil || !strings.Contains(err.Error(), want)):
			t.Errorf("%v, want %q", err, want)
		}
	}
}

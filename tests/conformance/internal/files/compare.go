package files

import (
	"bytes"
	"encoding/base64"
	"fmt"
	"sort"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"
	"golang.org/x/crypto/bcrypt"
	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"
)

// Compare reads both WALs and returns the number of entries that match before the first difference, if any.
func Compare(etcdWAL, detcdWAL string) (agreed int, err error) {
	etcd, err := Read(etcdWAL)
	if err != nil {
		return 0, fmt.Errorf("etcd's WAL: %w", err)
	}
	detcd, err := Read(detcdWAL)
	if err != nil {
		return 0, fmt.Errorf("etcd's code rejects detcd's WAL: %w", err)
	}
	return CompareLogs(etcd, detcd)
}

// CompareLogs compares metadata, entries and the final vote of two logs.
func CompareLogs(etcd, detcd *Log) (agreed int, err error) {
	if !bytes.Equal(etcd.Metadata, detcd.Metadata) {
		return 0, fmt.Errorf("metadata differs: etcd %x, detcd %x", etcd.Metadata, detcd.Metadata)
	}
	if err := compareBootstrap(etcd.Entries, detcd.Entries); err != nil {
		return 0, err
	}
	a, err := normalised(etcd.Entries)
	if err != nil {
		return 0, fmt.Errorf("etcd's WAL: %w", err)
	}
	b, err := normalised(detcd.Entries)
	if err != nil {
		return 0, fmt.Errorf("detcd's WAL: %w", err)
	}
	for i := range min(len(a), len(b)) {
		if a[i] != b[i] {
			return i, fmt.Errorf("entry %d of the log\netcd:  %v\ndetcd: %v", i+1, a[i], b[i])
		}
	}
	if len(a) != len(b) {
		longer, both := a, min(len(a), len(b))
		if len(b) > len(a) {
			longer = b
		}
		return both, fmt.Errorf("etcd logged %d entries, detcd %d; first extra entry:\n%v", len(a), len(b), longer[both])
	}
	return len(a), compareStates(etcd, detcd)
}

// compareStates does not require equal commit indexes: when a server last persists its commit index is
// implementation-specific.
func compareStates(etcd, detcd *Log) error {
	if etcd.State.GetTerm() != detcd.State.GetTerm() || etcd.State.GetVote() != detcd.State.GetVote() {
		return fmt.Errorf("final HardState differs: etcd {%v}, detcd {%v}", etcd.State, detcd.State)
	}
	if commit := detcd.State.GetCommit(); commit == 0 || commit > uint64(len(detcd.Entries)) {
		return fmt.Errorf("detcd's commit index %d is not in its log of %d entries", commit, len(detcd.Entries))
	}
	return nil
}

// compareBootstrap compares the entries that each member generates at bootstrap, byte for byte.
func compareBootstrap(etcd, detcd []*raftpb.Entry) error {
	const bootstrapTerm = 1
	for i, entry := range etcd {
		if entry.GetTerm() != bootstrapTerm {
			return nil
		}
		if i >= len(detcd) {
			return fmt.Errorf("bootstrap entry %d is missing from detcd's log", i+1)
		}
		a, err := proto.Marshal(entry)
		if err != nil {
			return err
		}
		b, err := proto.Marshal(detcd[i])
		if err != nil {
			return err
		}
		if !bytes.Equal(a, b) {
			return fmt.Errorf("bootstrap entry %d\netcd:  %x\ndetcd: %x", i+1, a, b)
		}
	}
	return nil
}

// item is an entry without its request ID, which differs between servers.
type item struct {
	term, index uint64
	kind        raftpb.EntryType
	body        string // deterministic encoding
	isInternal  bool   // proposed by the server itself, not for a client
	// isCheckpoint marks a checkpoint of remaining lease TTLs.
	isCheckpoint bool
	// isUserRevoke marks a user's lease revocation.
	isUserRevoke bool
}

func (i item) String() string {
	text := "no-op"
	var request pb.InternalRaftRequest
	if i.body != "" && i.kind == raftpb.EntryType_EntryNormal && proto.Unmarshal([]byte(i.body), &request) == nil {
		text = prototext.MarshalOptions{}.Format(&request)
	} else if i.body != "" {
		text = fmt.Sprintf("%q", i.body)
	}
	const longest = 500
	if len(text) > longest {
		text = text[:longest] + "…"
	}
	return fmt.Sprintf("term %d, index %d, %v: %s", i.term, i.index, i.kind, text)
}

// normalised converts entries to items. Consecutive internal entries come from independent tasks, so it sorts them.
func normalised(entries []*raftpb.Entry) ([]item, error) {
	var items []item
	for _, entry := range entries {
		next, err := normalise(entry)
		if err != nil {
			return nil, err
		}
		if next.isCheckpoint {
			continue // only detcd writes them by default: `lease-checkpoint` in docs/reference/compatibility.md
		}
		if next.isUserRevoke {
			continue // only etcd writes one that is denied: `lease-revoke-denied`
		}
		next.index = uint64(len(items)) + entries[0].GetIndex()
		items = append(items, next)
	}
	for start := 0; start < len(items); start++ {
		end := start
		for end < len(items) && items[end].isInternal {
			end++
		}
		if end-start > 1 {
			sortBodies(items[start:end])
		}
		start = max(start, end-1)
	}
	return items, nil
}

// sortBodies sorts the bodies of the items. Terms and indexes stay in place.
func sortBodies(run []item) {
	var bodies []string
	for _, item := range run {
		bodies = append(bodies, item.body)
	}
	sort.Strings(bodies)
	for i := range run {
		run[i].body = bodies[i]
	}
}

func normalise(entry *raftpb.Entry) (item, error) {
	out := item{term: entry.GetTerm(), index: entry.GetIndex(), kind: entry.GetType()}
	switch {
	case entry.GetType() == raftpb.EntryType_EntryConfChange:
		var change raftpb.ConfChange
		if err := proto.Unmarshal(entry.GetData(), &change); err != nil {
			return out, fmt.Errorf("entry %d: %w", entry.GetIndex(), err)
		}
		change.Id = new(min(change.GetId(), 1))
		// detcd records what it has checked in fields that etcd skips (change-pending, max-learners).
		change.ProtoReflect().SetUnknown(nil)
		body, err := proto.MarshalOptions{Deterministic: true}.Marshal(&change)
		if err != nil {
			return out, err
		}
		out.body = string(body)
	case entry.GetType() != raftpb.EntryType_EntryNormal:
		return out, fmt.Errorf("entry %d has type %v", entry.GetIndex(), entry.GetType())
	case len(entry.GetData()) > 0:
		var request pb.InternalRaftRequest
		if err := proto.Unmarshal(entry.GetData(), &request); err != nil {
			return out, fmt.Errorf("entry %d: %w", entry.GetIndex(), err)
		}
		if request.GetHeader().GetID() == 0 {
			return out, fmt.Errorf("entry %d has no request id", entry.GetIndex())
		}
		request.Header.ID = 1
		normaliseSecrets(&request)
		if request.LeaseGrant != nil {
			// detcd raises a TTL to the default minimum before it proposes (lease-minimum-ttl).
			request.LeaseGrant.TTL = max(request.LeaseGrant.TTL, 2)
		}
		body, err := proto.MarshalOptions{Deterministic: true}.Marshal(&request)
		if err != nil {
			return out, err
		}
		out.body = string(body)
		out.isCheckpoint = request.LeaseCheckpoint != nil
		out.isUserRevoke = request.LeaseRevoke != nil && request.Header.Username != ""
		out.isInternal = request.ClusterVersionSet != nil || request.ClusterMemberAttrSet != nil || request.DowngradeInfoSet != nil
	}
	return out, nil
}

// normaliseSecrets removes random data: tokens and password salts.
func normaliseSecrets(request *pb.InternalRaftRequest) {
	if request.Authenticate != nil {
		request.Authenticate.SimpleToken = fmt.Sprintf("%d characters", len(request.Authenticate.SimpleToken))
	}
	if request.AuthUserAdd != nil {
		request.AuthUserAdd.HashedPassword = normaliseHash(request.AuthUserAdd.HashedPassword)
	}
	if request.AuthUserChangePassword != nil {
		request.AuthUserChangePassword.HashedPassword = normaliseHash(request.AuthUserChangePassword.HashedPassword)
	}
}

// normaliseHash reduces a bcrypt hash to its cost. It returns any other input unchanged.
func normaliseHash(base64Hash string) string {
	hash, err := base64.StdEncoding.DecodeString(base64Hash)
	if err != nil {
		return base64Hash
	}
	cost, err := bcrypt.Cost(hash)
	if err != nil {
		return base64Hash
	}
	return fmt.Sprintf("a hash of cost %d", cost)
}

// Describe formats a WAL with one line per entry.
func Describe(log *Log) (string, error) {
	items, err := normalised(log.Entries)
	if err != nil {
		return "", err
	}
	text := fmt.Sprintf("metadata %x\nstate {%v}\n%d valid snapshot records\n", log.Metadata, log.State, len(log.Snapshots))
	for _, item := range items {
		text += item.String() + "\n"
	}
	return text, nil
}

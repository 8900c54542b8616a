package compare

import (
	"context"
	"strings"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"

	"detcd.io/conformance/internal/script"
)

// lost stands for a token that no server has given.
const lost = "aaaaaaaaaaaaaaaa.1"

// Tokens are what the members of a cluster have given to users, by name.
type Tokens struct {
	mu     sync.Mutex
	newest map[string]string
	before map[string]string
}

// NewTokens returns none.
func NewTokens() *Tokens { return &Tokens{newest: map[string]string{}, before: map[string]string{}} }

// Forget takes away all tokens: members that start again do not know them.
func (t *Tokens) Forget() {
	t.mu.Lock()
	defer t.mu.Unlock()
	clear(t.newest)
	clear(t.before)
}

func (t *Tokens) given(name, token string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if old := t.newest[name]; old != "" {
		t.before[name] = old
	}
	t.newest[name] = token
}

// named returns the context with the token that a script means, in the header that it means, and no other.
func (t *Tokens) named(ctx context.Context, token string) context.Context {
	if token == "" {
		return ctx
	}
	if literal, is := strings.CutPrefix(token, "="); is {
		return metadata.NewOutgoingContext(ctx, metadata.Pairs(rpctypes.TokenFieldNameGRPC, literal))
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	header, scheme, from := rpctypes.TokenFieldNameGRPC, "", t.newest
	if name, is := strings.CutPrefix(token, "before "); is {
		token, from = name, t.before
	} else if name, is := strings.CutPrefix(token, "bearer "); is {
		token, header, scheme = name, rpctypes.TokenFieldNameSwagger, "Bearer "
	}
	known := from[token]
	if known == "" {
		known = lost
	}
	return metadata.NewOutgoingContext(ctx, metadata.Pairs(header, scheme+known))
}

// byKeeper does what a comparison needs for itself in the keeper's name, who logs in (again) when the token is not taken.
func (s *Session) byKeeper(ctx context.Context, call func(context.Context) error) error {
	if !s.HasUsers {
		return call(ctx)
	}
	err := call(s.Tokens.named(ctx, script.Keeper))
	if seen := failure(nil, err); err == nil || seen.Code != codes.Unauthenticated && seen.Text != rpctypes.ErrorDesc(rpctypes.ErrGRPCAuthOldRevision) {
		return err
	}
	answer, err := s.auth.Authenticate(ctx, &pb.AuthenticateRequest{Name: script.Keeper, Password: script.KeeperPassword})
	if err != nil {
		return err
	}
	s.Tokens.given(script.Keeper, answer.Token)
	return call(s.Tokens.named(ctx, script.Keeper))
}

// CatchUp waits until the server answers with all that was written before.
func (s *Session) CatchUp(ctx context.Context) error {
	return s.byKeeper(ctx, func(ctx context.Context) error {
		_, err := s.kv.Range(ctx, &pb.RangeRequest{Key: []byte("caught up"), CountOnly: true})
		return err
	})
}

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

// unknownToken is a token that no server has issued.
const unknownToken = "aaaaaaaaaaaaaaaa.1"

// Tokens holds the auth tokens that a cluster has issued, by user name.
type Tokens struct {
	mu       sync.Mutex
	latest   map[string]string
	previous map[string]string
	// superseded holds the tokens from before a password change or a deletion, and lostPassword the users that had one.
	superseded   map[string]bool
	lostPassword map[string]bool
}

// NewTokens returns an empty set of tokens.
func NewTokens() *Tokens {
	return &Tokens{
		latest: map[string]string{}, previous: map[string]string{},
		superseded: map[string]bool{}, lostPassword: map[string]bool{},
	}
}

// supersede records that the user's password has changed, or that the user was deleted.
func (t *Tokens) supersede(name string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.superseded[t.latest[name]], t.superseded[t.previous[name]], t.lostPassword[name] = true, true, true
}

func (t *Tokens) hasLostPassword(name string) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.lostPassword[name]
}

// isSuperseded reports whether the token that a script refers to is older than its user's password.
func (t *Tokens) isSuperseded(token string) bool {
	headers, _ := metadata.FromOutgoingContext(t.withToken(context.Background(), token))
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, values := range headers {
		if t.superseded[strings.TrimPrefix(values[0], "Bearer ")] {
			return true
		}
	}
	return false
}

// Forget discards all tokens, since restarted members no longer recognize them.
func (t *Tokens) Forget() {
	t.mu.Lock()
	defer t.mu.Unlock()
	clear(t.latest)
	clear(t.previous)
}

func (t *Tokens) record(name, token string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if old := t.latest[name]; old != "" {
		t.previous[name] = old
	}
	t.latest[name] = token
}

// withToken returns a context whose only outgoing metadata is the token that a script refers to, in the header that the
// script specifies.
func (t *Tokens) withToken(ctx context.Context, token string) context.Context {
	if token == "" {
		return ctx
	}
	if literal, ok := strings.CutPrefix(token, "="); ok {
		return metadata.NewOutgoingContext(ctx, metadata.Pairs(rpctypes.TokenFieldNameGRPC, literal))
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	header, scheme, from := rpctypes.TokenFieldNameGRPC, "", t.latest
	if name, ok := strings.CutPrefix(token, "before "); ok {
		token, from = name, t.previous
	} else if name, ok := strings.CutPrefix(token, "bearer "); ok {
		token, header, scheme = name, rpctypes.TokenFieldNameSwagger, "Bearer "
	}
	known := from[token]
	if known == "" {
		known = unknownToken
	}
	return metadata.NewOutgoingContext(ctx, metadata.Pairs(header, scheme+known))
}

// asAdmin makes a call that the comparison itself needs, as the user script.Keeper. If the token is rejected, it
// authenticates and retries.
func (s *Session) asAdmin(ctx context.Context, call func(context.Context) error) error {
	if !s.HasUsers {
		return call(ctx)
	}
	err := call(s.Tokens.withToken(ctx, script.Keeper))
	if outcome := failure(nil, err); err == nil || outcome.Code != codes.Unauthenticated && outcome.Text != rpctypes.ErrorDesc(rpctypes.ErrGRPCAuthOldRevision) {
		return err
	}
	response, err := s.auth.Authenticate(ctx, &pb.AuthenticateRequest{Name: script.Keeper, Password: script.KeeperPassword})
	if err != nil {
		return err
	}
	s.Tokens.record(script.Keeper, response.Token)
	return call(s.Tokens.withToken(ctx, script.Keeper))
}

// CatchUp waits until the server has applied all earlier writes.
func (s *Session) CatchUp(ctx context.Context) error {
	return s.asAdmin(ctx, func(ctx context.Context) error {
		_, err := s.kv.Range(ctx, &pb.RangeRequest{Key: []byte("caught up"), CountOnly: true})
		return err
	})
}

package dropin

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"detcd.io/conformance/internal/certificates"
	"detcd.io/conformance/internal/ensemble"
	"detcd.io/conformance/internal/process"
)

// permissiveFlags starts a member with settings that are unwise, but that etcd accepts.
func permissiveFlags(ctx context.Context, s testEnv) error {
	expired, err := certificates.NewLasting(filepath.Join(s.dir, "expired"), -time.Minute)
	if err != nil {
		return err
	}
	_, certificate, key := expired.Files()
	s.member.Flags = []string{
		"--max-request-bytes=104857600", "--feature-gates=FastLeaseKeepAlive=false,TxnModeWriteWithSharedBuffer=false",
		"--peer-cert-file", certificate, "--peer-key-file", key,
		"--auth-token", "jwt,sign-method=ES256,pub-key=" + certificate + ",priv-key=" + key,
	}
	if err := s.member.Start(); err != nil {
		return err
	}
	return withClient(func(client *clientv3.Client) error {
		_, err := client.Put(ctx, "k", strings.Repeat("v", 12<<20))
		return err
	}, s.member.URL())
}

func sharedPort(ctx context.Context, s testEnv) error {
	authority, err := certificates.New(filepath.Join(s.dir, "ca"))
	if err != nil {
		return err
	}
	s.member.Words = func(m *process.Member, defaults []string) ([]string, error) {
		return append(append(defaults, authority.Flags()...), "--listen-client-urls", m.URL()+",https://"+m.Addr()), nil
	}
	tlsConfig, err := authority.Client("")
	if err = errors.Join(err, s.member.Start()); err != nil {
		return err
	}
	for _, config := range []clientv3.Config{{Endpoints: []string{s.member.URL()}}, {Endpoints: []string{"https://" + s.member.Addr()}, TLS: tlsConfig}} {
		config.Logger = zap.NewNop()
		client, err := clientv3.New(config)
		if err != nil {
			return err
		}
		defer client.Close()
		if _, err := client.Put(ctx, "k", "v"); err != nil {
			return fmt.Errorf("%s: %w", config.Endpoints, err)
		}
	}
	return nil
}

// logTexts checks for the log messages that entrypoint scripts wait for.
func logTexts(ctx context.Context, s testEnv) error {
	cluster, err := ensemble.Found(s.Binaries, strings.Repeat(s.member.Name[:1], 3), s.dir, "--strict-reconfig-check=false")
	if err != nil {
		return err
	}
	defer cluster.End()
	remaining, removed := cluster.Members[0], cluster.Members[1]
	status, err := removed.Status(ctx)
	if err != nil {
		return err
	}
	// The request may fail if the removed member was the leader.
	_, _ = remaining.Client.MemberRemove(ctx, status.Header.MemberId)
	if _, err := removed.Ended(); err != nil {
		return err
	}
	for member, texts := range map[*ensemble.Member][]string{
		removed: {"the member has been permanently removed from the cluster"},
		remaining: {
			"starting an etcd server", "serving peer traffic", "published local member to cluster through raft",
			"ready to serve client requests", "serving client traffic insecurely", "added member", "removed member",
		},
	} {
		for _, text := range texts {
			if err := awaitLog(ctx, member.Member, text); err != nil {
				return err
			}
		}
	}
	return rejectedCertificate(ctx, s)
}

// rejectedCertificate checks the log message for a client that does not trust the member's CA.
func rejectedCertificate(ctx context.Context, s testEnv) (err error) {
	if s.member.Authority, err = certificates.New(filepath.Join(s.dir, "ca")); err != nil {
		return err
	}
	if err := s.member.Start(); err != nil {
		return err
	}
	_ = withClient(func(client *clientv3.Client) error {
		attempt, cancel := context.WithCancel(ctx)
		defer cancel()
		go func() { _, _ = client.Get(attempt, "k") }()
		err = awaitLog(ctx, s.member, "remote error: tls: bad certificate")
		return nil
	}, s.member.URL())
	return err
}

func awaitLog(ctx context.Context, member *process.Member, text string) error {
	return ensemble.Until(ctx, "wait for log message "+text, func(context.Context) error {
		if member.Logged(text) == 0 {
			return errors.New(member.Tail())
		}
		return nil
	})
}

// firstStart does what scripts do as soon as a new cluster is ready.
func firstStart(ctx context.Context, s testEnv) error {
	cluster, err := ensemble.Found(s.Binaries, "ddd", s.dir)
	if err != nil {
		return err
	}
	defer cluster.End()
	for _, member := range cluster.Members {
		if _, version, err := member.Get("/version"); err != nil || strings.Contains(version, "not_decided") {
			return fmt.Errorf("/version of a ready member: %s %v", version, err)
		}
	}
	time.Sleep(5 * time.Second)
	_, err = cluster.Members[0].Client.MemberAddAsLearner(ctx, []string{"http://127.0.0.1:1"})
	return err
}

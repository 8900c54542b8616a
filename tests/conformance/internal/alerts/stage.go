package alerts

import (
	"context"
	"path/filepath"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"detcd.io/conformance/internal/certificates"
	"detcd.io/conformance/internal/ensemble"
)

const (
	day = 24 * time.Hour
	// requestInterval is the time between requests from each member's client.
	requestInterval = 100 * time.Millisecond
)

// testEnv is a TLS cluster, its clients, and the Prometheus that scrapes it. The last member is the initial leader.
type testEnv struct {
	*ensemble.Cluster
	// target is the first member. Alerts with an instance label must name it.
	target     *ensemble.Member
	authority  *certificates.Authority
	prometheus *prometheus
	config     Config
}

func newTestEnv(ctx context.Context, config Config, dir, kinds string, flags []string) (s *testEnv, err error) {
	s = &testEnv{config: config}
	if s.authority, err = certificates.NewLasting(filepath.Join(dir, "tls"), 90*day); err != nil {
		return nil, err
	}
	if s.Cluster, err = ensemble.FoundWith(config.Binaries, s.authority, kinds, dir, flags...); err != nil {
		return nil, err
	}
	s.target = s.Members[0]
	if err := s.start(ctx, dir); err != nil {
		s.End()
		return nil, err
	}
	return s, nil
}

func (s *testEnv) start(ctx context.Context, dir string) error {
	s.KeepAddresses()
	if err := s.Lead(ctx, s.Members[len(s.Members)-1]); err != nil {
		return err
	}
	tlsConfig, err := s.authority.Client("")
	if err != nil {
		return err
	}
	var targets []string
	for _, member := range s.Members {
		client, err := clientv3.New(clientv3.Config{Endpoints: []string{member.URL()}, TLS: tlsConfig, Logger: zap.NewNop()})
		if err != nil {
			return err
		}
		go generateLoad(ctx, client)
		targets = append(targets, member.Addr())
	}
	s.prometheus, err = startPrometheus(s.config, dir, targets, s.authority)
	return err
}

func (s *testEnv) close() {
	s.prometheus.Kill()
	s.End()
}

func (s *testEnv) targetIsDetcd() bool { return s.target.Kind == ensemble.Detcd }

// generateLoad sends requests at a fixed rate regardless of responses, like many independent clients. Errors are
// ignored, since the metrics report them.
func generateLoad(ctx context.Context, client *clientv3.Client) {
	defer client.Close()
	for ; ctx.Err() == nil; time.Sleep(requestInterval) {
		go func() {
			// As with etcdctl, the client times out before the member would.
			ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
			defer cancel()
			if _, err := client.Put(ctx, "key", "value"); err == nil {
				_, _ = client.Get(ctx, "key")
			}
		}()
	}
}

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
	// pace is that of each member's client.
	pace = 100 * time.Millisecond
)

// stage is a cluster with TLS, its clients, and who watches it. The last member leads at first.
type stage struct {
	*ensemble.Cluster
	// subject is the first member: alerts that name one must name it.
	subject    *ensemble.Member
	authority  *certificates.Authority
	prometheus *prometheus
	config     Config
}

func newStage(ctx context.Context, config Config, dir, kinds string, flags []string) (s *stage, err error) {
	s = &stage{config: config}
	if s.authority, err = certificates.NewLasting(filepath.Join(dir, "tls"), 90*day); err != nil {
		return nil, err
	}
	if s.Cluster, err = ensemble.FoundWith(config.Binaries, s.authority, kinds, dir, flags...); err != nil {
		return nil, err
	}
	s.subject = s.Members[0]
	if err := s.open(ctx, dir); err != nil {
		s.End()
		return nil, err
	}
	return s, nil
}

func (s *stage) open(ctx context.Context, dir string) error {
	s.KeepAddresses()
	if err := s.Lead(ctx, s.Members[len(s.Members)-1]); err != nil {
		return err
	}
	secure, err := s.authority.Client("")
	if err != nil {
		return err
	}
	var targets []string
	for _, member := range s.Members {
		client, err := clientv3.New(clientv3.Config{Endpoints: []string{member.URL()}, TLS: secure, Logger: zap.NewNop()})
		if err != nil {
			return err
		}
		go use(ctx, client)
		targets = append(targets, member.Addr())
	}
	s.prometheus, err = startPrometheus(s.config, dir, targets, s.authority)
	return err
}

func (s *stage) end() {
	s.prometheus.Kill()
	s.End()
}

func (s *stage) isOfDetcd() bool { return s.subject.Kind == ensemble.Detcd }

// use keeps its pace whatever the answers, as many clients do together. Errors are for the metrics to tell.
func use(ctx context.Context, client *clientv3.Client) {
	defer client.Close()
	for ; ctx.Err() == nil; time.Sleep(pace) {
		go func() {
			// As etcdctl does: the client gives up before the member would.
			ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
			defer cancel()
			if _, err := client.Put(ctx, "key", "value"); err == nil {
				_, _ = client.Get(ctx, "key")
			}
		}()
	}
}

package alerts

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"
)

// waitTimeout aborts a drill that hangs. It is not a performance requirement.
const waitTimeout = 3 * time.Minute

// quietPolls is the number of consecutive polls that span a five-minute window after shortening.
const quietPolls = 10

// slowRules are etcd rules that, unless shortened, need minutes of their fault just to become pending.
var slowRules = []string{"etcdHighNumberOfLeaderChanges", "etcdHighNumberOfFailedProposals"}

// await polls check until it succeeds. On timeout it returns the last error.
func (s *testEnv) await(ctx context.Context, check func() error) error {
	for start := time.Now(); ctx.Err() == nil; time.Sleep(interval) {
		if !s.prometheus.Running() {
			return fmt.Errorf("prometheus exited\n%s", s.prometheus.Tail())
		}
		if err := check(); err == nil || time.Since(start) > waitTimeout {
			return err
		}
	}
	return ctx.Err()
}

func (s *testEnv) awaitData(ctx context.Context, query string) error {
	return s.await(ctx, func() error { return s.prometheus.hasData(query) })
}

// awaitQuiet waits for a period with no pending or firing alert. Earlier alerts are tolerated: on a busy machine the
// disk may really be slow.
func (s *testEnv) awaitQuiet(ctx context.Context) error {
	if err := s.awaitData(ctx, fmt.Sprint("sum(up) == ", len(s.Members))); err != nil {
		return err
	}
	polls, last := 0, errors.New("not quiet for long enough")
	return s.await(ctx, func() error {
		if err := s.checkQuiet(); err != nil {
			polls, last = 0, err
		} else if polls++; polls == quietPolls {
			return nil
		}
		return last
	})
}

func (s *testEnv) checkQuiet() error {
	rules, err := s.prometheus.rules()
	for _, rule := range rules {
		// Unchanged rules would keep reporting one latency spike for longer than the drill lasts.
		if rule.file != etcdUnchanged && len(rule.Alerts) > 0 {
			return fmt.Errorf("%s is %v", rule.Name, rule.Alerts[0])
		}
	}
	return err
}

// awaitAlerts waits until every rule with one of these names has been raised. etcd defines some names twice, with
// different thresholds.
func (s *testEnv) awaitAlerts(ctx context.Context, names []string) error {
	raised := map[int]bool{}
	return s.await(ctx, func() error {
		rules, err := s.prometheus.rules()
		for _, name := range names {
			if err == nil && !slices.ContainsFunc(rules, func(r rule) bool { return r.Name == name }) {
				return fmt.Errorf("unknown rule %s", name)
			}
		}
		for i, rule := range rules {
			if !slices.Contains(names, rule.Name) || rule.file == etcdUnchanged && slices.Contains(slowRules, rule.Name) {
				continue
			}
			if raised[i] = raised[i] || rule.isRaisedFor(s.target.Addr()); !raised[i] {
				err = errors.Join(err, fmt.Errorf("%s in %s was not raised", rule.Name, rule.file))
			}
		}
		return err
	})
}

// isRaisedFor reports whether the rule fires for instance. For an unchanged rule, pending is enough: its condition
// holds, and only its `for` duration has yet to elapse.
func (r rule) isRaisedFor(instance string) bool {
	for _, alert := range r.Alerts {
		named := alert.Labels["instance"]
		if (named == "" || named == instance) && (alert.State == "firing" || r.file == etcdUnchanged) {
			return true
		}
	}
	return false
}

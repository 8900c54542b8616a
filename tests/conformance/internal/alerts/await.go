package alerts

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"
)

// patience ends a drill that hangs. It is no measure of speed.
const patience = 3 * time.Minute

// quietLooks in a row fill a shortened window of five minutes.
const quietLooks = 10

// slowToTell are rules of etcd that, unchanged, need minutes of their fault even to be pending.
var slowToTell = []string{"etcdHighNumberOfLeaderChanges", "etcdHighNumberOfFailedProposals"}

// await returns the last objection if patience ends first.
func (s *stage) await(ctx context.Context, objection func() error) error {
	for begun := time.Now(); ctx.Err() == nil; time.Sleep(interval) {
		if !s.prometheus.Running() {
			return fmt.Errorf("prometheus has ended\n%s", s.prometheus.Tail())
		}
		if err := objection(); err == nil || time.Since(begun) > patience {
			return err
		}
	}
	return ctx.Err()
}

func (s *stage) awaitData(ctx context.Context, query string) error {
	return s.await(ctx, func() error { return s.prometheus.hasData(query) })
}

// awaitQuiet waits for a stretch in which no alert is even pending. It need not be the first one:
// on a busy machine a disk may really be slow.
func (s *stage) awaitQuiet(ctx context.Context) error {
	if err := s.awaitData(ctx, fmt.Sprint("sum(up) == ", len(s.Members))); err != nil {
		return err
	}
	looks, last := 0, errors.New("not quiet for long enough")
	return s.await(ctx, func() error {
		if err := s.quiet(); err != nil {
			looks, last = 0, err
		} else if looks++; looks == quietLooks {
			return nil
		}
		return last
	})
}

func (s *stage) quiet() error {
	rules, err := s.prometheus.rules()
	for _, rule := range rules {
		// Unchanged rules would remember one slow moment for longer than the drill lasts.
		if rule.file != etcdsUnchanged && len(rule.Alerts) > 0 {
			return fmt.Errorf("%s is %v", rule.Name, rule.Alerts[0])
		}
	}
	return err
}

// awaitAlerts waits until each rule of these names has been raised. etcd has some twice, with two thresholds.
func (s *stage) awaitAlerts(ctx context.Context, names []string) error {
	raised := map[int]bool{}
	return s.await(ctx, func() error {
		rules, err := s.prometheus.rules()
		for _, name := range names {
			if err == nil && !slices.ContainsFunc(rules, func(r rule) bool { return r.Name == name }) {
				return fmt.Errorf("there is no rule %s", name)
			}
		}
		for i, rule := range rules {
			if !slices.Contains(names, rule.Name) || rule.file == etcdsUnchanged && slices.Contains(slowToTell, rule.Name) {
				continue
			}
			if raised[i] = raised[i] || rule.isRaisedFor(s.subject.Addr()); !raised[i] {
				err = errors.Join(err, fmt.Errorf("%s of %s was not raised", rule.Name, rule.file))
			}
		}
		return err
	})
}

// isRaisedFor lets an unchanged rule be pending: its condition holds, and only its minutes of waiting are left.
func (r rule) isRaisedFor(instance string) bool {
	for _, alert := range r.Alerts {
		named := alert.Labels["instance"]
		if (named == "" || named == instance) && (alert.State == "firing" || r.file == etcdsUnchanged) {
			return true
		}
	}
	return false
}

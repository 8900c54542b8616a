// Faults of processes: they end, do not start, or do not stay in the lead.

package alerts

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"

	"detcd.io/conformance/internal/ensemble"
)

func kill(places ...int) func(context.Context, *stage) error {
	return func(_ context.Context, s *stage) error {
		for _, place := range places {
			s.Members[place].Kill()
		}
		return nil
	}
}

func changeLeaders(ctx context.Context, s *stage) error {
	for i := range 9 {
		if err := s.Lead(ctx, s.Members[i%len(s.Members)]); err != nil {
			return err
		}
	}
	return nil
}

func crashOften(ctx context.Context, s *stage) error {
	for crashes := 1; crashes <= 5; crashes++ {
		s.subject.Kill()
		if err := s.subject.Restart(); err != nil {
			return err
		}
		// A life between two scrapes would not count.
		if err := s.awaitData(ctx, fmt.Sprint("changes(process_start_time_seconds[1h]) >= ", crashes)); err != nil {
			return err
		}
	}
	return nil
}

// failStart has one start refused, takes the obstacle away, and starts again.
func failStart(obstruct func(*ensemble.Member) (undo func() error, err error)) func(context.Context, *stage) error {
	return func(_ context.Context, s *stage) error {
		s.subject.Kill()
		undo, err := obstruct(s.subject)
		if err != nil {
			return err
		}
		if err := errors.Join(startInVain(s.subject), undo()); err != nil {
			return err
		}
		return s.subject.Restart()
	}
}

func startInVain(member *ensemble.Member) error {
	if err := member.Launch(); err != nil {
		return err
	}
	_, err := member.Ended()
	return err
}

func hideLog(member *ensemble.Member) (func() error, error) {
	aside := member.DataDir() + "-wal"
	return func() error { return os.Rename(aside, member.WALDir()) }, os.Rename(member.WALDir(), aside)
}

func takePort(member *ensemble.Member) (func() error, error) {
	listener, err := net.Listen("tcp", member.PeerAddr())
	if err != nil {
		return nil, err
	}
	return listener.Close, nil
}

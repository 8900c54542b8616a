// Package memory runs memory-intensive workloads against etcd, and against detcd with a small memory budget.
//
// For each it reports the peak anonymous memory, and the p99 latency of another client that keeps writing and reading.
package memory

import (
	"context"
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"detcd.io/conformance/internal/process"
)

const (
	mib = 1 << 20
	// limitBytes is what detcd may use with its budget, apart from its key index.
	limitBytes = 512 * mib
	budgetFlag = "--memory-budget=256MiB"
)

// Options selects what to run. If Etcd is empty, only detcd runs.
type Options struct {
	Detcd, Etcd, Dir, Only string
	Scale                  int
}

// harness is one running member and its clients.
type harness struct {
	member *process.Member
	scale  int
	kv     pb.KVClient
	conns  []*grpc.ClientConn
	// indexBytes is an upper bound of detcd's key index, which the budget does not cover.
	indexBytes int
}

// Run runs the scenarios and prints a table. It fails if detcd exceeds the limit or fails a request of the other
// client.
func Run(ctx context.Context, o Options) error {
	fmt.Println("| scenario | server | peak anonymous MiB | other client's p99, ms | its slowest, ms | outcome |")
	fmt.Println("|---|---|--:|--:|--:|---|")
	var failures []error
	ran := 0
	for _, scenario := range scenarios {
		for _, server := range [][2]string{{"detcd", o.Detcd}, {"etcd", o.Etcd}} {
			if server[1] == "" || o.Only != "" && o.Only != scenario.name {
				continue
			}
			ran++
			dir := filepath.Join(o.Dir, scenario.name+"-"+server[0])
			s := &harness{member: process.New(server[0], server[1], dir), scale: o.Scale}
			if err := s.run(ctx, scenario); err != nil {
				failures = append(failures, fmt.Errorf("%s, %s: %w", scenario.name, server[0], err))
			} else if err := os.RemoveAll(dir); err != nil {
				return err
			}
		}
	}
	if ran == 0 {
		return fmt.Errorf("there is no scenario %q", o.Only)
	}
	return errors.Join(failures...)
}

func (s *harness) run(ctx context.Context, scenario scenario) error {
	isDetcd := s.member.Name == "detcd"
	s.member.Flags = []string{"--quota-backend-bytes=34359738368", "--max-txn-ops=1000"}
	if isDetcd {
		s.member.Flags = append(s.member.Flags, budgetFlag)
	}
	defer s.stop()
	if err := s.start(); err != nil {
		return err
	}
	if err := scenario.prepare(ctx, s); err != nil {
		return err
	}
	sampling, stop := context.WithCancel(ctx)
	var group sync.WaitGroup
	var peak int
	var latencies []time.Duration
	var otherErr error
	pid, other := s.member.PID(), pb.NewKVClient(s.connect())
	group.Go(func() { peak = peakAnonymous(sampling, pid) })
	group.Go(func() { latencies, otherErr = otherClient(sampling, other) })
	outcome, err := scenario.run(ctx, s)
	stop()
	group.Wait()
	if err != nil {
		return err
	}
	if scenario.measuresStartup {
		// Startup finishes before sampling begins. Its peak RSS, which includes the mapped store, is an upper bound.
		outcome = fmt.Sprintf("peak with mapped files %d MiB", status(pid, "VmHWM")/mib)
		peak = max(peak, status(pid, "VmHWM")-status(pid, "RssFile"))
	}
	if otherErr != nil {
		outcome += fmt.Sprintf("; the other client got %v", otherErr)
	}
	slices.Sort(latencies)
	millis := func(nth int) float64 { return float64(latencies[nth].Microseconds()) / 1000 }
	fmt.Printf("| %s | %s | %d | %.1f | %.0f | %s |\n", scenario.name, s.member.Name, peak/mib,
		millis(len(latencies)*99/100), millis(len(latencies)-1), outcome)
	if !isDetcd {
		return nil
	}
	if peak > limitBytes+s.indexBytes {
		return fmt.Errorf("peak of %d MiB exceeds the limit of %d MiB plus %d MiB for the key index", peak/mib, limitBytes/mib, s.indexBytes/mib)
	}
	return otherErr
}

func (s *harness) start() error {
	err := s.member.Start()
	if err == nil {
		s.kv = pb.NewKVClient(s.connect())
	}
	return err
}

func (s *harness) stop() {
	for _, conn := range s.conns {
		_ = conn.Close()
	}
	s.member.Kill()
}

// connect opens a connection whose window does not grow, so that a stream that is not read soon stalls.
func (s *harness) connect() *grpc.ClientConn {
	conn, err := grpc.NewClient(s.member.Addr(), grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithInitialWindowSize(mib), grpc.WithInitialConnWindowSize(mib),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32)))
	if err != nil {
		panic(err) // the address and options are not user input
	}
	s.conns = append(s.conns, conn)
	return conn
}

// otherClient puts and reads a key every 5 ms, at least 200 times, and returns each pair's latency and the last error.
func otherClient(ctx context.Context, kv pb.KVClient) (latencies []time.Duration, failed error) {
	for ctx.Err() == nil || len(latencies) < 200 {
		start := time.Now()
		_, err := kv.Put(context.Background(), &pb.PutRequest{Key: []byte("other"), Value: []byte("v")})
		if err == nil {
			_, err = kv.Range(context.Background(), &pb.RangeRequest{Key: []byte("other")})
		}
		if err != nil {
			failed = err
		}
		latencies = append(latencies, time.Since(start))
		time.Sleep(5 * time.Millisecond)
	}
	return latencies, failed
}

func peakAnonymous(ctx context.Context, pid int) (peak int) {
	for ctx.Err() == nil {
		peak = max(peak, status(pid, "RssAnon"))
		time.Sleep(2 * time.Millisecond)
	}
	return max(peak, status(pid, "RssAnon"))
}

// status returns a size from /proc/<pid>/status in bytes, or zero if the process has exited.
func status(pid int, field string) (bytes int) {
	text, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	_, rest, _ := strings.Cut(string(text), field+":")
	_, _ = fmt.Sscan(rest, &bytes)
	return bytes << 10
}

// Package memory runs memory-intensive workloads against etcd, and against detcd with a small memory budget.
//
// For each it reports the peak anonymous memory, and the p99 latency of another client that keeps writing and reading.
// It is a preset of the twin harness, with loads of its own.
package memory

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"detcd.io/conformance/internal/twin"
)

const (
	mib = 1 << 20
	// limitBytes is what detcd may use with its budget, apart from its key index.
	limitBytes = 512 * mib
	budgetFlag = "--memory-budget=256MiB"
)

// Options selects what to run.
type Options struct {
	Only     string
	Scale    int
	WithEtcd bool
}

// harness is one running member and its clients.
type harness struct {
	cluster twin.Stage
	isDetcd bool
	scale   int
	kv      pb.KVClient
	conns   []*grpc.ClientConn
	// indexBytes is an upper bound of detcd's key index, which the budget does not cover.
	indexBytes int
}

// Run runs the scenarios and prints a table. It fails if detcd exceeds the limit or fails a request of the other
// client.
func Run(ctx context.Context, site *twin.Site, servers twin.Servers, o Options) error {
	fmt.Println("| scenario | server | peak anonymous MiB | other client's p99, ms | its slowest, ms | outcome |")
	fmt.Println("|---|---|--:|--:|--:|---|")
	servers.Etcd.Flags = []string{"--quota-backend-bytes=34359738368", "--max-txn-ops=1000"}
	servers.Detcd.Flags = append([]string{budgetFlag}, servers.Etcd.Flags...)
	situation := twin.Situation{Cluster: twin.Cluster{Members: 1, OnLoopback: true}}
	var failures []error
	ran := 0
	for _, scenario := range scenarios {
		for _, server := range []twin.Server{servers.Detcd, servers.Etcd} {
			isDetcd := server.Name == servers.Detcd.Name
			if !isDetcd && !o.WithEtcd || o.Only != "" && o.Only != scenario.name {
				continue
			}
			ran++
			err := site.Host(ctx, situation, []twin.Server{server}, func(cluster twin.Stage) error {
				return (&harness{cluster: cluster, isDetcd: isDetcd, scale: o.Scale}).run(ctx, scenario, server.Name)
			})
			if err != nil {
				failures = append(failures, fmt.Errorf("%s, %s: %w", scenario.name, server.Name, err))
			}
		}
	}
	if ran == 0 {
		return fmt.Errorf("there is no scenario %q", o.Only)
	}
	return errors.Join(failures...)
}

func (s *harness) run(ctx context.Context, scenario scenario, serverName string) error {
	defer s.disconnect()
	s.kv = pb.NewKVClient(s.connect())
	if err := scenario.prepare(ctx, s); err != nil {
		return err
	}
	sampling, stop := context.WithCancel(ctx)
	var group sync.WaitGroup
	var latencies []time.Duration
	var otherErr error
	other := pb.NewKVClient(s.connect())
	peakBytes := s.cluster.MeasureMemory(2 * time.Millisecond)
	group.Go(func() { latencies, otherErr = otherClient(sampling, other) })
	outcome, err := scenario.run(ctx, s)
	peak := peakBytes()
	stop()
	group.Wait()
	if err != nil {
		return err
	}
	if scenario.measuresStartup {
		// Startup finishes before sampling begins. Its peak RSS, which includes the mapped store, is an upper bound.
		outcome = fmt.Sprintf("peak with mapped files %d MiB", s.cluster.Memory(0, "VmHWM")/mib)
		peak = max(peak, s.cluster.Memory(0, "VmHWM")-s.cluster.Memory(0, "RssFile"))
	}
	if otherErr != nil {
		outcome += fmt.Sprintf("; the other client got %v", otherErr)
	}
	slices.Sort(latencies)
	millis := func(nth int) float64 { return float64(latencies[nth].Microseconds()) / 1000 }
	fmt.Printf("| %s | %s | %d | %.1f | %.0f | %s |\n", scenario.name, serverName, peak/mib,
		millis(len(latencies)*99/100), millis(len(latencies)-1), outcome)
	if !s.isDetcd {
		return nil
	}
	if peak > limitBytes+s.indexBytes {
		return fmt.Errorf("peak of %d MiB exceeds the limit of %d MiB plus %d MiB for the key index", peak/mib, limitBytes/mib, s.indexBytes/mib)
	}
	return otherErr
}

func (s *harness) disconnect() {
	for _, conn := range s.conns {
		_ = conn.Close()
	}
}

// connect opens a connection whose window does not grow, so that a stream that is not read soon stalls.
func (s *harness) connect() *grpc.ClientConn {
	conn, err := grpc.NewClient(strings.TrimPrefix(s.cluster.URLs()[0], "http://"), grpc.WithTransportCredentials(insecure.NewCredentials()),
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

package sick

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	// rate counts puts and linearizable gets, per second.
	rate     = 300
	deadline = 2 * time.Second
	// Each holder is a client with a watch and a lease of ttl seconds.
	holders, ttl = 6, 10
	// The fault begins after warmUp seconds, and the observed ones after grace more.
	warmUp, grace, observed = 1, 5, 10
)

type result struct {
	percent  float64
	p99, lag time.Duration
	lost     int
	// missing counts the events that have not reached a watch.
	missing int
}

type recorder struct {
	sync.Mutex
	latencies       []time.Duration
	succeeded, lost int
	// When each revision was acknowledged, and when it reached each holder.
	written map[int64]time.Time
	arrived [holders]map[int64]time.Time
}

func measure(ctx context.Context, urls []string, inject func() error) (result, error) {
	r := recorder{written: map[int64]time.Time{}}
	config := clientv3.Config{Endpoints: urls, Logger: zap.NewNop()}
	for index := range holders {
		// Starting on one endpoint spreads the streams evenly.
		holder, err := clientv3.New(clientv3.Config{Endpoints: urls[index%len(urls):][:1], Logger: config.Logger})
		if err != nil {
			return result{}, err
		}
		defer holder.Close()
		if err := r.hold(ctx, holder, index); err != nil {
			return result{}, err
		}
		holder.SetEndpoints(urls...)
	}
	client, err := clientv3.New(config)
	if err != nil {
		return result{}, err
	}
	defer client.Close()
	var requests sync.WaitGroup
	start := time.Now()
	for number := range (warmUp + grace + observed) * rate {
		time.Sleep(time.Until(start.Add(time.Duration(number) * time.Second / rate)))
		if number == warmUp*rate {
			if err := inject(); err != nil {
				return result{}, err
			}
		}
		requests.Go(func() { r.request(ctx, client, number) })
	}
	time.Sleep(time.Second) // for the last events
	requests.Wait()
	return r.result(), ctx.Err()
}

func (r *recorder) hold(ctx context.Context, client *clientv3.Client, index int) error {
	lease, err := client.Grant(ctx, ttl)
	if err != nil {
		return err
	}
	renewals, err := client.KeepAlive(ctx, lease.ID)
	if err != nil {
		return err
	}
	<-renewals
	go func() {
		for range renewals {
		}
		r.Lock()
		defer r.Unlock()
		r.lost++
	}()
	r.arrived[index] = map[int64]time.Time{}
	responses := client.Watch(ctx, "key", clientv3.WithPrefix())
	go func() {
		for response := range responses {
			r.Lock()
			for _, event := range response.Events {
				r.arrived[index][event.Kv.ModRevision] = time.Now()
			}
			r.Unlock()
		}
	}()
	return nil
}

func (r *recorder) request(ctx context.Context, client *clientv3.Client, number int) {
	ctx, cancel := context.WithTimeout(ctx, deadline)
	defer cancel()
	var put *clientv3.PutResponse
	var err error
	sent := time.Now()
	if number%2 == 0 {
		put, err = client.Put(ctx, fmt.Sprint("key", number), strings.Repeat("v", 400))
	} else {
		_, err = client.Get(ctx, "key0")
	}
	if number < (warmUp+grace)*rate {
		return
	}
	r.Lock()
	defer r.Unlock()
	r.latencies = append(r.latencies, time.Since(sent))
	if err == nil {
		r.succeeded++
	}
	if put != nil {
		r.written[put.Header.Revision] = time.Now()
	}
}

// result counts an event that has not arrived as arriving now.
func (r *recorder) result() result {
	r.Lock()
	defer r.Unlock()
	var lag time.Duration
	var missing int
	for revision, written := range r.written {
		for _, arrived := range r.arrived {
			at, ok := arrived[revision]
			if !ok {
				at = time.Now()
				missing++
			}
			lag = max(lag, at.Sub(written))
		}
	}
	slices.Sort(r.latencies)
	count := len(r.latencies)
	return result{100 * float64(r.succeeded) / float64(count), r.latencies[count*99/100], lag, r.lost, missing}
}

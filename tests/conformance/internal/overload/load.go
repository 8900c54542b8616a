package overload

import (
	"context"
	"crypto/rand"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	deadline = 2 * time.Second
	// Each heavy client also holds a lease of ttl seconds.
	heavyClients, ttl = 6, 10
	lightRate         = 20
	// Throughput counts after warmUp. All other figures count from the start.
	warmUp, observed = 3 * time.Second, 12 * time.Second
	// After a stall, latency is normal once no request of the rest of the run takes longer.
	normalLatency = 500 * time.Millisecond
	attempts      = 3
	listedKeys    = 2000
)

// value is incompressible.
var value = func() string {
	bytes := make([]byte, 1000)
	_, _ = rand.Read(bytes) // never fails
	return string(bytes)
}()

type request func(ctx context.Context, client *clientv3.Client, number int) error

func mixed(ctx context.Context, client *clientv3.Client, number int) (err error) {
	if key := fmt.Sprint("key", number%997); number%5 == 0 {
		_, err = client.Get(ctx, key)
	} else {
		_, err = client.Put(ctx, key, value)
	}
	return err
}

// costlyTxn compares a hundred keys.
func costlyTxn(ctx context.Context, client *clientv3.Client, _ int) error {
	compare := clientv3.Compare(clientv3.Value("list/00"), "!=", "").WithPrefix()
	_, err := client.Txn(ctx).If(compare).Then(clientv3.OpPut("key", "")).Commit()
	return err
}

var largeValue = strings.Repeat(value, 200)

func largePut(ctx context.Context, client *clientv3.Client, _ int) error {
	_, err := client.Put(ctx, "key", largeValue)
	return err
}

func list(ctx context.Context, client *clientv3.Client, _ int) error {
	_, err := client.Get(ctx, "list/", clientv3.WithPrefix())
	return err
}

type result struct {
	// Per second.
	offered, served, rejected           float64
	lightPercent                        float64
	watchLag                            time.Duration
	leasesLost, elections, failedProbes int
	recovery                            string
}

// clients has the light client first.
type clients []*clientv3.Client

func connect(ctx context.Context, urls []string) (all clients, err error) {
	for range 1 + heavyClients {
		client, err := clientv3.New(clientv3.Config{Endpoints: urls, Logger: zap.NewNop()})
		if err != nil {
			return all, err
		}
		all = append(all, client)
	}
	for first := 0; first < listedKeys && err == nil; first += 100 {
		var puts []clientv3.Op
		for number := range 100 {
			puts = append(puts, clientv3.OpPut(fmt.Sprintf("list/%04d", first+number), value))
		}
		_, err = all[0].Txn(ctx).Then(puts...).Commit()
	}
	time.Sleep(500 * time.Millisecond) // for the store's commit
	return all, err
}

func (all clients) close() {
	for _, client := range all {
		_ = client.Close()
	}
}

type run struct {
	sync.Mutex
	result
	// Throughput counts between from and end.
	start, from, end time.Time
	lastSlow         time.Time
	term             uint64
	// When each of the light client's revisions was acknowledged, and when its watch got it.
	written, watched map[int64]time.Time
}

func (r *run) update(change func()) {
	r.Lock()
	defer r.Unlock()
	change()
}

// measure runs a closed loop if rate is zero.
func (all clients) measure(ctx context.Context, b bottleneck, l load, rate float64) result {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	r := &run{written: map[int64]time.Time{}, watched: map[int64]time.Time{}}
	for _, client := range all[1:] {
		r.holdLease(ctx, client, ttl+int64(l.stall.Seconds()*2))
	}
	go r.watch(all[0].Watch(ctx, "light"))
	r.start = time.Now()
	r.from = r.start.Add(warmUp + l.stall)
	r.end, r.lastSlow = r.from.Add(observed), r.from
	var loops sync.WaitGroup
	loops.Go(func() { r.light(ctx, all[0], l) })
	loops.Go(func() { r.openLoop(2, func(number int) { r.probe(all[0].Endpoints(), number, l) }) })
	timeout := deadline
	if rate == 0 {
		timeout *= 5 // a slow server still has a capacity
	}
	heavy := func(number int) {
		r.heavy(l, func() error {
			ctx, cancel := context.WithTimeout(ctx, timeout)
			defer cancel()
			return b.request(ctx, all[1+number%heavyClients], number)
		})
	}
	if rate > 0 {
		r.openLoop(rate, heavy)
	}
	for first := range b.loop {
		loops.Go(func() {
			for number := first; rate == 0 && time.Now().Before(r.end); number += heavyClients {
				heavy(number)
			}
		})
	}
	loops.Wait()
	return r.summary(l)
}

// openLoop starts calls on schedule, whether or not earlier ones have ended.
func (r *run) openLoop(rate float64, call func(number int)) {
	var calls sync.WaitGroup
	for number := 0; time.Now().Before(r.end); number++ {
		calls.Go(func() { call(number) })
		time.Sleep(time.Until(r.start.Add(time.Duration(float64(number+1) / rate * float64(time.Second)))))
	}
	calls.Wait()
}

func (r *run) heavy(l load, send func() error) {
	sent := time.Now()
	err := send()
	for attempt := 1; err != nil && l.stall > 0 && attempt < attempts; attempt++ {
		time.Sleep(100 * time.Millisecond)
		err = send()
	}
	now, share := time.Now(), 1/observed.Seconds()
	r.Lock()
	defer r.Unlock()
	if (err != nil || now.Sub(sent) > normalLatency) && sent.After(r.lastSlow) {
		r.lastSlow = sent
	}
	if sent.After(r.from) {
		r.offered += share
	}
	switch {
	case now.Before(r.from) || now.After(r.end):
	case err == nil:
		r.served += share
	case strings.Contains(err.Error(), "too many requests"):
		r.rejected += share
	}
}

// isExcused says whether a request that starts now could meet the stall.
func (r *run) isExcused(l load) bool { return l.stall > 0 && time.Now().Before(r.from) }

func (r *run) light(ctx context.Context, client *clientv3.Client, l load) {
	var sent, succeeded float64
	r.openLoop(lightRate, func(number int) {
		if r.isExcused(l) {
			return
		}
		ctx, cancel := context.WithTimeout(ctx, deadline)
		defer cancel()
		response, err := client.Do(ctx, []clientv3.Op{clientv3.OpPut("light", value), clientv3.OpGet("light")}[number%2])
		r.Lock()
		defer r.Unlock()
		if sent++; err == nil {
			succeeded++
		}
		r.lightPercent = 100 * succeeded / sent
		if put := response.Put(); put != nil {
			r.written[put.Header.Revision] = time.Now()
			if r.term != 0 && r.term < put.Header.RaftTerm {
				r.elections++
			}
			r.term = max(r.term, put.Header.RaftTerm)
		}
	})
}

func (r *run) watch(responses clientv3.WatchChan) {
	for response := range responses {
		for _, event := range response.Events {
			r.update(func() { r.watched[event.Kv.ModRevision] = time.Now() })
		}
	}
}

func (r *run) holdLease(ctx context.Context, client *clientv3.Client, seconds int64) {
	lease, err := client.Grant(ctx, seconds)
	go func() {
		defer r.update(func() { r.leasesLost++ })
		if err == nil {
			renewals, _ := client.KeepAlive(ctx, lease.ID) // closed after an error
			for range renewals {
			}
		}
	}()
}

// probe uses a new connection each time, as the kubelet does.
func (r *run) probe(urls []string, number int, l load) {
	if r.isExcused(l) {
		return
	}
	client := http.Client{Timeout: 5 * time.Second, Transport: &http.Transport{DisableKeepAlives: true}}
	response, err := client.Get(urls[number%len(urls)] + []string{"/livez", "/readyz"}[number%2])
	if err != nil || response.Body.Close() != nil || response.StatusCode != http.StatusOK {
		r.update(func() { r.failedProbes++ })
	}
}

// summary counts an event that has not arrived as arriving now.
func (r *run) summary(l load) result {
	r.Lock()
	defer r.Unlock()
	for revision, written := range r.written {
		watched, ok := r.watched[revision]
		if !ok {
			watched = time.Now()
		}
		r.watchLag = max(r.watchLag, watched.Sub(written))
	}
	if l.stall > 0 {
		r.recovery = fmt.Sprintf("%.1f", r.lastSlow.Sub(r.from).Seconds())
		if r.end.Sub(r.lastSlow) < time.Second {
			r.recovery = "none"
		}
	}
	return r.result
}

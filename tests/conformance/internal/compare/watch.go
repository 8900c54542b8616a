package compare

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"sort"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"detcd.io/conformance/internal/script"
)

// A watch operation is one request on one of a few streams, between two barriers. Its outcome is the responses that
// arrived before the request and those that it caused, with nothing left in flight.
//
// A barrier writes a key that a dedicated watcher waits for. Once that event arrives, so have all events for synced
// watchers. The barrier then requests progress until it gets a notification, which means that every watcher on the
// stream has caught up. A watcher that starts at a future revision suppresses the notification on both servers; that
// is compared too. A compacted one does so only on etcd. etcd sends responses to requests on a separate channel, which
// events and progress notifications may overtake. So each request is followed by a fence: one more watcher is created,
// and its response is awaited.
//
// A user without read permission on the barrier key is denied these watchers. The denial is still a response, and
// create responses arrive in order. Only progress notifications show how far such a stream has advanced.
const (
	barrierKey = "\xff\xffbarrier"
	barrierID  = int64(1) << 40

	arrivalTimeout   = 10 * time.Second
	silenceThreshold = 200 * time.Millisecond
	// Progress requests that a server without unsynced watchers must ignore before it counts as silent.
	maxSilences           = 4
	progressRetryInterval = 15 * time.Millisecond

	// Streams per session. At the limit, the oldest is closed.
	maxStreams = 24
)

// watchStream is one watch stream and the responses received on it.
type watchStream struct {
	number int
	as     script.As
	stream pb.Watch_WatchClient
	cancel context.CancelFunc
	notify chan struct{}

	mu             sync.Mutex
	arrived        []*pb.WatchResponse // since the last barrier, excluding barrier and progress responses
	requestedID    int64               // latest barrier watcher requested
	ackedID        int64               // latest barrier watcher created or denied
	createsSent    int                 // create requests sent
	createsAcked   int                 // create responses received
	fences         map[int]int64       // barrier watcher IDs, by create request number
	compacted      map[int64]bool      // compacted watchers that the client has not canceled
	activeWatchers int
	barrierDenied  bool  // the barrier watcher was denied
	barrier        int64 // latest revision delivered to the barrier watcher
	progress       int64 // revision of the latest stream-wide progress notification
	err            error
}

func (s *Session) streamFor(number int, as script.As) (*watchStream, error) {
	for _, w := range s.watches {
		if w.number == number && w.as == as {
			return w, nil
		}
	}
	ctx, cancel := context.WithCancel(s.Tokens.withToken(context.Background(), as.Token))
	stream, err := pb.NewWatchClient(s.conn).Watch(ctx)
	if err != nil {
		cancel()
		return nil, err
	}
	w := &watchStream{number: number, as: as, stream: stream, cancel: cancel, notify: make(chan struct{}, 1), fences: map[int]int64{}, compacted: map[int64]bool{}}
	if len(s.watches) == maxStreams {
		s.watches[0].cancel()
		s.watches = s.watches[1:]
	}
	s.watches = append(s.watches, w)
	go w.receive()
	return w, w.createBarrierWatcher(barrierID)
}

func (w *watchStream) send(request *pb.WatchRequest) error {
	if request.GetCreateRequest() != nil {
		w.mu.Lock()
		w.createsSent++
		w.mu.Unlock()
	}
	return w.stream.Send(request)
}

// createBarrierWatcher creates a watcher on the barrier key and waits for the create response.
func (w *watchStream) createBarrierWatcher(id int64) error {
	create := &pb.WatchCreateRequest{Key: []byte(barrierKey), WatchId: id}
	w.mu.Lock()
	w.requestedID = id
	w.fences[w.createsSent+1] = id
	w.mu.Unlock()
	if err := w.send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}); err != nil {
		return err
	}
	acked, err := w.until(arrivalTimeout, func() bool { return w.ackedID == id })
	if err == nil && !acked {
		err = errors.New("timed out creating a barrier watcher")
	}
	return err
}

// sendAndFence sends a request and waits until the server has responded to it and to all earlier ones.
func (w *watchStream) sendAndFence(request *pb.WatchRequest) error {
	if err := w.send(request); err != nil {
		return err
	}
	return w.fence()
}

// fence waits until the server has responded to all requests sent so far.
func (w *watchStream) fence() error {
	if err := w.createBarrierWatcher(w.requestedID + 1); err != nil {
		return err
	}
	cancel := &pb.WatchCancelRequest{WatchId: w.requestedID}
	return w.send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: cancel}})
}

func (w *watchStream) receive() {
	for {
		response, err := w.stream.Recv()
		w.mu.Lock()
		switch {
		case err != nil:
			w.err = err
		case w.consumeFence(response):
		case response.WatchId >= barrierID && response.WatchId <= w.requestedID:
			for _, event := range response.Events {
				w.barrier = event.Kv.ModRevision
			}
		case response.WatchId == -1 && !response.Created && !response.Canceled && len(response.Events) == 0:
			w.progress = response.Header.GetRevision()
		default:
			w.arrived = append(w.arrived, response)
		}
		w.mu.Unlock()
		select {
		case w.notify <- struct{}{}:
		default:
		}
		if err != nil {
			return
		}
	}
}

// consumeFence updates the watcher counts, and reports whether response is the create response of a barrier watcher.
func (w *watchStream) consumeFence(response *pb.WatchResponse) bool {
	switch {
	case !response.Created && response.Canceled:
		w.activeWatchers--
		if response.CompactRevision != 0 {
			w.compacted[response.WatchId] = true
		} else {
			delete(w.compacted, response.WatchId)
		}
		return false
	case !response.Created:
		return false
	case !response.Canceled:
		w.activeWatchers++
	}
	w.createsAcked++
	id, ok := w.fences[w.createsAcked]
	if ok {
		delete(w.fences, w.createsAcked)
		w.ackedID = id
		w.barrierDenied = w.barrierDenied || id == barrierID && response.Canceled
	}
	return ok
}

// until waits for condition, checking it under w.mu after each response. It returns false on timeout.
func (w *watchStream) until(timeout time.Duration, condition func() bool) (bool, error) {
	deadline := time.After(timeout)
	for {
		w.mu.Lock()
		ok, err := condition(), w.err
		w.mu.Unlock()
		if ok || err != nil {
			return ok, err
		}
		select {
		case <-w.notify:
		case <-deadline:
			return false, nil
		}
	}
}

// passBarrier runs a barrier. It returns the responses that arrived before it, the response to the barrier's put, and
// whether a progress notification confirmed that all watchers have caught up.
func (s *Session) passBarrier(ctx context.Context, w *watchStream) ([]*pb.WatchResponse, *pb.PutResponse, bool, error) {
	var put *pb.PutResponse
	err := s.asAdmin(ctx, func(ctx context.Context) (err error) {
		put, err = s.kv.Put(ctx, &pb.PutRequest{Key: []byte(barrierKey)})
		return err
	})
	if err != nil {
		return nil, nil, false, err
	}
	revision := put.Header.Revision
	reached, err := w.until(arrivalTimeout, func() bool { return w.barrier >= revision || w.barrierDenied })
	if err == nil && !reached {
		err = fmt.Errorf("the barrier watcher did not receive revision %d", revision)
	}
	reached = false
	silences := 0
	for start := time.Now(); err == nil && !reached; {
		elapsed := time.Since(start)
		if elapsed > arrivalTimeout || silences == maxSilences || !w.hasWatchers() {
			break
		}
		if elapsed > silenceThreshold && !s.hasUnsyncedWatchers(ctx) {
			// Silence counts only once the server has processed the progress request, which can be slow on a busy
			// machine.
			silences++
			if err = w.fence(); err != nil {
				break
			}
		}
		request := &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}
		if err = w.send(&pb.WatchRequest{RequestUnion: request}); err != nil {
			break
		}
		reached, err = w.until(progressRetryInterval, func() bool { return w.progress >= revision })
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	arrived := w.arrived
	w.arrived = nil
	// Only detcd reports progress beside a compacted watcher (watch-progress).
	return arrived, put, reached && len(w.compacted) == 0, err
}

func (w *watchStream) hasWatchers() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.activeWatchers > 0
}

// hasUnsyncedWatchers checks the server's metrics for unsynced watchers. A failed scrape counts as true.
func (s *Session) hasUnsyncedWatchers(ctx context.Context) bool {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, s.addr+"/metrics", nil)
	if err != nil {
		return true
	}
	response, err := s.http.Do(request)
	if err != nil {
		return true
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	return err != nil || !bytes.Contains(text, []byte("\netcd_debugging_mvcc_slow_watcher_total 0\n"))
}

// watch sends one request between two barriers.
func (s *Session) watch(ctx context.Context, op script.Op, request *pb.WatchRequest) Outcome {
	w, err := s.streamFor(op.Stream, op.As)
	if err != nil {
		return failure(nil, err)
	}
	before, _, synced, err := s.passBarrier(ctx, w)
	if err != nil {
		return failure(nil, err)
	}
	if err := w.sendAndFence(request); err != nil {
		return failure(nil, err)
	}
	after, put, syncedAfter, err := s.passBarrier(ctx, w)
	if err != nil {
		return failure(nil, err)
	}
	if hasHuge(before) {
		before = mergeHistory(before)
	}
	responses := byWatcher(before)
	responses = append(responses, byWatcher(mergeHistory(after))...)
	responses = append(responses, put,
		&pb.WatchResponse{WatchId: -1, Created: synced, Canceled: syncedAfter})
	return Outcome{Responses: responses}
}

// byWatcher groups responses by watcher, since etcd does not specify the order across watchers.
func byWatcher(responses []*pb.WatchResponse) []proto.Message {
	sort.SliceStable(responses, func(i, j int) bool { return responses[i].WatchId < responses[j].WatchId })
	var out []proto.Message
	for _, response := range responses {
		out = append(out, response)
	}
	return out
}

// hugeBytes is the value size at which a few events fill a server's per-stream buffer. The stream's watchers then
// become unsynced and catch up from history (watch-slow-stream).
const hugeBytes = 256 << 10

func hasHuge(responses []*pb.WatchResponse) bool {
	for _, response := range responses {
		for _, event := range response.Events {
			if len(event.Kv.Value) > hugeBytes {
				return true
			}
		}
	}
	return false
}

// mergeHistory merges each watcher's historical events into one response, since batch boundaries and the revision at
// which each batch was read depend on timing. Events delivered live, between a barrier and the next operation, are not
// merged.
func mergeHistory(responses []*pb.WatchResponse) []*pb.WatchResponse {
	var out []*pb.WatchResponse
	last := map[int64]*pb.WatchResponse{}
	for _, response := range responses {
		if len(response.Events) == 0 {
			out = append(out, response)
			delete(last, response.WatchId)
			continue
		}
		if before := last[response.WatchId]; before != nil {
			before.Events = append(before.Events, response.Events...)
			continue
		}
		response.Header.Revision, response.Fragment = 0, false
		last[response.WatchId] = response
		out = append(out, response)
	}
	return out
}

func (s *Session) closeWatches() {
	for _, w := range s.watches {
		w.cancel()
	}
	s.watches = nil
}

// Package gateway sends the same JSON requests to both servers and compares what HTTP clients see: the status, the
// relevant headers, and the decoded bodies.
package gateway

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/gorilla/websocket"

	"detcd.io/conformance/internal/lines"
	"detcd.io/conformance/internal/pair"
	"detcd.io/conformance/internal/process"
)

// idleTimeout is how long a stream must be idle before it is reported as still open.
const idleTimeout = 700 * time.Millisecond

// responseTimeout limits every other wait.
const responseTimeout = 20 * time.Second

// comparedHeaders are the headers that clients read.
var comparedHeaders = []string{"Content-Type", "Www-Authenticate", "Grpc-Metadata-Content-Type", "Location", "Allow", "Sec-Websocket-Version"}

// maskedFields have implementation-specific values.
var maskedFields = []string{"raft_term", "raftTerm", "raftIndex", "raftAppliedIndex", "dbSize", "dbSizeInUse", "token", "blob", "remaining_bytes"}

// Run returns the number of requests with matching responses, and the differences.
func Run(ctx context.Context, binaries pair.Binaries, root string) (passed int, differences []string) {
	p, err := pair.Start(binaries, root, pair.UserFlags()...)
	if err != nil {
		return 0, []string{err.Error()}
	}
	defer p.Remove()
	compare := func(what, etcd, detcd string) {
		if etcd == detcd {
			passed++
			return
		}
		differences = append(differences, fmt.Sprintf("%s\n--- etcd\n%s\n--- detcd\n%s", what, etcd, detcd))
	}
	clients := []*client{{member: p.Etcd}, {member: p.Detcd}}
	for _, r := range requests() {
		etcd, detcd := onBoth(clients, func(client *client) string { return client.send(ctx, r) })
		compare(r.String(), etcd, detcd)
	}
	for _, ws := range webSocketCases {
		etcd, detcd := onBoth(clients, func(client *client) string { return client.exchange(ctx, ws) })
		compare(fmt.Sprintf("WebSocket %s %q", ws.path, ws.messages), etcd, detcd)
	}
	return passed, differences
}

func onBoth(clients []*client, do func(*client) string) (etcd, detcd string) {
	var wg sync.WaitGroup
	wg.Go(func() { etcd = do(clients[0]) })
	wg.Go(func() { detcd = do(clients[1]) })
	wg.Wait()
	return etcd, detcd
}

// client sends requests to one server. It keeps the last auth token that it received.
type client struct {
	member *process.Member
	token  string
}

var transport = &http.Client{
	Transport:     &http.Transport{DisableCompression: true, DisableKeepAlives: true},
	CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
}

// send sends a request and describes the response.
func (c *client) send(ctx context.Context, r request) string {
	ctx, cancel := context.WithTimeout(ctx, responseTimeout)
	defer cancel()
	if r.lines > 0 {
		// Cancel a stream that stays open once it is idle.
		idleTimer := time.AfterFunc(idleTimeout, cancel)
		defer idleTimer.Stop()
		ctx = context.WithValue(ctx, idleTimerKey{}, idleTimer)
	}
	httpRequest, err := http.NewRequestWithContext(ctx, r.method, c.member.URL()+r.path, strings.NewReader(r.body))
	if err != nil {
		return err.Error()
	}
	for _, header := range r.headers {
		name, value, _ := strings.Cut(header, ": ")
		httpRequest.Header.Add(name, strings.ReplaceAll(value, "TOKEN", c.token))
	}
	response, err := transport.Do(httpRequest)
	if errors.Is(err, context.Canceled) {
		return "nothing"
	}
	if err != nil {
		return "no response: " + strings.ReplaceAll(err.Error(), c.member.Addr(), "ENDPOINT")
	}
	defer response.Body.Close()
	text := fmt.Sprintln(response.StatusCode)
	for _, name := range comparedHeaders {
		if values := response.Header.Values(name); len(values) > 0 {
			text += fmt.Sprintln(name, values)
		}
	}
	return text + c.body(ctx, response.Body, r)
}

type idleTimerKey struct{}

// body describes a whole body, or the first lines of a streaming one.
func (c *client) body(ctx context.Context, body io.Reader, r request) string {
	if r.lines == 0 {
		all, err := io.ReadAll(body)
		if err != nil {
			return err.Error()
		}
		return c.value(all, r)
	}
	var received []string
	join := func(end string) string {
		if r.anyOrder {
			slices.Sort(received)
		}
		return strings.Join(append(received, end), "\n")
	}
	reader := bufio.NewReaderSize(body, 1<<20)
	idleTimer, _ := ctx.Value(idleTimerKey{}).(*time.Timer)
	for range r.lines {
		line, err := reader.ReadBytes('\n')
		if errors.Is(err, context.Canceled) {
			return join("open")
		}
		if err != nil {
			return join(c.value(line, r) + "end")
		}
		received = append(received, c.value(line, r))
		if idleTimer != nil {
			idleTimer.Reset(idleTimeout)
		}
	}
	return join("more")
}

// value formats a JSON value with its implementation-specific fields masked. It saves an auth token if there is one.
func (c *client) value(text []byte, r request) string {
	var value any
	decoder := json.NewDecoder(bytes.NewReader(text))
	decoder.UseNumber()
	if err := decoder.Decode(&value); err != nil {
		return string(text)
	}
	if object, isObject := value.(map[string]any); isObject {
		if token, ok := object["token"].(string); ok {
			c.token = token
		}
	}
	mask(value, slices.Concat(maskedFields, r.maskedFields))
	out, err := json.MarshalIndent(value, "", " ")
	if err != nil {
		return err.Error()
	}
	// Go's protobuf library emits a space or a no-break space, depending on the build.
	return lines.OneDeadline(strings.ReplaceAll(string(out), "\u00a0", " "))
}

// mask replaces the values of the named fields at any depth.
func mask(value any, names []string) {
	switch value := value.(type) {
	case map[string]any:
		for name, child := range value {
			if slices.Contains(names, name) {
				value[name] = "*"
			} else {
				mask(child, names)
			}
		}
	case []any:
		for _, child := range value {
			mask(child, names)
		}
	}
}

// exchange sends messages over a WebSocket and describes the replies until the connection is idle.
func (c *client) exchange(ctx context.Context, t webSocketCase) string {
	ctx, cancel := context.WithTimeout(ctx, responseTimeout)
	defer cancel()
	url := strings.Replace(c.member.URL(), "http", "ws", 1) + t.path
	header := http.Header{}
	if t.token != "" {
		header.Set("Sec-WebSocket-Protocol", strings.ReplaceAll(t.token, "TOKEN", c.token))
	}
	socket, response, err := websocket.DefaultDialer.DialContext(ctx, url, header)
	if err != nil {
		return err.Error()
	}
	defer socket.Close()
	text := fmt.Sprintln(response.StatusCode, response.Header.Get("Sec-WebSocket-Protocol"))
	for _, message := range t.messages {
		if err := socket.WriteMessage(websocket.TextMessage, []byte(message)); err != nil {
			return text + err.Error()
		}
	}
	for {
		if err := socket.SetReadDeadline(time.Now().Add(idleTimeout)); err != nil {
			return text + err.Error()
		}
		kind, message, err := socket.ReadMessage()
		var timeout interface{ Timeout() bool }
		if errors.As(err, &timeout) && timeout.Timeout() {
			return text + "open"
		}
		if err != nil {
			return text + "end"
		}
		text += fmt.Sprintln(kind, c.value(message, request{}))
	}
}

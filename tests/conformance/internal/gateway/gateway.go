// Package gateway sends the same JSON to both servers and compares what scripts and pages get: status, headers that matter, and bodies as values.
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

// silence is how long a stream may say nothing before it counts as open and silent.
const silence = 700 * time.Millisecond

// answerWithin bounds everything else.
const answerWithin = 20 * time.Second

// told are the headers that clients read.
var told = []string{"Content-Type", "Www-Authenticate", "Grpc-Metadata-Content-Type", "Location", "Allow", "Sec-Websocket-Version"}

// own are the values that are a server's own affair.
var own = []string{"raft_term", "raftTerm", "raftIndex", "raftAppliedIndex", "dbSize", "dbSizeInUse", "token", "blob", "remaining_bytes"}

// Run returns how many requests both answered alike, and the others.
func Run(ctx context.Context, binaries pair.Binaries, root string) (passed int, differences []string) {
	p, err := pair.Start(binaries, root, pair.UserFlags()...)
	if err != nil {
		return 0, []string{err.Error()}
	}
	defer p.Remove()
	note := func(what, theirs, ours string) {
		if theirs == ours {
			passed++
			return
		}
		differences = append(differences, fmt.Sprintf("%s\n--- etcd\n%s\n--- detcd\n%s", what, theirs, ours))
	}
	clients := []*client{{member: p.Etcd}, {member: p.Detcd}}
	for _, one := range requests() {
		theirs, ours := onBoth(clients, func(client *client) string { return client.ask(ctx, one) })
		note(one.String(), theirs, ours)
	}
	for _, talk := range talks {
		theirs, ours := onBoth(clients, func(client *client) string { return client.talk(ctx, talk) })
		note(fmt.Sprintf("WebSocket %s %q", talk.path, talk.messages), theirs, ours)
	}
	return passed, differences
}

func onBoth(clients []*client, do func(*client) string) (theirs, ours string) {
	var both sync.WaitGroup
	both.Go(func() { theirs = do(clients[0]) })
	both.Go(func() { ours = do(clients[1]) })
	both.Wait()
	return theirs, ours
}

// client is whoever asks one of the servers. It remembers the last token.
type client struct {
	member *process.Member
	token  string
}

var transport = &http.Client{
	Transport:     &http.Transport{DisableCompression: true, DisableKeepAlives: true},
	CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
}

// ask sends a request and describes the answer.
func (c *client) ask(ctx context.Context, r request) string {
	ctx, cancel := context.WithTimeout(ctx, answerWithin)
	defer cancel()
	if r.lines > 0 {
		// What stays open is left when it has been silent for a while.
		quiet := time.AfterFunc(silence, cancel)
		defer quiet.Stop()
		ctx = context.WithValue(ctx, quietKey{}, quiet)
	}
	sent, err := http.NewRequestWithContext(ctx, r.method, c.member.URL()+r.path, strings.NewReader(r.body))
	if err != nil {
		return err.Error()
	}
	for _, header := range r.headers {
		name, value, _ := strings.Cut(header, ": ")
		sent.Header.Add(name, strings.ReplaceAll(value, "TOKEN", c.token))
	}
	answer, err := transport.Do(sent)
	if errors.Is(err, context.Canceled) {
		return "nothing"
	}
	if err != nil {
		return "no answer: " + strings.ReplaceAll(err.Error(), c.member.Addr(), "ENDPOINT")
	}
	defer answer.Body.Close()
	text := fmt.Sprintln(answer.StatusCode)
	for _, name := range told {
		if values := answer.Header.Values(name); len(values) > 0 {
			text += fmt.Sprintln(name, values)
		}
	}
	return text + c.body(ctx, answer.Body, r)
}

type quietKey struct{}

// body describes all of a body, or the first lines of one that goes on.
func (c *client) body(ctx context.Context, body io.Reader, r request) string {
	if r.lines == 0 {
		all, err := io.ReadAll(body)
		if err != nil {
			return err.Error()
		}
		return c.value(all, r)
	}
	var said []string
	together := func(end string) string {
		if r.anyOrder {
			slices.Sort(said)
		}
		return strings.Join(append(said, end), "\n")
	}
	reader := bufio.NewReaderSize(body, 1<<20)
	quiet, _ := ctx.Value(quietKey{}).(*time.Timer)
	for range r.lines {
		line, err := reader.ReadBytes('\n')
		if errors.Is(err, context.Canceled) {
			return together("open")
		}
		if err != nil {
			return together(c.value(line, r) + "end")
		}
		said = append(said, c.value(line, r))
		if quiet != nil {
			quiet.Reset(silence)
		}
	}
	return together("more")
}

// value writes a value without what may differ by nature, and remembers a token.
func (c *client) value(text []byte, r request) string {
	var value any
	decoder := json.NewDecoder(bytes.NewReader(text))
	decoder.UseNumber()
	if err := decoder.Decode(&value); err != nil {
		return string(text)
	}
	if object, isObject := value.(map[string]any); isObject {
		if token, isThere := object["token"].(string); isThere {
			c.token = token
		}
	}
	level(value, slices.Concat(own, r.own))
	out, err := json.MarshalIndent(value, "", " ")
	if err != nil {
		return err.Error()
	}
	// Go's library writes one blank or the other, as it was built.
	return lines.OneDeadline(strings.ReplaceAll(string(out), "\u00a0", " "))
}

// level replaces the values of these fields, wherever they are.
func level(value any, names []string) {
	switch value := value.(type) {
	case map[string]any:
		for name, inside := range value {
			if slices.Contains(names, name) {
				value[name] = "*"
			} else {
				level(inside, names)
			}
		}
	case []any:
		for _, inside := range value {
			level(inside, names)
		}
	}
}

// talk sends messages over a WebSocket and describes what comes back until it is silent.
func (c *client) talk(ctx context.Context, t talk) string {
	ctx, cancel := context.WithTimeout(ctx, answerWithin)
	defer cancel()
	url := strings.Replace(c.member.URL(), "http", "ws", 1) + t.path
	header := http.Header{}
	if t.token != "" {
		header.Set("Sec-WebSocket-Protocol", strings.ReplaceAll(t.token, "TOKEN", c.token))
	}
	socket, answer, err := websocket.DefaultDialer.DialContext(ctx, url, header)
	if err != nil {
		return err.Error()
	}
	defer socket.Close()
	text := fmt.Sprintln(answer.StatusCode, answer.Header.Get("Sec-WebSocket-Protocol"))
	for _, message := range t.messages {
		if err := socket.WriteMessage(websocket.TextMessage, []byte(message)); err != nil {
			return text + err.Error()
		}
	}
	for {
		if err := socket.SetReadDeadline(time.Now().Add(silence)); err != nil {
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

package peers

import (
	"bufio"
	"bytes"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/lease/leasepb"
	rpb "go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"
)

// peerRequest is one request to a member's peer port.
type peerRequest struct {
	name    string
	line    string
	headers map[string]string
	body    []byte
	// truncate compares only the start of the response body; the rest differs between runs.
	truncate bool
}

// peerHeaders returns the headers that every peer sends, with the given name/value pairs changed.
func peerHeaders(cluster, to string, change ...string) map[string]string {
	headers := map[string]string{
		"X-Server-From": "2", "X-Server-Version": "3.7.5", "X-Min-Cluster-Version": "3.0.0",
		"X-Etcd-Cluster-ID": cluster, "X-Raft-To": to,
	}
	for i := 0; i+1 < len(change); i += 2 {
		if change[i+1] == "" {
			delete(headers, change[i])
		} else {
			headers[change[i]] = change[i+1]
		}
	}
	return headers
}

func mustMarshal(message proto.Message) []byte {
	text, err := proto.Marshal(message)
	if err != nil {
		panic(err)
	}
	return text
}

// requests returns valid and invalid requests to every peer endpoint. On a standalone member, none changes the Raft
// log.
func requests(cluster, member string, id uint64) []peerRequest {
	all := []peerRequest{}
	add := func(line string, headers map[string]string, body []byte) {
		all = append(all, peerRequest{name: line, line: line, headers: headers, body: body})
	}
	ok := peerHeaders(cluster, member)
	paths := []string{"/raft", "/raft/", "/raft/snapshot", "/raft/stream", "/raft/stream/", "/raft/stream/msgapp", "/raft/stream/msgapp/",
		"/raft/stream/msgapp/2", "/raft/stream/msgapp/2/", "/raft/stream/message/2", "/raft/stream/message/xyz", "/raft/stream/message/+2",
		"/raft/stream/message/" + member, "/raft/stream/message/10000000000000000", "/raft/stream/other/2", "/members", "/members/", "/members/x",
		"/members/hashkv", "/members/promote/", "/members/promote/5", "/members/promote/x", "/members/promote/5/x", "/members/promote/-1", fmt.Sprintf("/members/promote/%d", id),
		"/leases", "/leases/", "/leases/internal", "/leases/x", "/downgrade/enabled", "/version", "/metrics", "/health", "/v3/kv/range", "/", "/nothing", "//version"}
	for _, path := range paths {
		for _, method := range []string{"GET", "POST", "PUT", "OPTIONS"} {
			if path == "/leases/internal" && method == "POST" {
				continue // below, with a body
			}
			add(method+" "+path, ok, nil)
		}
	}
	for _, change := range [][]string{
		{"X-Server-Version", "2.3.8"}, {"X-Server-Version", ""}, {"X-Server-Version", "nonsense"}, {"X-Server-Version", "3.7"},
		{"X-Server-Version", "3.0.0-rc.1"}, {"X-Server-Version", "9.0.0"}, {"X-Min-Cluster-Version", "3.8.0"}, {"X-Min-Cluster-Version", "3.7.9"},
		{"X-Min-Cluster-Version", ""}, {"X-Min-Cluster-Version", "x"}, {"X-Etcd-Cluster-ID", "1"}, {"X-Etcd-Cluster-ID", ""},
		{"X-Etcd-Cluster-ID", "0" + cluster}, {"X-Etcd-Cluster-ID", strings.ToUpper(cluster)}, {"X-Raft-To", ""}, {"X-Raft-To", "1"},
		{"X-Server-Version", "2.0.0", "X-Etcd-Cluster-ID", "1"}, {"X-Server-From", "xyz"},
	} {
		for _, line := range []string{"POST /raft", "POST /raft/snapshot", "GET /raft/stream/message/2", "GET /members/hashkv", "GET /members"} {
			all = append(all, peerRequest{name: line + " with " + strings.Join(change, " "), line: line, headers: peerHeaders(cluster, member, change...)})
		}
	}
	message := func(kind rpb.MessageType, to uint64) []byte {
		return mustMarshal(&rpb.Message{Type: kind.Enum(), From: proto.Uint64(2), To: new(to), Term: proto.Uint64(1)})
	}
	post := func(name string, body []byte) {
		all = append(all, peerRequest{name: "POST /raft " + name, line: "POST /raft", headers: ok, body: body})
	}
	post("with a stale heartbeat", message(rpb.MsgHeartbeat, id))
	post("for another member", message(rpb.MsgHeartbeat, id+1))
	post("with a local message type", message(rpb.MsgHup, id))
	post("with an unknown message type", message(99, id))
	post("malformed", []byte{0xff})
	snapshot := func(name string, length uint64, payload []byte) {
		head := []byte{byte(length >> 56), byte(length >> 48), byte(length >> 40), byte(length >> 32), byte(length >> 24), byte(length >> 16), byte(length >> 8), byte(length)}
		all = append(all, peerRequest{name: "POST /raft/snapshot " + name, line: "POST /raft/snapshot", headers: ok, body: append(head, payload...)})
	}
	heartbeat := message(rpb.MsgHeartbeat, id)
	snapshot("with zero length", 0, nil)
	snapshot("with another message type", uint64(len(heartbeat)), heartbeat)
	snapshot("truncated", 100, heartbeat)
	snapshot("with a huge length", 1<<40, heartbeat)
	snapshot("without a snapshot", uint64(len(message(rpb.MsgSnap, id))), message(rpb.MsgSnap, id))
	stray := mustMarshal(&rpb.Message{Type: rpb.MsgSnap.Enum(), From: proto.Uint64(2), To: new(id + 1), Term: proto.Uint64(1), Snapshot: &rpb.Snapshot{
		Metadata: &rpb.SnapshotMetadata{Index: proto.Uint64(1), Term: proto.Uint64(1), ConfState: &rpb.ConfState{Voters: []uint64{id}}},
	}})
	snapshot("for another member", uint64(len(stray)), stray)
	for _, body := range []string{"{}", "null", `{"revision":1}`, `{"revision":0}`, `{"revision":-1}`, `{"revision":9999}`, `{"Revision":2,"x":[1]}`, `{"revision":"1"}`, `{"revision":1.5}`, "[]", "7", "x"} {
		all = append(all, peerRequest{name: "GET /members/hashkv " + body, line: "GET /members/hashkv", headers: map[string]string{}, body: []byte(body)})
	}
	lease := func(line, name string, body []byte) {
		all = append(all, peerRequest{name: line + " " + name, line: line, headers: map[string]string{}, body: body})
	}
	for _, requestedID := range []int64{leaseID, 999} {
		lease("POST /leases", fmt.Sprint(requestedID), mustMarshal(&pb.LeaseKeepAliveRequest{ID: requestedID}))
		for _, keys := range []bool{false, true} {
			lease("POST /leases/internal", fmt.Sprint(requestedID, keys), mustMarshal(&leasepb.LeaseInternalRequest{LeaseTimeToLiveRequest: &pb.LeaseTimeToLiveRequest{ID: requestedID, Keys: keys}}))
		}
	}
	for _, line := range []string{"POST /leases", "POST /leases/internal"} {
		lease(line, "malformed", []byte{0xff})
		lease(line, "too long", bytes.Repeat([]byte{0}, 64<<10+1))
	}
	all = append(all, peerRequest{name: "a probe", line: "GET /raft/probing", headers: map[string]string{}, truncate: true})
	return all
}

// leaseID is a lease that both members have.
const leaseID = 7

// normalizeTTL masks a lease's remaining TTL if it is close to the granted one: both servers are queried shortly after
// the grant.
func normalizeTTL(body []byte) []byte {
	const toleranceSeconds = 60
	var response leasepb.LeaseInternalResponse
	ttl := func() *pb.LeaseTimeToLiveResponse { return response.GetLeaseTimeToLiveResponse() }
	if proto.Unmarshal(body, &response) != nil || ttl() == nil || ttl().TTL <= ttl().GrantedTTL-toleranceSeconds || ttl().TTL > ttl().GrantedTTL {
		return body
	}
	ttl().TTL = ttl().GrantedTTL
	return mustMarshal(&response)
}

// send sends one request and returns the parts of the response that peers use.
func send(address string, request peerRequest) string {
	connection, err := net.DialTimeout("tcp", address, 5*time.Second)
	if err != nil {
		return err.Error()
	}
	defer connection.Close()
	_ = connection.SetDeadline(time.Now().Add(15 * time.Second))
	var text bytes.Buffer
	fmt.Fprintf(&text, "%s HTTP/1.1\r\nHost: member\r\nConnection: close\r\n", request.line)
	for name, value := range request.headers {
		fmt.Fprintf(&text, "%s: %s\r\n", name, value)
	}
	if len(request.body) > 0 || strings.HasPrefix(request.line, "P") {
		fmt.Fprintf(&text, "Content-Length: %d\r\n", len(request.body))
	}
	text.WriteString("\r\n")
	text.Write(request.body)
	// The server may reject the request before reading all of it.
	_, _ = connection.Write(text.Bytes())
	response, err := http.ReadResponse(bufio.NewReader(connection), nil)
	if err != nil {
		return "no response"
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	suffix := ""
	if err != nil {
		suffix = " (truncated)"
	}
	if strings.HasSuffix(request.line, "/leases/internal") {
		body = normalizeTTL(body)
	}
	bodyText := string(body)
	if request.truncate && len(bodyText) > 25 {
		bodyText = bodyText[:25]
	}
	var headers []string
	for _, name := range []string{"Content-Type", "X-Etcd-Cluster-Id", "X-Server-Version", "X-Content-Type-Options", "Allow", "Location"} {
		if values := response.Header.Values(name); len(values) > 0 {
			headers = append(headers, name+": "+strings.Join(values, " | "))
		}
	}
	return fmt.Sprintf("%d %q%s, %s", response.StatusCode, bodyText, suffix, strings.Join(headers, ", "))
}

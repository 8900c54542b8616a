package api

import (
	"io"
	"net/http"
	"strings"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
)

// electionTimeout is that of members who are told none.
const electionTimeout = time.Second

// noMajority gives a single member a second one that never starts.
func noMajority(v *visit) {
	v.ok("Lease/LeaseGrant", `{"ID":1,"TTL":1000}`)
	v.ok("Cluster/MemberAdd", `{"peerURLs":[%q]}`, v.nowhere())
	proposed := v.begin(v.member, "KV/Put", key)
	v.gets("MemberNotEnoughStarted", "Cluster/MemberAdd", `{"peerURLs":[%q]}`, v.nowhere())
	v.gets("Unhealthy", "Cluster/MemberAdd", addLearner, v.nowhere())
	patient := v.ctx
	v.ctx = clientv3.WithRequireLeader(patient)
	v.comesTo("NoLeader", "KV/Range", `{"key":"YQ==","serializable":true}`)
	v.ctx = patient
	notPrimary(v)
	v.gets("ContextDeadline", "KV/Put", key)
	v.oneGets("Timeout", proposed)
}

// notPrimary renews a lease as other members do, at one who does not lead. Clients hear the same words only from a leader that is stuck.
func notPrimary(v *visit) {
	const leaseOne = "\x08\x01"
	client := http.Client{Timeout: patience, Transport: &http.Transport{DisableKeepAlives: true}}
	response, err := client.Post(v.member.PeerURL()+"/leases", "application/protobuf", strings.NewReader(leaseOne))
	if !v.check(err) {
		return
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	v.check(err)
	v.note("NotPrimary", "/leases", answer{row{codes.Unknown, strings.TrimSpace(string(text))}, map[string]any{"status": response.StatusCode}})
}

// leaderLost asks followers who do not know yet that their leader hangs.
func leaderLost(v *visit) {
	lost := v.member
	if !v.check(v.Lead(v.ctx, lost)) || !v.check(v.Settle(v.ctx)) || !v.check(lost.Signal(syscall.SIGSTOP)) {
		return
	}
	var reads, writes []<-chan answer
	for range 4 { // only those count that came shortly before the election, to who wins it
		for _, member := range v.Members[1:] {
			reads, writes = append(reads, v.begin(member, "KV/Range", key)), append(writes, v.begin(member, "KV/Put", key))
		}
		time.Sleep(electionTimeout / 4)
	}
	v.oneGets("LeaderChanged", reads...)
	v.oneGets("TimeoutDueToLeaderFail", writes...)
}

// leaderBack loses a write with one of two members, who is back before the write's time is up.
func leaderBack(v *visit) {
	lost := v.Members[1]
	if !v.check(v.Lead(v.ctx, lost)) || !v.check(v.Settle(v.ctx)) || !v.check(lost.Signal(syscall.SIGSTOP)) {
		return
	}
	time.Sleep(electionTimeout / 10) // a signal takes a moment
	write := v.begin(v.member, "KV/Put", key)
	time.Sleep(2 * electionTimeout) // an earlier election would be blamed instead
	lost.Kill()
	v.check(lost.Launch())
	v.oneGets("TimeoutDueToConnectionLost", write)
}

package api

import (
	"errors"

	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
)

// key is a request for the key "a". In base64, YQ== is "a" and Yg== is "b".
const key = `{"key":"YQ=="}`

// callAllMethods calls every method successfully.
func callAllMethods(v *session) {
	v.ok("KV/Put", `{"key":"YQ==","value":"Yg=="}`)
	v.ok("KV/Range", key)
	v.ok("KV/RangeStream", key)
	v.ok("KV/Txn", `{"success":[{"request_put":%s}]}`, key)
	v.ok("KV/DeleteRange", key)
	v.ok("KV/Compact", `{"revision":2,"physical":true}`)
	v.ok("Watch/Watch", `{"create_request":%s}`, key)
	for range 2 { // some have two routes
		v.ok("Lease/LeaseGrant", `{"ID":1,"TTL":1000}`)
		v.ok("Lease/LeaseKeepAlive", `{"ID":1}`)
		v.ok("Lease/LeaseTimeToLive", `{"ID":1}`)
		v.ok("Lease/LeaseLeases", `{}`)
		v.ok("Lease/LeaseRevoke", `{"ID":1}`)
	}
	v.ok("Lease/LeaseGrant", `{"ID":1,"TTL":1000}`)
	v.ok("Lock/Unlock", `{"key":%q}`, v.ok("Lock/Lock", `{"name":"YQ==","lease":1}`).field("key"))
	campaign := v.ok("Election/Campaign", `{"name":"YQ==","lease":1}`)
	const leader = `"leader":{"name":"YQ==","lease":1,"key":%q,"rev":%q}`
	v.ok("Election/Proclaim", `{`+leader+`,"value":"Yg=="}`, campaign.field("leader", "key"), campaign.field("leader", "rev"))
	v.ok("Election/Leader", `{"name":"YQ=="}`)
	v.ok("Election/Observe", `{"name":"YQ=="}`)
	v.ok("Election/Resign", `{`+leader+`}`, campaign.field("leader", "key"), campaign.field("leader", "rev"))
	for _, method := range []string{"Alarm", "Status", "Defragment", "Hash", "HashKV", "Snapshot"} {
		v.ok("Maintenance/"+method, `{}`)
	}
	v.ok("Maintenance/Downgrade", `{"version":"3.6"}`)
	callAuthMethods(v)
	callMembershipMethods(v)
}

func callAuthMethods(v *session) {
	v.ok("Auth/UserAdd", `{"name":"root","password":"a"}`)
	v.ok("Auth/UserChangePassword", `{"name":"root","password":"b"}`)
	v.ok("Auth/RoleAdd", `{"name":"some"}`)
	v.ok("Auth/RoleGrantPermission", `{"name":"some","perm":%s}`, key)
	v.ok("Auth/UserGrantRole", `{"user":"root","role":"root"}`)
	v.ok("Auth/UserGet", `{"name":"root"}`)
	v.ok("Auth/RoleGet", `{"role":"some"}`)
	v.ok("Auth/UserList", `{}`)
	v.ok("Auth/RoleList", `{}`)
	v.ok("Auth/AuthEnable", `{}`)
	anonymous := v.ctx
	v.ctx = metadata.AppendToOutgoingContext(anonymous, "token", v.ok("Auth/Authenticate", `{"name":"root","password":"b"}`).field("token"))
	v.ok("Auth/AuthStatus", `{}`)
	v.ok("Auth/AuthDisable", `{}`)
	v.ctx = anonymous
	v.ok("Auth/RoleRevokePermission", `{"role":"some","key":"YQ=="}`)
	v.ok("Auth/UserRevokeRole", `{"name":"root","role":"root"}`)
	v.ok("Auth/RoleDelete", `{"role":"some"}`)
	v.ok("Auth/UserDelete", `{"name":"root"}`)
}

const addLearner = `{"peerURLs":[%q],"isLearner":true}`

func callMembershipMethods(v *session) {
	id := v.ok("Cluster/MemberAdd", addLearner, v.unusedPeerURL()).field("member", "ID")
	v.ok("Cluster/MemberUpdate", `{"ID":%q,"peerURLs":[%q]}`, id, v.unusedPeerURL())
	v.ok("Cluster/MemberList", `{}`)
	v.ok("Cluster/MemberRemove", `{"ID":%q}`, id)
	if v.err != nil {
		return
	}
	second, err := v.Learn(v.ctx, v.member, v.member.Kind)
	if !v.check(err) {
		return
	}
	id = v.id(second)
	v.expectAny("NotSupportedForLearner", v.callAsync(second, "KV/Put", key))
	v.eventually("", "Cluster/MemberPromote", `{"ID":%q}`, id)
	v.check(v.Settle(v.ctx))
	v.check(v.Lead(v.ctx, v.member))
	v.expectAny("NotLeader", v.callAsync(second, "Maintenance/MoveLeader", `{"targetID":"`+id+`"}`))
	v.ok("Maintenance/MoveLeader", `{"targetID":%q}`, id)
}

// healthDuringDefrag watches a member's health while defragmenting it repeatedly: a brief change may be over before it
// is reported.
func healthDuringDefrag(v *session) {
	stream, err := healthpb.NewHealthClient(v.member.Client.ActiveConnection()).Watch(v.ctx, &healthpb.HealthCheckRequest{})
	if !v.check(err) {
		return
	}
	first, err := stream.Recv()
	if !v.check(err) {
		return
	}
	next := make(chan string, 2)
	go func() {
		for range cap(next) {
			res, _ := stream.Recv()
			next <- res.GetStatus().String()
		}
	}()
	if !v.until(func() bool { v.call("Maintenance/Defragment", `{}`); return len(next) == cap(next) }) {
		v.check(errors.New("health status did not change and recover during defragmentation"))
		return
	}
	v.transcript = append(v.transcript, first.Status.String(), <-next, <-next)
}

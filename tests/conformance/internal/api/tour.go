package api

import (
	"errors"

	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
)

// key is a request about the key a; Yg== is b.
const key = `{"key":"YQ=="}`

// tour lets every method succeed.
func tour(v *visit) {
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
	won := v.ok("Election/Campaign", `{"name":"YQ==","lease":1}`)
	const leader = `"leader":{"name":"YQ==","lease":1,"key":%q,"rev":%q}`
	v.ok("Election/Proclaim", `{`+leader+`,"value":"Yg=="}`, won.field("leader", "key"), won.field("leader", "rev"))
	v.ok("Election/Leader", `{"name":"YQ=="}`)
	v.ok("Election/Observe", `{"name":"YQ=="}`)
	v.ok("Election/Resign", `{`+leader+`}`, won.field("leader", "key"), won.field("leader", "rev"))
	for _, method := range []string{"Alarm", "Status", "Defragment", "Hash", "HashKV", "Snapshot"} {
		v.ok("Maintenance/"+method, `{}`)
	}
	v.ok("Maintenance/Downgrade", `{"version":"3.6"}`)
	tourOfUsers(v)
	tourOfMembers(v)
}

func tourOfUsers(v *visit) {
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
	nobody := v.ctx
	v.ctx = metadata.AppendToOutgoingContext(nobody, "token", v.ok("Auth/Authenticate", `{"name":"root","password":"b"}`).field("token"))
	v.ok("Auth/AuthStatus", `{}`)
	v.ok("Auth/AuthDisable", `{}`)
	v.ctx = nobody
	v.ok("Auth/RoleRevokePermission", `{"role":"some","key":"YQ=="}`)
	v.ok("Auth/UserRevokeRole", `{"name":"root","role":"root"}`)
	v.ok("Auth/RoleDelete", `{"role":"some"}`)
	v.ok("Auth/UserDelete", `{"name":"root"}`)
}

const addLearner = `{"peerURLs":[%q],"isLearner":true}`

func tourOfMembers(v *visit) {
	id := v.ok("Cluster/MemberAdd", addLearner, v.nowhere()).field("member", "ID")
	v.ok("Cluster/MemberUpdate", `{"ID":%q,"peerURLs":[%q]}`, id, v.nowhere())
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
	v.oneGets("NotSupportedForLearner", v.begin(second, "KV/Put", key))
	v.comesTo("", "Cluster/MemberPromote", `{"ID":%q}`, id)
	v.check(v.Settle(v.ctx))
	v.check(v.Lead(v.ctx, v.member))
	v.oneGets("NotLeader", v.begin(second, "Maintenance/MoveLeader", `{"targetID":"`+id+`"}`))
	v.ok("Maintenance/MoveLeader", `{"targetID":%q}`, id)
}

// stepsAside watches a member's health while it is defragmented, again and again: a short change may be over before it is told.
func stepsAside(v *visit) {
	watching, err := healthpb.NewHealthClient(v.member.Client.ActiveConnection()).Watch(v.ctx, &healthpb.HealthCheckRequest{})
	if !v.check(err) {
		return
	}
	first, err := watching.Recv()
	if !v.check(err) {
		return
	}
	next := make(chan string, 2)
	go func() {
		for range cap(next) {
			said, _ := watching.Recv()
			next <- said.GetStatus().String()
		}
	}()
	if !v.until(func() bool { v.ask("Maintenance/Defragment", `{}`); return len(next) == cap(next) }) {
		v.check(errors.New("its health does not change and come back"))
		return
	}
	v.told = append(v.told, first.Status.String(), <-next, <-next)
}

package gateway

import (
	"encoding/base64"
	"fmt"
	"strings"
)

type request struct {
	method, path, body string
	headers            []string
	// lines is the maximum number of lines to read from a streaming response. 0 reads the whole body.
	lines int
	// maskedFields are additional fields whose values are expected to differ.
	maskedFields []string
	// anyOrder is set if etcd sends the lines in no fixed order.
	anyOrder bool
}

func (r request) String() string {
	body := r.body
	if len(body) > 300 {
		body = fmt.Sprintf("%s… (%d bytes)", body[:100], len(body))
	}
	return strings.TrimSpace(fmt.Sprintln(r.method, r.path, r.headers, body))
}

func post(path, body string, headers ...string) request {
	return request{method: "POST", path: path, body: body, headers: headers}
}

func stream(path, body string, headers ...string) request {
	r := post(path, body, headers...)
	r.lines = 5
	return r
}

func (r request) masking(fields ...string) request {
	r.maskedFields = fields
	return r
}

// requests returns the requests in the order in which both servers receive them.
func requests() []request {
	var all []request
	for _, body := range puts {
		all = append(all, post("/v3/kv/put", body))
	}
	all = append(all, post("/v3/kv/put", `{"key":"`+base64.StdEncoding.EncodeToString(make([]byte, 1_600_000))+`"}`))
	all = append(all, post("/v3/kv/put", `{"key":"YQ==","value":"`+base64.StdEncoding.EncodeToString(make([]byte, 2_200_000))+`"}`))
	for _, body := range ranges {
		all = append(all, post("/v3/kv/range", body))
	}
	for _, body := range txns {
		all = append(all, post("/v3/kv/txn", body))
	}
	all = append(all, paths...)
	all = append(all, otherRequests...)
	all = append(all, lockRequests...)
	all = append(all, streams...)
	return append(all, authRequests...)
}

// puts are valid and invalid request bodies. YQ== is "a" and Yg== is "b".
var puts = []string{
	`{"key":"YQ==","value":"MQ=="}`,
	`{"key":"YQ","value":"Mg","prev_kv":true}`,
	`{"key":"YQ==","value":"Mw==","prevKv":true,"lease":"0"}`,
	`{"key":"-_-_","value":"+/+/"}`,
	`{"key":"YW\nJj"}`, `{"key":"YWJj\r\n"}`,
	`{"key":"Yg==","value":null,"ignore_lease":null}`,
	`{"key":"Yg==","value":"MQ=="} and more`,
	` [] `, `5`, `null`, `"text"`, `true`, ``, ` `, `{}`, `{`, `{"key"`, `{"key":"YQ=="`, `{"key":"YQ=="}}`,
	`key=a&value=b`, `{key:"YQ=="}`, `{'key':'YQ=='}`, `{"key":"YQ==",}`, `{"key":"YQ==" "value":""}`, `{"key" "YQ=="}`, `[1 2]`, `[1,]`, `{"a":01}`, `{"a":-}`, `{"a":1.}`, `{"a":1e}`, `{"a":tru}`, `nul`, `nulx`,
	"{\"key\":\"Y\nQ==\"}", "{\"key\":\"\\x\"}", "{\"key\":\"\\u12x4\"}", "{\"key\":\"\xff\"}", "\x01", "é", `'`,
	`{"key":"*"}`, `{"key":"YQ="}`, `{"key":"Y"}`, `{"key":"YQ==YQ=="}`, `{"key":"a+_b"}`, `{"key":"YR=="}`,
	`{"key":5}`, `{"key":true}`, `{"key":{}}`, `{"key":["YQ=="]}`, `{"key":"YQ==","key":"Yg=="}`, `{"key":"YQ==","prev_kv":false,"prevKv":true}`,
	`{"key":"YQ==","lease":1.5}`, `{"key":"YQ==","lease":"1e1"}`, `{"key":"YQ==","lease":1e1}`, `{"key":"YQ==","lease":" 1"}`, `{"key":"YQ==","lease":"007"}`, `{"key":"YQ==","lease":"x"}`, `{"key":"YQ==","lease":""}`,
	`{"key":"YQ==","lease":9223372036854775808}`, `{"key":"YQ==","lease":"-9223372036854775808"}`, `{"key":"YQ==","lease":0.0}`, `{"key":"YQ==","lease":100e-2}`,
	`{"key":"YQ==","prev_kv":"true"}`, `{"key":"YQ==","prev_kv":1}`,
	`{"key":"YQ==","unknown":{"a":[{},"\ud83d\ude00",1.5e300]},"Key":5}`, `{"key":"YQ==","unknown":"\ud83d"}`, `{"key":"YQ==","unknown":"\ud83dxxxxxx"}`, "{\"unknown\":\"\xff\",\"key\":\"YQ==\"}",
	"{\n  \"key\": \"YQ==\",\n  \"value\": 7\n}",
	`{"\u006bey":"YQ=="}`, `{"key":"\u0059Q=="}`, `{"[ext]":1,"key":"YQ=="}`,
	strings.Repeat("[", 10001), `{"key":"YQ==","a":` + strings.Repeat("[", 9000) + strings.Repeat("]", 9000) + `}`,
}

var ranges = []string{
	`{"key":"YQ=="}`, `{"key":"AA==","range_end":"AA=="}`, `{"key":"AA==","rangeEnd":"AA==","limit":1,"keys_only":true}`,
	`{"key":"AA==","range_end":"AA==","sort_order":"DESCEND","sort_target":"MOD"}`, `{"key":"AA==","range_end":"AA==","sort_order":2,"sort_target":3}`,
	`{"key":"AA==","range_end":"AA==","sort_order":"descend"}`, `{"key":"YQ==","sort_order":"2"}`, `{"key":"YQ==","sort_order":1.5}`, `{"key":"YQ==","sort_order":true}`, `{"key":"YQ==","sort_order":7}`, `{"key":"YQ==","sort_order":99999999999}`,
	`{"key":"AA==","range_end":"AA==","count_only":true}`, `{"key":"YQ==","revision":"999"}`, `{"key":"YQ==","revision":2}`, `{"key":"YQ==","min_mod_revision":3,"max_create_revision":"2"}`, `{"key":"Yw=="}`, `{}`,
}

var txns = []string{
	`{}`,
	`{"compare":[{"key":"YQ==","target":"VALUE","value":"Mw=="}],"success":[{"request_put":{"key":"Yw==","value":"MQ==","prev_kv":true}},{"request_range":{"key":"Yw=="}}],"failure":[{"request_delete_range":{"key":"YQ=="}}]}`,
	`{"compare":[{"key":"YQ==","target":"CREATE","createRevision":"0","result":"GREATER"}],"success":[{"requestTxn":{"success":[{"requestRange":{"key":"YQ=="}}]}}]}`,
	`{"compare":[{"key":"YQ==","target":"VERSION","version":0}],"failure":[{"request_delete_range":{"key":"Yw==","prev_kv":true}}]}`,
	`{"compare":[{"key":"YQ==","version":0,"value":""}]}`, `{"compare":[{"key":"YQ==","version":0,"value":null}]}`, `{"compare":{}}`, `{"compare":null,"success":[]}`, `{"compare":[null]}`, `{"success":[{}]}`, `{"success":[5]}`,
	`{"success":[{"request_put":{"key":"YQ=="},"request_range":{"key":"YQ=="}}]}`,
	`{"success":[{"request_put":{"key":"YQ=="}},{"request_put":{"key":"YQ=="}}]}`,
	strings.Repeat(`{"success":[{"request_txn":`, 20) + `{}` + strings.Repeat(`}]}`, 20),
}

var paths = []request{
	{method: "GET", path: "/v3/kv/range"}, {method: "HEAD", path: "/v3/kv/range"}, {method: "PUT", path: "/v3/kv/put", body: "{}"}, {method: "DELETE", path: "/v3/kv/put"}, {method: "OPTIONS", path: "/v3/kv/put"},
	{method: "GET", path: "/v3"}, {method: "GET", path: "/v3/"}, {method: "GET", path: "/v3/nothing"}, {method: "GET", path: "/v3/kv//range"},
	post("/v3", "{}"), post("/v3/", "{}"), post("/v3/kv", "{}"), post("/v3/kv/put/", "{}"), post("/v3//kv/put", "{}"), post("/v3/kv/rangestream", "{}"), post("/v3/kv/nothing?a=b", "{}"),
	post("/v3beta/kv/range", `{"key":"YQ=="}`), post("/v3beta", "{}"), post("/v3alpha/kv/range", "{}"), post("/v3/kv/range?key=Yg==", `{"key":"YQ=="}`),
	post("/v3/kv/range", `{"key":"YQ=="}`, "Content-Type: text/plain", "Accept: text/html"), post("/v3/kv/range", `{"key":"YQ=="}`, "Content-Type: application/x-www-form-urlencoded"),
	post("/v3/kv/range", `{"key":"YQ=="}`, "Grpc-Timeout: 5S"), post("/v3/kv/range", `{"key":"YQ=="}`, "Grpc-Timeout: 100000000000n"), post("/v3/kv/range", `{"key":"YQ=="}`, "Grpc-Timeout: 5"), post("/v3/kv/range", `{"key":"YQ=="}`, "Grpc-Timeout: 5s"), post("/v3/kv/range", `{"key":"YQ=="}`, "Grpc-Timeout: 0S"),
	post("/v3/kv/range", `{"key":"YQ=="}`, "Grpc-Metadata-Hasleader: true", "Grpc-Metadata-Client-Api-Version: 3.7"), post("/v3/kv/range", `{"key":"YQ=="}`, "Authorization: wrong"),
}

// otherRequests cover each remaining method at least once.
var otherRequests = []request{
	post("/v3/kv/deleterange", `{"key":"Yg==","prev_kv":true}`), post("/v3/kv/deleterange", `{}`),
	post("/v3/lease/grant", `{"ID":"7","TTL":"1000"}`), post("/v3/lease/grant", `{"ID":7,"TTL":1000}`), post("/v3/lease/grant", `{"TTL":0}`).masking("ID", "TTL"), post("/v3/lease/grant", `{"TTL":1000}`).masking("ID"), post("/v3/lease/grant", `{"ttl":1000}`).masking("ID", "TTL"),
	post("/v3/kv/put", `{"key":"bA==","lease":7}`), post("/v3/lease/timetolive", `{"ID":7,"keys":true}`), post("/v3/kv/lease/timetolive", `{"ID":8}`), post("/v3/lease/leases", ``).masking("ID"), post("/v3/kv/lease/leases", `{}`).masking("ID"),
	post("/v3/kv/lease/revoke", `{"ID":8}`),
	post("/v3/cluster/member/list", `{}`), post("/v3/cluster/member/list", `{"linearizable":true}`), post("/v3/cluster/member/add", `{"peerURLs":["x"]}`), post("/v3/cluster/member/add", `{"peerURLs":"http://127.0.0.1:1"}`), post("/v3/cluster/member/add", `{}`),
	post("/v3/cluster/member/add", `{"peerURLs":["http://127.0.0.1:1"],"isLearner":true}`).masking("ID"), post("/v3/cluster/member/remove", `{"ID":"1"}`), post("/v3/cluster/member/update", `{"ID":"1","peerURLs":["http://127.0.0.1:1"]}`), post("/v3/cluster/member/promote", `{"ID":"1"}`), post("/v3/cluster/member/remove", `{"ID":-1}`),
	post("/v3/maintenance/alarm", `{}`), post("/v3/maintenance/alarm", `{"action":"ACTIVATE","alarm":"NOSPACE"}`), post("/v3/kv/put", `{"key":"YQ=="}`), post("/v3/maintenance/alarm", `{"action":"DEACTIVATE","alarm":"NOSPACE"}`),
	post("/v3/maintenance/status", `{}`), post("/v3/maintenance/defragment", `{}`), post("/v3/maintenance/hash", `{}`).masking("hash"), post("/v3/maintenance/hashkv", `{"revision":"3"}`), post("/v3/maintenance/hashkv", `{"revision":"999"}`),
	post("/v3/maintenance/transfer-leadership", `{"targetID":"1"}`), post("/v3/maintenance/downgrade", `{"action":"VALIDATE","version":"3.6"}`), post("/v3/maintenance/downgrade", `{"action":"VALIDATE","version":"x"}`), post("/v3/maintenance/downgrade", `{"action":"CANCEL"}`),
	post("/v3/kv/compaction", `{"revision":"5","physical":true}`), post("/v3/kv/compaction", `{"revision":"5"}`), post("/v3/kv/compaction", `{"revision":999}`), post("/v3/kv/range", `{"key":"YQ==","revision":2}`),
}

// lockRequests cover locks and elections. They use lease 7, which otherRequests grants.
var lockRequests = []request{
	post("/v3/lock/lock", `{"name":"bG9jaw==","lease":7}`), post("/v3/lock/unlock", `{"key":"bG9jay83"}`),
	post("/v3/lock/lock", `{"name":"bG9jaw==","lease":"7"}`), post("/v3/lock/unlock", `{"key":"bG9jay83"}`), post("/v3/lock/unlock", `{"key":"bG9jay83"}`),
	post("/v3/lock/lock", `{"name":5}`), post("/v3/lock/lock", `{"name":"bG9jaw==","lease":999}`), post("/v3/election/leader", `{"name":"ZQ=="}`),
	post("/v3/election/campaign", `{"name":"ZQ==","lease":7,"value":"bWU="}`), post("/v3/election/leader", `{"name":"ZQ=="}`), stream("/v3/election/observe", `{"name":"ZQ=="}`),
	post("/v3/election/proclaim", `{"leader":{"name":"ZQ==","key":"ZS83","rev":"1","lease":"7"},"value":"eW91"}`), post("/v3/election/resign", `{}`), post("/v3/election/resign", `{"leader":{"name":"ZQ==","key":"ZS83","rev":"1","lease":"7"}}`),
}

var streams = []request{
	stream("/v3/lease/keepalive", `{"ID":7}{"ID":"8"} {"ID":7}`), stream("/v3/lease/keepalive", ``), stream("/v3/lease/keepalive", `{"ID":7}{"ID"`), stream("/v3/lease/keepalive", `{"ID":7}{"ID":true}{"ID":7}`), stream("/v3/lease/keepalive", `{"ID"`), stream("/v3/lease/keepalive", `{"ID":7}`, "Grpc-Timeout: x"),
	stream("/v3/watch", `{"create_request":{"key":"YQ=="}}`), stream("/v3/watch", `{"createRequest":{"key":"AA==","rangeEnd":"AA==","startRevision":"6","prevKv":true}}`), stream("/v3/watch", `{"create_request":{"key":"YQ==","watch_id":"5","filters":["NOPUT","x",1]}}{"cancel_request":{"watch_id":5}}`),
	stream("/v3/watch", `{"create_request":{"key":"YQ==","start_revision":1}}`), stream("/v3/watch", `{"create_request":{"key":"YQ==","watch_id":1}}{"create_request":{"key":"YQ==","watch_id":1}}`),
	{method: "POST", path: "/v3/watch", body: `{"create_request":{"key":"YQ=="}}{"progress_request":{}}`, lines: 5, anyOrder: true},
	stream("/v3/watch", `{"cancel_request":{"watch_id":5}}`), stream("/v3/watch", `{"unknown":{}}`), stream("/v3/watch", `{}`), stream("/v3/watch", ``), stream("/v3/watch", `{"create_request"`), stream("/v3/watch", `{"create_request":{"key":5}}`), stream("/v3/watch", `{"create_request":{"key":"YQ=="},"cancel_request":{}}`),
	stream("/v3/watch", `{"create_request":{"key":"YQ=="}}`, "Grpc-Timeout: 200m"), stream("/v3/watch", ``, "Grpc-Timeout: 200m"), stream("/v3/watch", `{"create_request":{"key":"YQ=="}}`, "Grpc-Timeout: x"),
	{method: "POST", path: "/v3/maintenance/snapshot", body: "{}", lines: 1}, {method: "POST", path: "/v3/maintenance/snapshot", body: "[", lines: 1},
}

// authRequests enable authentication and then act as different users.
var authRequests = []request{
	post("/v3/auth/status", `{}`), post("/v3/auth/enable", `{}`), post("/v3/auth/authenticate", `{"name":"root","password":"top"}`),
	post("/v3/auth/user/add", `{"name":"root","password":"top"}`), post("/v3/auth/user/add", `{"name":"root","password":"top"}`), post("/v3/auth/user/add", `{"name":"a","options":{"no_password":true}}`), post("/v3/auth/user/add", `{"name":""}`), post("/v3/auth/user/add", `{"name":"b","password":"b"}`),
	post("/v3/auth/role/add", `{"name":"root"}`), post("/v3/auth/role/add", `{"name":"some"}`), post("/v3/auth/role/grant", `{"name":"some","perm":{"permType":"READWRITE","key":"YQ==","range_end":"Yg=="}}`), post("/v3/auth/role/get", `{"role":"some"}`), post("/v3/auth/role/list", `{}`),
	post("/v3/auth/user/grant", `{"user":"root","role":"root"}`), post("/v3/auth/user/grant", `{"user":"b","role":"some"}`), post("/v3/auth/user/get", `{"name":"b"}`), post("/v3/auth/user/get", `{"name":"c"}`), post("/v3/auth/user/list", ``), post("/v3/auth/user/changepw", `{"name":"b","password":"c"}`),
	post("/v3/auth/enable", `{}`), post("/v3/auth/status", `{}`),
	post("/v3/kv/range", `{"key":"YQ=="}`), post("/v3/kv/range", `{"key":"YQ=="}`, "Authorization: wrong"), post("/v3/kv/range", `{"key":"YQ=="}`, "Authorization: "), post("/v3/auth/authenticate", `{"name":"b","password":"b"}`), post("/v3/auth/authenticate", `{"name":"b","password":"c"}`),
	post("/v3/kv/range", `{"key":"YQ=="}`, "Authorization: TOKEN"), post("/v3/kv/range", `{"key":"YQ=="}`, "Authorization: Bearer TOKEN"), post("/v3/kv/range", `{"key":"YQ=="}`, "Authorization: bearer TOKEN"), post("/v3/kv/range", `{"key":"YQ=="}`, "Grpc-Metadata-Token: TOKEN"), post("/v3/kv/range", `{"key":"YQ=="}`, "Grpc-Metadata-Authorization: TOKEN"), post("/v3/kv/range", `{"key":"YQ=="}`, "Token: TOKEN"),
	post("/v3/kv/put", `{"key":"Yg=="}`, "Authorization: TOKEN"), post("/v3/maintenance/hashkv", `{}`, "Authorization: TOKEN"),
	stream("/v3/watch", `{"create_request":{"key":"YQ=="}}{"create_request":{"key":"Yg=="}}`, "Authorization: TOKEN"), stream("/v3/watch", `{"create_request":{"key":"YQ=="}}`), stream("/v3/lease/keepalive", `{"ID":7}`), {method: "POST", path: "/v3/maintenance/snapshot", body: "{}", lines: 1},
	post("/v3/auth/role/revoke", `{"role":"some","key":"YQ==","range_end":"Yg=="}`), post("/v3/auth/authenticate", `{"name":"root","password":"top"}`), post("/v3/auth/role/revoke", `{"role":"some","key":"YQ==","range_end":"Yg=="}`, "Authorization: TOKEN"),
	post("/v3/auth/authenticate", `{"name":"root","password":"top"}`), post("/v3/auth/user/revoke", `{"name":"b","role":"some"}`, "Authorization: TOKEN"), post("/v3/auth/authenticate", `{"name":"root","password":"top"}`), post("/v3/auth/role/delete", `{"role":"some"}`, "Authorization: TOKEN"),
	post("/v3/auth/authenticate", `{"name":"root","password":"top"}`), post("/v3/auth/user/delete", `{"name":"b"}`, "Authorization: TOKEN"), post("/v3/auth/authenticate", `{"name":"root","password":"top"}`),
}

// webSocketCase is one exchange over WebSocket.
type webSocketCase struct {
	path, token string
	messages    []string
}

// webSocketCases run after authentication is enabled and the client has a token.
var webSocketCases = []webSocketCase{
	{path: "/v3/watch", messages: []string{`{"create_request":{"key":"YQ=="}}`}},
	{path: "/v3/watch", token: "Bearer, TOKEN", messages: []string{`{"create_request":{"key":"YQ=="}}`, `{"create_request":{"key":"AA==","range_end":"AA==","start_revision":"9"}}`}},
	{path: "/v3/lease/keepalive", token: "Bearer, TOKEN", messages: []string{`{"ID":7}`, `{"ID":`, `8}`}},
	{path: "/v3/kv/range", token: "Bearer, TOKEN", messages: []string{`{"key":"YQ=="}`}},
	{path: "/v3/nothing", messages: []string{`{}`}},
	{path: "/v3beta/watch", token: "chat", messages: []string{`{"create_request":{"key":"YQ=="}}`}},
	{path: "/v3/auth/disable", messages: []string{`[`}},
	{path: "/version"},
}

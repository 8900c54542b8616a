package upstream

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"detcd.io/conformance/internal/process"
)

type member struct {
	*exec.Cmd
	ctx            context.Context
	client, gofail string
	log            bytes.Buffer
}

func startMember(t *testing.T, dir, failpoints string) *member {
	return spawn(t, dir, failpoints, "--listen-peer-urls=http://"+freeAddress(t)).ready(t)
}

func spawn(t *testing.T, dir, failpoints string, flags ...string) *member {
	program := os.Getenv("DETCD_WITH_FAILPOINTS")
	if program == "" {
		t.Skip("needs the build with failpoints: make failpoints-test")
	}
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	m := &member{ctx: ctx, client: freeAddress(t), gofail: freeAddress(t)}
	m.Cmd = exec.CommandContext(ctx, program, "--data-dir", dir,
		"--listen-client-urls=http://"+m.client, "--advertise-client-urls=http://"+m.client,
		"--compaction-batch-limit=2", "--snapshot-count=5", "--snapshot-catchup-entries=5")
	m.Args = append(m.Args, flags...)
	m.Env, m.Stderr = []string{"GOFAIL_HTTP=" + m.gofail, "GOFAIL_FAILPOINTS=" + failpoints}, &m.log
	if err := m.Start(); err != nil {
		t.Error(err)
		cancel()
	}
	t.Cleanup(func() { cancel(); _ = m.Wait() })
	return m
}

func (m *member) ready(t *testing.T) *member {
	for !strings.HasPrefix(call("GET", m.client+"/readyz", ""), "200") {
		if time.Sleep(20 * time.Millisecond); m.ctx.Err() != nil {
			t.Fatal("the member did not start: ", m.Wait(), &m.log)
		}
	}
	return m
}

func freeAddress(t *testing.T) string {
	addresses, err := process.Ports(1)
	if err != nil {
		t.Fatal(err)
	}
	return addresses[0]
}

// call returns the status code and body, or the error.
func call(method, url, body string) string {
	request, _ := http.NewRequest(method, "http://"+url, strings.NewReader(body))
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return err.Error()
	}
	defer response.Body.Close()
	text, _ := io.ReadAll(response.Body)
	return fmt.Sprint(response.StatusCode, " ", string(text))
}

func TestGofailProtocol(t *testing.T) {
	m := startMember(t, t.TempDir(), `afterCommit=sleep(1);defragdbFail=0.0%panic->1*off->1*return("a->b")`)
	point, defragment := m.gofail+"/defragOpenFileError", m.client+"/v3/maintenance/defragment"
	for _, step := range [][4]string{
		{"GET", m.gofail, "", "200 afterCommit=sleep(1)\nafterStartDBTxn=\n"},
		{"POST", defragment, "{}", "200 "},
		{"POST", defragment, "{}", "a->b"},
		{"POST", defragment, "{}", "200 "},
		{"GET", m.gofail + "/defragdbFail/count", "", "200 2"},
		{"PUT", m.gofail + "/failpoints", "defragOpenFileError=panic;unknown=off", "400 "},
		{"PUT", point, `sleep("soon")`, "400 "},
		{"PUT", point, "off->", "400 "},
		{"PUT", point, strings.Repeat("off->", 14_000) + "off", "400 "},
		{"POST", point, "off", "405 "},
		{"GET", point, "", "404 "},
		{"PUT", point, `100.0%return("full")`, "204 "},
		{"POST", defragment, "{}", "full"},
		{"DELETE", point, "", "204 "},
		{"DELETE", point, "", "400 "},
		{"POST", defragment, "{}", "200 "},
	} {
		if got := call(step[0], step[1], step[2]); !strings.Contains(got, step[3]) {
			t.Fatalf("%.60q: got %q", step, got)
		}
	}
}

// The robustness suite never crashes a member at these failpoints.
func TestCrashKeepsAcknowledgedWrites(t *testing.T) {
	for name := range strings.FieldsSeq(`walBeforeSync walAfterSync raftBeforeWALSaveSnaphot raftBeforeAdvance
		compactBeforeCommitScheduledCompact compactAfterCommitScheduledCompact compactAfterAcquiredBatchTxLock
		compactBeforeCommitBatch compactAfterCommitBatch compactAfterSetFinishedCompact`) {
		t.Run(name, func(t *testing.T) {
			dir, puts := t.TempDir(), 0
			m := startMember(t, dir, "")
			call("PUT", m.gofail+"/"+name, "4*off->panic")
			for strings.HasPrefix(call("POST", m.client+"/v3/kv/put", `{"key":"YQ=="}`), "200") {
				if puts++; puts%7 == 0 {
					call("POST", m.client+"/v3/kv/compaction", fmt.Sprintf(`{"revision":%d,"physical":true}`, puts))
				}
			}
			if err := m.Wait(); !strings.Contains(m.log.String(), "failpoint panic: "+name) {
				t.Fatal("the failpoint did not fire: ", err)
			}
			got := call("POST", startMember(t, dir, "").client+"/v3/kv/range", `{"key":"YQ=="}`)
			has := func(version int) bool { return strings.Contains(got, fmt.Sprintf(`"version":"%d"`, version)) }
			if !has(puts) && !has(puts+1) {
				t.Errorf("after %d acknowledged puts: %s", puts, got)
			}
		})
	}
}

// The suite reaches these failpoints only if its blackhole makes a member fall behind. This test stops the member.
func TestFollowerRecoversFromCrashDuringSnapshot(t *testing.T) {
	for name := range strings.FieldsSeq(`raftBeforeSaveSnap snapDBRenameBeforeDirSync snapDBDirSyncError raftAfterSaveSnap
		raftBeforeApplySnap applyBeforeOpenSnapshot applyAfterOpenSnapshot raftAfterApplySnap raftAfterWALRelease`) {
		t.Run(name, func(t *testing.T) {
			dir, peers := t.TempDir(), []any{freeAddress(t), freeAddress(t), freeAddress(t)}
			start := func(i int, failpoints string) *member {
				url := fmt.Sprint("http://", peers[i])
				return spawn(t, fmt.Sprint(dir, "/", i), failpoints, fmt.Sprint("--name=m", i), "--listen-peer-urls="+url,
					"--initial-advertise-peer-urls="+url,
					fmt.Sprintf("--initial-cluster=m0=http://%s,m1=http://%s,m2=http://%s", peers...))
			}
			start(0, "")
			healthy, follower := start(1, "").ready(t), start(2, "").ready(t)
			_, _ = follower.Process.Kill(), follower.Wait()
			for range 200 {
				call("POST", healthy.client+"/v3/kv/put", `{"key":"YQ=="}`)
			}
			terms := "=panic"
			if name == "snapDBDirSyncError" {
				terms = `=1*return("injected")->panic`
			}
			follower = start(2, name+terms)
			if err := follower.Wait(); !strings.Contains(follower.log.String(), "failpoint panic: "+name) {
				t.Fatal("the failpoint did not fire: ", err)
			}
			hash := func(m *member) string {
				_, rest, _ := strings.Cut(call("POST", m.ready(t).client+"/v3/maintenance/hashkv", "{}"), `"hash":`)
				return rest
			}
			if got, want := hash(start(2, "")), hash(healthy); got != want || want == "" {
				t.Errorf("the follower's hash is %s, want %s", got, want)
			}
		})
	}
}

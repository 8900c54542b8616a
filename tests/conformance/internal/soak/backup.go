package soak

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"detcd.io/conformance/internal/backup"
	"detcd.io/conformance/internal/machine"
	"detcd.io/conformance/internal/process"
)

const archiveURL = "s3://archive/soak"

// bucketAddress is where members reach the bucket, with its faults. The tools bypass it.
var bucketAddress = machine.Address(0).String() + ":9000"

func (r *run) startBucket() error {
	dir := filepath.Join(r.dir, "bucket")
	if err := os.Mkdir(dir, 0o700); err != nil {
		return err
	}
	stop, err := backup.StartS3(r.ctx, dir)
	if err != nil {
		return err
	}
	r.cleanups = append(r.cleanups, stop)
	target, parseErr := url.Parse(os.Getenv("AWS_ENDPOINT_URL"))
	listener, err := net.Listen("tcp", bucketAddress)
	if err := errors.Join(parseErr, err); err != nil {
		return err
	}
	proxy := httputil.NewSingleHostReverseProxy(target)
	proxy.ErrorLog = log.New(io.Discard, "", 0)
	gateway := &http.Server{Handler: http.HandlerFunc(func(response http.ResponseWriter, request *http.Request) {
		switch fault := r.bucketFault.Load(); {
		case fault == nil:
		case *fault == "hangs":
			for r.bucketFault.Load() == fault && sleep(request.Context(), 100*ms) {
			}
		case *fault == "refuses":
			http.Error(response, "<Error><Code>SlowDown</Code></Error>", http.StatusServiceUnavailable)
			return
		case request.Method == http.MethodPut:
			proxy.ServeHTTP(httptest.NewRecorder(), request)
			panic(http.ErrAbortHandler)
		}
		proxy.ServeHTTP(response, request)
	})}
	go gateway.Serve(listener)
	r.cleanups = append(r.cleanups, func() { gateway.Close() })
	return nil
}

func (i injection) breakBucket() error {
	fault := draw(i, "hangs", "refuses", "loses its responses to uploads")
	i.note("%s", fault)
	i.bucketFault.Store(&fault)
	defer i.bucketFault.Store(nil)
	return i.wait()
}

// checkBackup restores the latest revision, and a random one since first.
func (r *run) checkBackup(first int64) {
	authority, certificate, key := r.authority.Files()
	seen := r.history.Seen()
	r.eventually("backup", func(ctx context.Context) error {
		if r.isMixed() {
			// etcd uploads nothing.
			_ = r.transferLeadership(ctx, r.members[0])
		}
		_, err := r.tool(ctx, "detcdctl", "backup", "flush", "--endpoints", strings.Join(clientURLs(r.members), ","),
			"--cacert", authority, "--cert", certificate, "--key", key, "--user", "root:"+password)
		return err
	})
	_, verifyErr := r.tool(r.ctx, "detcdutl", "backup", "verify", archiveURL)
	list, err := r.tool(r.ctx, "detcdutl", "backup", "list", archiveURL)
	r.check(errors.Join(verifyErr, err))
	var latest int64
	var earlier []int64
	for line := range strings.Lines(list) {
		var from, to int64
		if _, err := fmt.Sscanf(strings.TrimSpace(line), "restorable revisions %d to %d", &from, &to); err == nil && to >= first {
			latest, earlier = max(latest, to), append(earlier, to-rand.Int64N(to-max(from, first)+1))
		}
	}
	if latest < seen {
		r.fail("backup: revision %d is missing after a flush:\n%s", seen, list)
		return
	}
	r.check(errors.Join(r.checkRestore(latest), r.checkRestore(pick(earlier...))))
	r.eventually("recording of the history", func(ctx context.Context) error { return r.probe(ctx, r.members[0]) })
}

func (r *run) checkRestore(revision int64) error {
	restored := process.New("restored", r.Detcd, filepath.Join(r.dir, "restored"))
	restored.Authority = r.authority
	if err := os.RemoveAll(restored.DataDir()); err != nil {
		return err
	}
	if _, err := r.tool(r.ctx, "detcdutl", "backup", "restore", archiveURL, "--data-dir", restored.DataDir(),
		"--bump-revision=0", fmt.Sprint("--to-revision=", revision)); err != nil {
		return err
	}
	defer restored.Kill()
	if err := restored.Start(); err != nil {
		return err
	}
	c, err := r.dial("root", byPassword, []string{restored.URL()})
	if err != nil {
		return err
	}
	defer c.Close()
	r.eventually("read of the restored backup", func(ctx context.Context) error {
		// Leases may have expired since the start.
		response, err := c.Get(ctx, "/", clientv3.WithPrefix(), clientv3.WithRev(revision))
		if err == nil {
			r.history.Read("the restored backup", nil, response.Kvs, revision, 0)
			r.count("restores")
		}
		return err
	})
	return nil
}

func (r *run) tool(ctx context.Context, name string, args ...string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Minute)
	defer cancel()
	command := exec.CommandContext(ctx, filepath.Join(filepath.Dir(r.Detcd), name), args...)
	command.Env = process.CleanEnv()
	out, err := command.CombinedOutput()
	if err != nil {
		err = fmt.Errorf("%s: %w\n%s", command, err, out)
	}
	return string(out), err
}

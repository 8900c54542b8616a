// This file is added to Kubernetes' package testserver. It runs a server as a process, where that package would embed
// etcd. See kubernetes.go.

package testserver

import (
	"bytes"
	"fmt"
	"net"
	"os"
	"os/exec"
	"syscall"
	"time"

	"go.etcd.io/etcd/server/v3/embed"
)

// externalEtcd has the part of embed.Etcd that RunEtcd uses.
type externalEtcd struct{ Server *externalServer }

type externalServer struct {
	command   *exec.Cmd
	clientURL string
	exited    chan struct{}
}

// startExternal returns once the server accepts connections. As with embed.StartEtcd, a taken port is EADDRINUSE.
func startExternal(t T, cfg *embed.Config) (*externalEtcd, error) {
	var log bytes.Buffer
	server := &externalServer{
		command:   exec.Command(os.Getenv("DETCD_SERVER_UNDER_TEST"), externalFlags(cfg)...),
		clientURL: cfg.AdvertiseClientUrls[0].String(),
		exited:    make(chan struct{}),
	}
	server.command.Stderr = &log
	if err := server.command.Start(); err != nil {
		return nil, err
	}
	go func() {
		_ = server.command.Wait()
		close(server.exited)
	}()
	t.Cleanup(func() {
		if server.Stop(); t.Failed() {
			t.Logf("server log:\n%s", log.String())
		}
	})
	for {
		select {
		case <-server.exited:
			if bytes.Contains(bytes.ToLower(log.Bytes()), []byte("already in use")) {
				return nil, syscall.EADDRINUSE
			}
			return nil, fmt.Errorf("the server did not start: %s", server.command.ProcessState)
		case <-time.After(5 * time.Millisecond):
		}
		if connection, err := net.Dial("tcp", cfg.ListenClientUrls[0].Host); err == nil {
			return &externalEtcd{server}, connection.Close()
		}
	}
}

// externalFlags covers the settings that the tests change.
func externalFlags(cfg *embed.Config) []string {
	return []string{
		"--name=" + cfg.Name,
		"--data-dir=" + cfg.Dir,
		"--initial-cluster=" + cfg.InitialCluster,
		"--listen-peer-urls=" + cfg.ListenPeerUrls[0].String(),
		"--initial-advertise-peer-urls=" + cfg.AdvertisePeerUrls[0].String(),
		"--listen-client-urls=" + cfg.ListenClientUrls[0].String(),
		"--advertise-client-urls=" + cfg.AdvertiseClientUrls[0].String(),
		"--cert-file=" + cfg.ClientTLSInfo.CertFile,
		"--key-file=" + cfg.ClientTLSInfo.KeyFile,
		"--trusted-ca-file=" + cfg.ClientTLSInfo.TrustedCAFile,
		fmt.Sprint("--unsafe-no-fsync=", cfg.UnsafeNoFsync),
		fmt.Sprint("--quota-backend-bytes=", cfg.QuotaBackendBytes),
		fmt.Sprint("--watch-progress-notify-interval=", cfg.WatchProgressNotifyInterval),
	}
}

func (e *externalEtcd) Close() { e.Server.Stop() }

// Err reports nothing. A server that exits fails the test's requests.
func (e *externalEtcd) Err() <-chan error {
	errs := make(chan error)
	close(errs)
	return errs
}

// ReadyNotify is closed at once. Requests wait in the listener's backlog until the server is ready.
func (s *externalServer) ReadyNotify() <-chan struct{} {
	ready := make(chan struct{})
	close(ready)
	return ready
}

func (s *externalServer) Stop() {
	_ = s.command.Process.Kill()
	<-s.exited
}

func (s *externalServer) Cluster() *externalServer { return s }

func (s *externalServer) ClientURLs() []string { return []string{s.clientURL} }

package backup

import (
	"context"
	"fmt"
	"maps"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"detcd.io/conformance/internal/ensemble"
	"detcd.io/conformance/internal/process"
)

const identities = `{"identities": [{"name": "drill", "actions": ["Admin", "Read", "Write", "List"],
	"credentials": [{"accessKey": "drill", "secretKey": "drill-secret"}]}]}`

// StartS3 runs SeaweedFS on loopback with the bucket "archive", and points this process's environment at it.
func StartS3(ctx context.Context, dir string) (stop func(), err error) {
	addresses, err := process.Ports(8)
	if err != nil {
		return nil, err
	}
	config := filepath.Join(dir, "s3.json")
	if err := os.WriteFile(config, []byte(identities), 0o600); err != nil {
		return nil, err
	}
	args := []string{
		"-logdir=" + dir, "server", "-s3", "-dir=" + dir, "-ip=127.0.0.1", "-s3.config=" + config, "-s3.port.iceberg=0",
		"-master.telemetry=false", "-master.peers=none", "-master.volumeSizeLimitMB=256", "-volume.max=32",
	}
	for i, service := range []string{"s3", "filer", "master", "volume"} {
		port := func(offset int) string { return strings.TrimPrefix(addresses[2*i+offset], "127.0.0.1:") }
		args = append(args, "-"+service+".port="+port(0), "-"+service+".port.grpc="+port(1))
	}
	endpoint, filer := "http://"+addresses[0], "http://"+addresses[2]
	useOnly("AWS_ENDPOINT_URL="+endpoint, "AWS_ACCESS_KEY_ID=drill", "AWS_SECRET_ACCESS_KEY=drill-secret")
	server := exec.Command("weed", args...)
	server.Dir = dir
	if err := server.Start(); err != nil {
		return nil, fmt.Errorf("start SeaweedFS: %w", err)
	}
	stop = func() { _, _ = server.Process.Kill(), server.Wait() }
	if err = awaitStatus(ctx, http.MethodPost, filer+"/buckets/archive/", nil, http.StatusCreated); err == nil {
		err = awaitStatus(ctx, http.MethodGet, endpoint+"/status", nil, http.StatusOK)
	}
	if err != nil {
		stop()
	}
	return stop, err
}

// useOnly sets the endpoint and static credentials. Without them, the client would contact the cloud or its
// metadata service.
func useOnly(settings ...string) {
	for _, variable := range os.Environ() {
		name, _, _ := strings.Cut(variable, "=")
		if strings.HasPrefix(name, "AWS_") || strings.HasPrefix(name, "AZUR") || strings.HasSuffix(strings.ToUpper(name), "_PROXY") {
			os.Unsetenv(name)
		}
	}
	for _, setting := range settings {
		name, value, _ := strings.Cut(setting, "=")
		os.Setenv(name, value)
	}
}

func awaitStatus(ctx context.Context, method, url string, header http.Header, status int) error {
	return ensemble.Until(ctx, method+" "+url, func(ctx context.Context) error {
		request, err := http.NewRequestWithContext(ctx, method, url, nil)
		if err != nil {
			return err
		}
		maps.Copy(request.Header, header)
		response, err := http.DefaultClient.Do(request)
		if err != nil {
			return err
		}
		defer response.Body.Close()
		if response.StatusCode != status {
			return fmt.Errorf("status %s", response.Status)
		}
		return nil
	})
}

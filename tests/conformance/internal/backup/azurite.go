package backup

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"fmt"
	"net/http"
	"os/exec"
	"strings"
	"time"

	"detcd.io/conformance/internal/process"
)

// startAzurite runs Azurite on loopback with the container "archive", and points this process's environment at it.
func startAzurite(ctx context.Context, dir string) (stop func(), err error) {
	addresses, err := process.Ports(1)
	if err != nil {
		return nil, err
	}
	const secret, version = "drill-secret", "2023-11-03"
	endpoint, key := "http://"+addresses[0], base64.StdEncoding.EncodeToString([]byte(secret))
	useOnly("AZURE_STORAGE_USE_EMULATOR=true", "AZURITE_BLOB_STORAGE_URL="+endpoint, "AZURITE_ACCOUNTS=drill:"+key,
		"AZURE_STORAGE_ACCOUNT_NAME=drill", "AZURE_STORAGE_ACCOUNT_KEY="+key)
	server := exec.Command("azurite-blob", "--blobHost=127.0.0.1", "--blobPort="+strings.TrimPrefix(addresses[0], "127.0.0.1:"),
		"--location="+dir, "--silent", "--skipApiVersionCheck", "--disableTelemetry")
	if err := server.Start(); err != nil {
		return nil, fmt.Errorf("start Azurite: %w", err)
	}
	stop = func() { _, _ = server.Process.Kill(), server.Wait() }
	date := time.Now().UTC().Format(http.TimeFormat)
	signature := hmac.New(sha256.New, []byte(secret))
	fmt.Fprintf(signature, "PUT%sx-ms-date:%s\nx-ms-version:%s\n/drill/drill/archive\nrestype:container", strings.Repeat("\n", 12), date, version)
	header := http.Header{
		"X-Ms-Date": {date}, "X-Ms-Version": {version},
		"Authorization": {"SharedKey drill:" + base64.StdEncoding.EncodeToString(signature.Sum(nil))},
	}
	if err = awaitStatus(ctx, http.MethodPut, endpoint+"/drill/archive?restype=container", header, http.StatusCreated); err != nil {
		stop()
	}
	return stop, err
}

package starts

// flags are attempts with one flag each.
func flags(values ...string) []attempt {
	var all []attempt
	for _, value := range values {
		all = append(all, attempt{name: value, flags: []string{value}})
	}
	return all
}

// withRotation enables log rotation with the given configuration.
func withRotation(config string) attempt {
	return attempt{name: "log rotation with " + config, flags: []string{"--log-outputs=log.txt", "--enable-log-rotation", "--log-rotation-config-json=" + config}}
}

var rotations = []attempt{
	withRotation(`{"maxsize": 1, "maxage": 2, "maxbackups": 3, "localtime": true, "compress": true}`), withRotation("{"), withRotation(`{"maxsize": "1"}`),
	withRotation(`{"MaxSize": 5, "unknown": 1}`), withRotation("null"),
}

// spellings are flag values as users write them, valid or not.
var spellings = flags(
	"--log-level=debug", "--log-level=info", "--log-level=warn", "--log-level=warning", "--log-level=error", "--log-level=dpanic",
	"--log-level=panic", "--log-level=fatal", "--log-level=WARN", "--log-level=WARNING", "--log-level=Warning", "--log-level=iNfO",
	"--log-level=trace", "--log-level=err", "--log-level=critical", "--log-level=0", "--log-level= info", "--log-level='info'",
	"--log-format=console", "--log-format=JSON", "--log-format=text",
	"--auto-compaction-retention=0", "--auto-compaction-retention=1", "--auto-compaction-retention=1h", "--auto-compaction-retention=x",
	"--auto-compaction-mode=revision", "--auto-compaction-mode=Periodic",
	"--quota-backend-bytes=1e9", "--quota-backend-bytes=8GB", "--quota-backend-bytes=0x10000000", "--quota-backend-bytes=8_589_934_592",
	"--metrics=extensive", "--metrics=Extensive", "--metrics=none",
	"--tls-min-version=TLS1.3", "--tls-min-version=1.2",
	"--unsafe-no-fsync", "--enable-pprof", "--memory-mlock=false", "--bootstrap-defrag-threshold-megabytes=100", "--backend-bbolt-freelist-type=array",
	"--backend-bbolt-freelist-type=tree", "--warning-apply-duration=1s", "--warning-unary-request-duration=1s", "--socket-reuse-port", "--socket-reuse-address",
	"--grpc-keepalive-interval=10s", "--grpc-keepalive-timeout=5s", "--grpc-keepalive-interval=0", "--log-outputs=stderr,stdout", "--log-outputs=stderr,log.txt",
	"--log-outputs=stderr,stderr", "--log-outputs=log.txt", "--log-outputs=nowhere/log.txt", "--log-outputs=default,log.txt", "--enable-log-rotation",
	"--initial-cluster-state=New", "--strict-reconfig-check=TRUE", "--strict-reconfig-check=yes",
)

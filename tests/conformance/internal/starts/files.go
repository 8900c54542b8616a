package starts

import (
	"bytes"
	"context"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"unicode/utf16"

	"detcd.io/conformance/internal/process"
)

// settings are the values that a configuration file needs for the member to be reachable.
type settings struct{ data, client, peer string }

// sample is like etcd's sample configuration file: every section, comments, and many unused keys.
func sample(s settings) string {
	return fmt.Sprintf(`# A member of one.

# Human-readable name.
name: 'conformance'

# Directories.
data-dir: '%s'
wal-dir:

snapshot-count: 10000
heartbeat-interval: 100
election-timeout: 1000

# Space for the store, in bytes; 0 for the default.
quota-backend-bytes: 4294967296

# Addresses.
listen-peer-urls: http://%s
listen-client-urls: http://%s
initial-advertise-peer-urls: %s
advertise-client-urls: %s

max-snapshots: 5
max-wals: 5
cors:

discovery-srv:
initial-cluster: %s=%s
initial-cluster-token: 'etcd-cluster'
initial-cluster-state: 'new'
strict-reconfig-check: false
enable-pprof: false

client-transport-security:
  cert-file:
  key-file:
  client-cert-auth: false
  trusted-ca-file:
  auto-tls: false

peer-transport-security:
  cert-file:
  key-file:
  client-cert-auth: false
  trusted-ca-file:
  auto-tls: false
  allowed-cn:
  allowed-hostname:

self-signed-cert-validity: 1
log-level: info
logger: zap
log-outputs: [stderr]
force-new-cluster: false
auto-compaction-mode: periodic
auto-compaction-retention: "1"
cipher-suites: [
  TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
  TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256
]
tls-min-version: 'TLS1.2'
tls-max-version: 'TLS1.3'
`, s.data, s.peer, s.client, process.PeerURL, process.ClientURL, process.MemberName, process.PeerURL)
}

// minimal is the smallest working configuration file.
func minimal(s settings) string {
	return fmt.Sprintf("name: conformance\ndata-dir: %s\nlisten-peer-urls: http://%s\nlisten-client-urls: http://%s\n"+
		"initial-advertise-peer-urls: %s\nadvertise-client-urls: %s\ninitial-cluster: %s=%s\n",
		s.data, s.peer, s.client, process.PeerURL, process.ClientURL, process.MemberName, process.PeerURL)
}

// reformatted is the sample as some editor or platform would save it.
func reformatted(variant string, change func(text string) []byte) attempt {
	return attempt{name: "a configuration file " + variant, describe: effectiveConfig, file: func(s settings) []byte { return change(sample(s)) }}
}

// withLines is the minimal file plus extra lines, which may repeat keys.
func withLines(lines string) attempt {
	return attempt{name: fmt.Sprintf("a configuration file with %q", lines), describe: effectiveConfig, file: func(s settings) []byte {
		return []byte(minimal(s) + lines)
	}}
}

// withEmptyValue is withLines for a line that sets a key to an empty string.
func withEmptyValue(line string) attempt {
	a := withLines(line)
	a.isEmpty = true
	return a
}

// lenient marks input that is unambiguous, but that etcd rejects anyway.
func lenient(a attempt) attempt {
	a.isLenient = true
	return a
}

var lineBegin = regexp.MustCompile(`(?m)^[a-z-]+:`)

var files = []attempt{
	reformatted("unchanged", func(text string) []byte { return []byte(text) }),
	reformatted("with a byte order mark", func(text string) []byte { return []byte("\ufeff" + text) }),
	reformatted("in UTF-16LE", func(text string) []byte { return encodeUTF16(binary.LittleEndian, text) }),
	reformatted("in UTF-16BE", func(text string) []byte { return encodeUTF16(binary.BigEndian, text) }),
	reformatted("in UTF-16 without a byte order mark", func(text string) []byte { return encodeUTF16(binary.LittleEndian, text)[2:] }),
	reformatted("in Latin-1", func(text string) []byte { return []byte(strings.Replace(text, "Human-readable", "Lesbar f\xfcr", 1)) }),
	reformatted("with CRLF line endings", func(text string) []byte { return []byte(strings.ReplaceAll(text, "\n", "\r\n")) }),
	reformatted("with CR line endings", func(text string) []byte { return []byte(strings.ReplaceAll(text, "\n", "\r")) }),
	reformatted("with a byte order mark and CRLF line endings", func(text string) []byte {
		return []byte("\ufeff" + strings.ReplaceAll(text, "\n", "\r\n"))
	}),
	reformatted("with uppercase keys", func(text string) []byte {
		return lineBegin.ReplaceAllFunc([]byte(text), bytes.ToUpper)
	}),
	reformatted("with capitalized keys", func(text string) []byte {
		return lineBegin.ReplaceAllFunc([]byte(text), bytes.Title) //nolint:staticcheck // ASCII
	}),
	reformatted("with a blank line after every line", func(text string) []byte { return []byte(strings.ReplaceAll(text, "\n", "\n\n")) }),
	reformatted("with trailing spaces", func(text string) []byte { return []byte(strings.ReplaceAll(text, "\n", "  \n")) }),
	lenient(reformatted("with trailing tabs", func(text string) []byte { return []byte(strings.ReplaceAll(text, "\n", "\t\n")) })),
	reformatted("without a final newline", func(text string) []byte { return []byte(strings.TrimRight(text, "\n")) }),
	reformatted("with a leading document marker", func(text string) []byte { return []byte("---\n" + text) }),
	reformatted("with a trailing document marker", func(text string) []byte { return []byte(text + "---\n") }),
	reformatted("with a document end marker", func(text string) []byte { return []byte(text + "...\n") }),
	reformatted("with a second document", func(text string) []byte { return []byte(text + "---\nname: other\nquota-backend-bytes: 5\n") }),
	reformatted("with a malformed second document", func(text string) []byte { return []byte(text + "---\n{{ nothing\n") }),
	reformatted("with a directive", func(text string) []byte { return []byte("%YAML 1.1\n---\n" + text) }),
	withLines("quota-backend-bytes: 8.589934592e+09\n"),
	withLines("quota-backend-bytes: 8589934592.0\n"),
	withLines("quota-backend-bytes: 8589934592.5\n"),
	withLines("quota-backend-bytes: \"8589934592\"\n"),
	withLines("quota-backend-bytes: 8_589_934_592\n"),
	withLines("quota-backend-bytes: 0x200000000\n"),
	withLines("quota-backend-bytes: 1e+07\n"),
	withLines("quota-backend-bytes: 1e7\n"),
	withLines("quota-backend-bytes: 1e30\n"),
	withLines("quota-backend-bytes: -1\n"),
	withLines("quota-backend-bytes: 8GB\n"),
	withLines("quota-backend-bytes: true\n"),
	withLines("quota-backend-bytes:\n"),
	withLines("quota-backend-bytes: ~\n"),
	withLines("quota-backend-bytes: null\n"),
	withLines("quota-backend-bytes: 5000000\nquota-backend-bytes: 6000000\n"),
	withLines("Quota-Backend-Bytes: 5000000\n"),
	withLines("snapshot-count: 1e+04\n"),
	withLines("snapshot-count: 1e-04\n"),
	withLines("max-request-bytes: 1.048576e+07\n"),
	withLines("watch-progress-notify-interval: 6e+11\n"),
	withLines("watch-progress-notify-interval: 10m\n"),
	withLines("strict-reconfig-check: \"true\"\n"),
	withLines("strict-reconfig-check: yes\n"),
	withLines("strict-reconfig-check: on\n"),
	withLines("strict-reconfig-check: True\n"),
	withLines("strict-reconfig-check: 1\n"),
	lenient(withLines("initial-cluster-token: 123\n")),
	lenient(withLines("auto-compaction-retention: 1\n")),
	withLines("auto-compaction-retention: 1.5\n"),
	withLines("auto-compaction-retention: 1h\n"),
	withLines("log-outputs: stderr\n"),
	withLines("log-outputs: []\n"),
	withLines("log-level: warning\n"),
	withLines("client-transport-security: {}\n"),
	withLines("client-transport-security:\n"),
	withLines("peer-transport-security: {}\n"),
	withLines("unknown-key: 5\n"),
	withLines("data_dir: x\n"),
	withLines("- a list\n"),
	withLines("\tname: x\n"),
	withLines("{{ .Values.more }}\n"),
	{name: "a configuration file that is a number", file: func(settings) []byte { return []byte("7\n") }},
	withEmptyValue("log-outputs: ['']\n"),
	withEmptyValue("client-transport-security: ''\n"),
	withEmptyValue("peer-transport-security:\n"),
}

func encodeUTF16(order binary.AppendByteOrder, text string) []byte {
	out := order.AppendUint16(nil, 0xfeff)
	for _, unit := range utf16.Encode([]rune(text)) {
		out = order.AppendUint16(out, unit)
	}
	return out
}

// emptyKeys uses each flag name as a configuration key, with an empty string and with no value.
func emptyKeys(names []string) []attempt {
	var all []attempt
	for _, name := range names {
		if !slices.Contains(defaultPortFlags, name) {
			all = append(all, withEmptyValue(name+": \"\"\n"))
		}
	}
	keys := ""
	for _, name := range names {
		keys += name + ":\n"
	}
	return append(all, attempt{name: "a configuration file with all keys and no values", describe: effectiveConfig, file: func(s settings) []byte {
		return []byte(keys + minimal(s))
	}})
}

var quota = regexp.MustCompile(`(?m)^etcd_server_quota_backend_bytes (.*)$`)

// effectiveConfig reports the observable parts of a member's configuration: its quota and member list.
func effectiveConfig(ctx context.Context, m *process.Member) (string, error) {
	_, metrics, err := m.Get("/metrics")
	if err != nil {
		return "", err
	}
	found := quota.FindStringSubmatch(metrics)
	if found == nil {
		return "", fmt.Errorf("%s exports no quota metric", m.Name)
	}
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+m.PeerAddr()+"/members", nil)
	if err != nil {
		return "", err
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if err != nil {
		return "", err
	}
	var members []map[string]any
	if err := json.Unmarshal(text, &members); err != nil {
		return "", fmt.Errorf("%s: /members: %w", m.Name, err)
	}
	bytes, err := strconv.ParseFloat(found[1], 64)
	return fmt.Sprintf(", quota %.0f, members %v", bytes, members), err
}

// Sample is a configuration file with the keys of etcd's sample, for a member on the default ports.
func Sample() string {
	return sample(settings{data: "default.etcd", peer: "localhost:2380", client: "localhost:2379"})
}

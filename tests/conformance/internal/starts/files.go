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

// settings are what a file must say for a member that can be reached.
type settings struct{ data, client, peer string }

// sample is a configuration file like the one that etcd's users begin with: every section, comments, and much that is not used.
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

// short is as little as a member needs.
func short(s settings) string {
	return fmt.Sprintf("name: conformance\ndata-dir: %s\nlisten-peer-urls: http://%s\nlisten-client-urls: http://%s\n"+
		"initial-advertise-peer-urls: %s\nadvertise-client-urls: %s\ninitial-cluster: %s=%s\n",
		s.data, s.peer, s.client, process.PeerURL, process.ClientURL, process.MemberName, process.PeerURL)
}

// saved is the sample as an editor on some machine saves it.
func saved(how string, change func(text string) []byte) attempt {
	return attempt{name: "a configuration file " + how, tell: made, file: func(s settings) []byte { return change(sample(s)) }}
}

// with is the short file and some lines more, which may say things again.
func with(lines string) attempt {
	return attempt{name: fmt.Sprintf("a configuration file with %q", lines), tell: made, file: func(s settings) []byte {
		return []byte(short(s) + lines)
	}}
}

// nothing is such a line that sets something to an empty text.
func nothing(line string) attempt {
	one := with(line)
	one.isEmpty = true
	return one
}

// loose marks what has only one meaning, and is refused by etcd all the same.
func loose(one attempt) attempt {
	one.isLoose = true
	return one
}

var lineBegin = regexp.MustCompile(`(?m)^[a-z-]+:`)

var files = []attempt{
	saved("as it is", func(text string) []byte { return []byte(text) }),
	saved("with a byte order mark", func(text string) []byte { return []byte("\ufeff" + text) }),
	saved("in UTF-16, low byte first", func(text string) []byte { return wide(binary.LittleEndian, text) }),
	saved("in UTF-16, high byte first", func(text string) []byte { return wide(binary.BigEndian, text) }),
	saved("in UTF-16 without a mark", func(text string) []byte { return wide(binary.LittleEndian, text)[2:] }),
	saved("in Latin-1", func(text string) []byte { return []byte(strings.Replace(text, "Human-readable", "Lesbar f\xfcr", 1)) }),
	saved("with line ends of Windows", func(text string) []byte { return []byte(strings.ReplaceAll(text, "\n", "\r\n")) }),
	saved("with line ends of old Macs", func(text string) []byte { return []byte(strings.ReplaceAll(text, "\n", "\r")) }),
	saved("with a mark and line ends of Windows", func(text string) []byte {
		return []byte("\ufeff" + strings.ReplaceAll(text, "\n", "\r\n"))
	}),
	saved("with keys in capitals", func(text string) []byte {
		return lineBegin.ReplaceAllFunc([]byte(text), bytes.ToUpper)
	}),
	saved("with keys that begin with a capital", func(text string) []byte {
		return lineBegin.ReplaceAllFunc([]byte(text), bytes.Title) //nolint:staticcheck // ASCII
	}),
	saved("with empty lines between all", func(text string) []byte { return []byte(strings.ReplaceAll(text, "\n", "\n\n")) }),
	saved("with blanks behind all lines", func(text string) []byte { return []byte(strings.ReplaceAll(text, "\n", "  \n")) }),
	loose(saved("with tabs behind all lines", func(text string) []byte { return []byte(strings.ReplaceAll(text, "\n", "\t\n")) })),
	saved("without its last line end", func(text string) []byte { return []byte(strings.TrimRight(text, "\n")) }),
	saved("with a line for documents before it", func(text string) []byte { return []byte("---\n" + text) }),
	saved("with a line for documents behind it", func(text string) []byte { return []byte(text + "---\n") }),
	saved("with an end of the document", func(text string) []byte { return []byte(text + "...\n") }),
	saved("with a second document", func(text string) []byte { return []byte(text + "---\nname: other\nquota-backend-bytes: 5\n") }),
	saved("with a second document that is none", func(text string) []byte { return []byte(text + "---\n{{ nothing\n") }),
	saved("with a directive", func(text string) []byte { return []byte("%YAML 1.1\n---\n" + text) }),
	with("quota-backend-bytes: 8.589934592e+09\n"),
	with("quota-backend-bytes: 8589934592.0\n"),
	with("quota-backend-bytes: 8589934592.5\n"),
	with("quota-backend-bytes: \"8589934592\"\n"),
	with("quota-backend-bytes: 8_589_934_592\n"),
	with("quota-backend-bytes: 0x200000000\n"),
	with("quota-backend-bytes: 1e+07\n"),
	with("quota-backend-bytes: 1e7\n"),
	with("quota-backend-bytes: 1e30\n"),
	with("quota-backend-bytes: -1\n"),
	with("quota-backend-bytes: 8GB\n"),
	with("quota-backend-bytes: true\n"),
	with("quota-backend-bytes:\n"),
	with("quota-backend-bytes: ~\n"),
	with("quota-backend-bytes: null\n"),
	with("quota-backend-bytes: 5000000\nquota-backend-bytes: 6000000\n"),
	with("Quota-Backend-Bytes: 5000000\n"),
	with("snapshot-count: 1e+04\n"),
	with("snapshot-count: 1e-04\n"),
	with("max-request-bytes: 1.048576e+07\n"),
	with("watch-progress-notify-interval: 6e+11\n"),
	with("watch-progress-notify-interval: 10m\n"),
	with("strict-reconfig-check: \"true\"\n"),
	with("strict-reconfig-check: yes\n"),
	with("strict-reconfig-check: on\n"),
	with("strict-reconfig-check: True\n"),
	with("strict-reconfig-check: 1\n"),
	loose(with("initial-cluster-token: 123\n")),
	loose(with("auto-compaction-retention: 1\n")),
	with("auto-compaction-retention: 1.5\n"),
	with("auto-compaction-retention: 1h\n"),
	with("log-outputs: stderr\n"),
	with("log-outputs: []\n"),
	with("log-level: warning\n"),
	with("client-transport-security: {}\n"),
	with("client-transport-security:\n"),
	with("peer-transport-security: {}\n"),
	with("unknown-key: 5\n"),
	with("data_dir: x\n"),
	with("- a list\n"),
	with("\tname: x\n"),
	with("{{ .Values.more }}\n"),
	{name: "a configuration file that is a number", file: func(settings) []byte { return []byte("7\n") }},
	nothing("log-outputs: ['']\n"),
	nothing("client-transport-security: ''\n"),
	nothing("peer-transport-security:\n"),
}

func wide(order binary.AppendByteOrder, text string) []byte {
	out := order.AppendUint16(nil, 0xfeff)
	for _, unit := range utf16.Encode([]rune(text)) {
		out = order.AppendUint16(out, unit)
	}
	return out
}

// emptyKeys has each flag's name as a key with nothing behind it, and with an empty text.
func emptyKeys(names []string) []attempt {
	var all []attempt
	for _, name := range names {
		if !slices.Contains(byDefault, name) {
			all = append(all, nothing(name+": \"\"\n"))
		}
	}
	keys := ""
	for _, name := range names {
		keys += name + ":\n"
	}
	return append(all, attempt{name: "a configuration file with all keys and no values", tell: made, file: func(s settings) []byte {
		return []byte(keys + short(s))
	}})
}

var quota = regexp.MustCompile(`(?m)^etcd_server_quota_backend_bytes (.*)$`)

// made says what a member makes of its configuration, as far as it shows.
func made(ctx context.Context, m *process.Member) (string, error) {
	_, metrics, err := m.Get("/metrics")
	if err != nil {
		return "", err
	}
	found := quota.FindStringSubmatch(metrics)
	if found == nil {
		return "", fmt.Errorf("%s tells no quota", m.Name)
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

// Package process starts, monitors and stops one server, either etcd or detcd.
//
// Both get the same command line except for the listen ports and the data directory. Their advertised URLs are fixed
// and identical, so both compute the same member and cluster IDs, and their bootstrap entries can be compared byte for
// byte. No process outlives the run: children are killed when the parent dies, by KillAll, and with the process group
// they lead.
package process

import (
	"cmp"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"detcd.io/conformance/internal/certificates"
)

// The identity that both servers advertise. The URLs are never dialed: a single member has no peers.
const (
	MemberName   = "conformance"
	PeerURL      = "http://127.0.0.1:12380"
	ClientURL    = "http://127.0.0.1:12379"
	ClusterToken = "detcd-conformance"
)

// stopTimeout limits a graceful shutdown.
const stopTimeout = 20 * time.Second

// Member is one server and its data directory, across restarts.
type Member struct {
	Name string
	// Flags are appended to the default flags.
	Flags []string
	// Words, if set, builds the whole command line. It receives the default one and may extend it.
	Words func(m *Member, defaults []string) ([]string, error)
	// Wrapper, if set, is a command that executes the server in its own process.
	Wrapper []string
	// Env is added to a clean environment.
	Env []string
	// Place is set for a member of a multi-member cluster, and nil for a standalone member.
	Place *Place
	// Authority, if set, is the CA that signed the server's certificate. Clients and peers must present a certificate
	// that it signed.
	Authority *certificates.Authority

	binary string
	dir    string
	data   string // data directory, if outside dir
	starts int

	client  string
	peer    string
	command *exec.Cmd
	exited  chan struct{}
}

// Place configures a member of a multi-member cluster. Unlike a standalone member, it keeps its peer address across
// restarts.
type Place struct {
	Name    string
	Peer    string // host:port
	Initial string // value of --initial-cluster
	State   string // new or existing
	// Client, if set, is a fixed client host:port, so that clients can reconnect after a restart.
	Client string
	// IsLearner marks a member that stays a learner.
	IsLearner bool
}

// Ports returns free peer addresses for n members.
func Ports(n int) ([]string, error) {
	ports, err := freePorts(n)
	if err != nil {
		return nil, err
	}
	var addresses []string
	for _, port := range ports {
		addresses = append(addresses, fmt.Sprintf("127.0.0.1:%d", port))
	}
	return addresses, nil
}

// New returns a member that is not yet started. It writes all its files under dir.
func New(name, binary, dir string) *Member {
	return &Member{Name: name, binary: binary, dir: dir}
}

// Become switches a stopped member to another binary and data directory.
func (m *Member) Become(name, binary, dataDir string) {
	m.Name, m.binary, m.data = name, binary, dataDir
}

// Addr is the client host:port of the running member.
func (m *Member) Addr() string { return m.client }

// URL is Addr with its scheme.
func (m *Member) URL() string { return m.withScheme("http://" + m.client) }

func (m *Member) withScheme(url string) string {
	if m.Authority == nil {
		return url
	}
	return strings.Replace(url, "http:", "https:", 1)
}

// PeerAddr is the peer host:port of the running member.
func (m *Member) PeerAddr() string { return m.peer }

// PeerURL is PeerAddr with its scheme. For a member with a Place it is known before the start.
func (m *Member) PeerURL() string {
	if m.Place == nil {
		return "http://" + m.peer
	}
	return m.withScheme("http://" + m.Place.Peer)
}

// DataDir is the member's data directory.
func (m *Member) DataDir() string {
	if m.data != "" {
		return m.data
	}
	return filepath.Join(m.dir, "data")
}

// WALDir is the member's WAL directory.
func (m *Member) WALDir() string { return filepath.Join(m.DataDir(), "member", "wal") }

func (m *Member) logPath() string { return filepath.Join(m.dir, "log.txt") }

// Start runs the member and returns when it serves clients.
func (m *Member) Start() error {
	const attempts = 3 // another process may take a port before the member binds it
	var err error
	for range attempts {
		if err = m.launch(); err != nil {
			return err
		}
		if err = m.awaitReady(); err == nil {
			return nil
		}
		m.Kill()
		if !strings.Contains(m.Tail(), "address already in use") {
			break
		}
	}
	return fmt.Errorf("%s did not start: %w\n%s", m.Name, err, m.Tail())
}

func (m *Member) launch() error {
	if m.Running() {
		return fmt.Errorf("%s is already running", m.Name)
	}
	if err := os.MkdirAll(m.dir, 0o700); err != nil {
		return err
	}
	ports, err := freePorts(2)
	if err != nil {
		return err
	}
	log, err := os.OpenFile(m.logPath(), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer log.Close()
	m.starts++
	fmt.Fprintf(log, "--- start %d\n", m.starts)

	m.client = fmt.Sprintf("127.0.0.1:%d", ports[0])
	m.peer = fmt.Sprintf("127.0.0.1:%d", ports[1])
	name, peerURL, clientURL, initial, state := MemberName, PeerURL, ClientURL, MemberName+"="+PeerURL, "new"
	if m.Place != nil {
		m.client = cmp.Or(m.Place.Client, m.client)
		m.peer, clientURL = m.Place.Peer, "http://"+m.client
		name, peerURL, initial, state = m.Place.Name, m.PeerURL(), m.Place.Initial, m.Place.State
	}
	args := append([]string{
		"--name", name,
		"--data-dir", m.DataDir(),
		"--listen-client-urls", m.URL(),
		"--advertise-client-urls", m.withScheme(clientURL),
		"--listen-peer-urls", m.PeerURL(),
		"--initial-advertise-peer-urls", peerURL,
		"--initial-cluster", initial,
		"--initial-cluster-state", state,
		"--initial-cluster-token", ClusterToken,
	}, m.Flags...)
	if m.Authority != nil {
		args = append(args, m.Authority.Flags()...)
		if m.Place != nil {
			args = append(args, m.Authority.PeerFlags()...)
		}
	}
	if m.Words != nil {
		if args, err = m.Words(m, args); err != nil {
			return err
		}
	}
	args = slices.Concat(m.Wrapper, []string{m.binary}, args)
	command := exec.Command(args[0], args[1:]...)
	command.Env = append(CleanEnv(), m.Env...)
	command.Dir = m.dir // base for relative paths
	command.Stdout, command.Stderr = log, log
	command.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
	if err := onLauncher(command.Start); err != nil {
		return fmt.Errorf("%s: %w", m.Name, err)
	}
	m.command, m.exited = command, make(chan struct{})
	register(command.Process.Pid)
	go func(exited chan struct{}) {
		_ = command.Wait()
		unregister(command.Process.Pid)
		close(exited)
	}(m.exited)
	return nil
}

// Running reports whether the member has been started and has not exited.
func (m *Member) Running() bool {
	if m.command == nil {
		return false
	}
	select {
	case <-m.exited:
		return false
	default:
		return true
	}
}

// Kill sends SIGKILL to the member, simulating a crash.
func (m *Member) Kill() {
	if m.Running() {
		_ = syscall.Kill(-m.command.Process.Pid, syscall.SIGKILL)
		<-m.exited
	}
}

// Stop sends SIGTERM to the member and returns its exit status.
func (m *Member) Stop() (string, error) {
	if !m.Running() {
		return "", fmt.Errorf("%s exited before SIGTERM: %s\n%s", m.Name, m.exitStatus(), m.Tail())
	}
	if err := m.command.Process.Signal(syscall.SIGTERM); err != nil {
		return "", err
	}
	select {
	case <-m.exited:
		return m.exitStatus(), nil
	case <-time.After(stopTimeout):
		m.Kill()
		return "", fmt.Errorf("%s did not stop within %v of SIGTERM\n%s", m.Name, stopTimeout, m.Tail())
	}
}

// Ended waits for the member to exit on its own and returns its exit status.
func (m *Member) Ended() (string, error) {
	select {
	case <-m.exited:
		return m.exitStatus(), nil
	case <-time.After(stopTimeout):
		return "", fmt.Errorf("%s is still running", m.Name)
	}
}

// Log returns the whole server log.
func (m *Member) Log() string {
	text, err := os.ReadFile(m.logPath())
	if err != nil {
		return err.Error()
	}
	return string(text)
}

func (m *Member) exitStatus() string {
	if m.command == nil || m.command.ProcessState == nil {
		return "never started"
	}
	return m.command.ProcessState.String()
}

// Logged counts the occurrences of text in the server log.
func (m *Member) Logged(text string) int {
	data, err := os.ReadFile(m.logPath())
	if err != nil {
		return 0
	}
	return strings.Count(string(data), text)
}

// Tail returns the last lines of the server log.
func (m *Member) Tail() string {
	const lines = 12
	data, err := os.ReadFile(m.logPath())
	if err != nil {
		return err.Error()
	}
	all := strings.Split(strings.TrimRight(string(data), "\n"), "\n")
	return fmt.Sprintf("[end of the log of %s]\n%s", m.Name, strings.Join(all[max(0, len(all)-lines):], "\n"))
}

// CleanEnv returns the current environment without the variables that configure etcd or etcdctl.
func CleanEnv() []string {
	var kept []string
	for _, entry := range os.Environ() {
		if !strings.HasPrefix(entry, "ETCD") {
			kept = append(kept, entry)
		}
	}
	return kept
}

// The parent-death signal is sent when the *thread* that started the child exits, so all children are started from one
// thread that never exits.
var (
	launcherOnce sync.Once
	launcherJobs chan func()
)

func onLauncher(start func() error) error {
	launcherOnce.Do(func() {
		launcherJobs = make(chan func())
		go func() {
			runtime.LockOSThread()
			for job := range launcherJobs {
				job()
			}
		}()
	})
	result := make(chan error)
	launcherJobs <- func() { result <- start() }
	return <-result
}

var (
	childrenMu sync.Mutex
	children   = map[int]struct{}{}
)

func register(pid int) {
	childrenMu.Lock()
	defer childrenMu.Unlock()
	children[pid] = struct{}{}
}

func unregister(pid int) {
	childrenMu.Lock()
	defer childrenMu.Unlock()
	delete(children, pid)
}

// KillAll kills every running process group that this program started.
func KillAll() {
	childrenMu.Lock()
	defer childrenMu.Unlock()
	for pid := range children {
		_ = syscall.Kill(-pid, syscall.SIGKILL)
	}
}

// Package driver is a client process that makes one call for each line of its input. The twin harness decides what to
// call and when, so that every client library needs only such a thin driver. tests/clients has those of other languages.
//
// A command is "ID OPERATION KEY NUMBER". A reply is "ID ok NUMBER" or "ID error TEXT". Once the driver has connected,
// it replies to the ID 0. It exits when its input ends.
//
//	get KEY 0          a linearizable read; replies with the key's version
//	put KEY BYTES      writes a value of that size
//	list PREFIX 0      reads all keys with the prefix; replies with their number
//	watch KEY OWN      replies with 0 once the watch exists, and then with the version of each event; if OWN is 1, the
//	                   watcher has its own stream. An error means that the watch has ended for good.
//	lease KEY TTL      attaches the key to a new lease, replies, and renews the lease. An error means that it is lost.
//
// The Go drivers also have these:
//
//	stream PREFIX 0    like list, with RangeStream
//	lock NAME 0        replies once it holds the lock
//	endpoints URLS 0   replaces the endpoints
//	defragment - 0     defragments the member of the first endpoint
//	snapshot - 0       downloads a snapshot
//	reconfigure URL 0  adds a learner with this peer URL, updates and removes it, and transfers leadership
//	tour KEY STEP      one step of a tour through the remaining RPCs
//	probe PATH 0       gets a health endpoint over HTTP
//
// The environment has ENDPOINTS (URLs, separated by commas), DEADLINE_MS (0 for none) and ATTEMPTS (0 for the library's
// default). With TLS, it has the paths CA, CERT and KEY. With authentication, it has the PASSWORD of root.
package driver

import (
	"bufio"
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"
)

// The libraries that this package drives.
const (
	Go   = "go"
	GRPC = "grpc"
	JSON = "json"
)

// ValueBytesMax is the size of the largest put.
const ValueBytesMax = 1 << 20

type settings struct {
	endpoints []string
	deadline  time.Duration
	attempts  uint
	tls       *tls.Config
	password  string
}

type command struct {
	operation, key string
	number         int64
	// notify sends a reply before the last one.
	notify func(int64)
}

// A library executes a command. A watch or a lease returns only with an error.
type library func(context.Context, command) (int64, error)

// values do not compress, as encrypted Kubernetes secrets do not.
var values = sync.OnceValue(func() []byte {
	bytes := make([]byte, ValueBytesMax)
	_, _ = rand.Read(bytes) // never fails
	return bytes
})

// Serve runs the driver of a library until its input ends.
func Serve(name string) error {
	config, err := readSettings()
	if err != nil {
		return err
	}
	connect := map[string]func(settings) (library, error){Go: connectOfficial, GRPC: connectStubs, JSON: connectGateway}[name]
	if connect == nil {
		return fmt.Errorf("unknown library %q", name)
	}
	execute, err := connect(config)
	if err != nil {
		return err
	}
	reply(0, 0, nil)
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		var id int64
		var c command
		if _, err := fmt.Sscan(lines.Text(), &id, &c.operation, &c.key, &c.number); err != nil {
			return fmt.Errorf("read the command %q: %w", lines.Text(), err)
		}
		c.notify = func(number int64) { reply(id, number, nil) }
		go func() {
			ctx := context.Background()
			if isUnbounded := c.operation == "watch" || c.operation == "lease"; config.deadline > 0 && !isUnbounded {
				var cancel context.CancelFunc
				ctx, cancel = context.WithTimeout(ctx, config.deadline)
				defer cancel()
			}
			number, err := execute(ctx, c)
			reply(id, number, err)
		}()
	}
	return nil
}

// reply writes each line with one call, which os.File does not interleave with others.
func reply(id, number int64, err error) {
	if err != nil {
		fmt.Printf("%d error %s\n", id, strings.Join(strings.Fields(err.Error()), " "))
		return
	}
	fmt.Printf("%d ok %d\n", id, number)
}

func readSettings() (settings, error) {
	deadlineMillis, _ := strconv.Atoi(os.Getenv("DEADLINE_MS"))
	attempts, _ := strconv.Atoi(os.Getenv("ATTEMPTS"))
	config := settings{
		endpoints: strings.Split(os.Getenv("ENDPOINTS"), ","),
		deadline:  time.Duration(deadlineMillis) * time.Millisecond,
		attempts:  uint(attempts),
		password:  os.Getenv("PASSWORD"),
	}
	if os.Getenv("CA") == "" {
		return config, nil
	}
	authority, err := os.ReadFile(os.Getenv("CA"))
	if err != nil {
		return config, err
	}
	certificate, err := tls.LoadX509KeyPair(os.Getenv("CERT"), os.Getenv("KEY"))
	config.tls = &tls.Config{RootCAs: x509.NewCertPool(), Certificates: []tls.Certificate{certificate}}
	config.tls.RootCAs.AppendCertsFromPEM(authority)
	return config, err
}

func unsupported(c command) error { return fmt.Errorf("this driver has no operation %q", c.operation) }

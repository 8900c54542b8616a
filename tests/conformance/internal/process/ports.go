package process

import (
	"errors"
	"math/rand/v2"
	"net"
	"strconv"
	"sync"
)

// The range is below the ephemeral ports, where an outgoing connection could take a port before the member binds it.
// Ports are allocated in sequence, so none is handed out twice.
const (
	firstPort = 13_000
	portLimit = 32_000
)

var (
	portsMu  sync.Mutex
	lastPort = firstPort + rand.IntN(portLimit-firstPort) // random start, to avoid other runs on this machine
)

func freePorts(n int) ([]int, error) {
	portsMu.Lock()
	defer portsMu.Unlock()
	var ports []int
	for range portLimit - firstPort {
		if lastPort++; lastPort >= portLimit {
			lastPort = firstPort
		}
		listener, err := net.Listen("tcp", net.JoinHostPort("127.0.0.1", strconv.Itoa(lastPort)))
		if err != nil {
			continue
		}
		listener.Close()
		if ports = append(ports, lastPort); len(ports) == n {
			return ports, nil
		}
	}
	return nil, errors.New("no free port")
}

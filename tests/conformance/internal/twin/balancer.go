package twin

import (
	"io"
	"net"
	"time"
)

// balance forwards each connection to the next member that accepts it, until the listener is closed. Like a plain TCP
// load balancer, it does not check whether that member serves.
func balance(listener net.Listener, members []string) {
	for next := 0; ; next++ {
		client, err := listener.Accept()
		if err != nil {
			return
		}
		go func() {
			defer client.Close()
			for attempt := range members {
				if member, err := net.DialTimeout("tcp", members[(next+attempt)%len(members)], time.Second); err == nil {
					relay(client, member)
					return
				}
			}
		}()
	}
}

func relay(client, member net.Conn) {
	go func() {
		defer member.Close()
		_, _ = io.Copy(member, client)
	}()
	_, _ = io.Copy(client, member)
}

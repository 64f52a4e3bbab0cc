package members

import (
	"fmt"
	"math/rand/v2"
	"net"
	"time"
)

// lagging forwards each connection to the port target, and delays its data by up to lag. Without
// the delay, a member rarely falls behind, so bugs that depend on replication lag rarely show.
func lagging(target int, lag time.Duration) (net.Listener, error) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, err
	}
	go func() {
		for {
			from, err := listener.Accept()
			if err != nil {
				return
			}
			to, err := net.Dial("tcp", fmt.Sprintf("127.0.0.1:%d", target))
			if err != nil {
				from.Close()
				continue
			}
			go copyLate(to, from, lag)
			go copyLate(from, to, lag)
		}
	}()
	return listener, nil
}

func copyLate(to, from net.Conn, lag time.Duration) {
	defer to.Close()
	buffer := make([]byte, 1<<20)
	for {
		n, err := from.Read(buffer)
		if err != nil {
			return
		}
		// Half of the data is on time, so that one member often overtakes another.
		time.Sleep(max(0, rand.N(2*lag)-lag))
		if _, err := to.Write(buffer[:n]); err != nil {
			return
		}
	}
}

package proxy

import (
	"errors"
	"fmt"
	"net"
	"syscall"
	"testing"

	"tenure.dev/tests/harness/launch"
)

// closedWhileInherited returns a closed proxy whose listening socket has a second descriptor, as it
// has in a child process between fork and exec.
func closedWhileInherited(t *testing.T) *Proxy {
	t.Helper()
	p, err := Start(fmt.Sprint("127.0.0.1:", launch.Reserve()))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(p.Close)

	inherited, err := p.listener.(*net.TCPListener).File()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { inherited.Close() })

	p.Close()
	return p
}

func TestAClosedProxyRefusesConnectionsWhileAChildProcessStarts(t *testing.T) {
	p := closedWhileInherited(t)

	_, err := net.Dial("tcp", p.Addr())

	if !errors.Is(err, syscall.ECONNREFUSED) {
		t.Fatalf("wanted a refused connection, got the error %v", err)
	}
}

func TestAClosedProxyListensAgainWhileAChildProcessStarts(t *testing.T) {
	p := closedWhileInherited(t)

	if err := p.Listen(); err != nil {
		t.Fatal(err)
	}
}

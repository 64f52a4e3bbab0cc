// Package proxy forwards TCP connections to a server and injects network faults, for all suites in
// Go. It only copies bytes, so it works for any protocol, even over TLS.
//
// Requests (client to server) and responses each have their own Faults. Bytes are never reordered.
package proxy

import (
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"tenure.dev/tests/harness/launch"
)

// Faults describes what happens to the bytes in one direction. The zero value has no faults.
type Faults struct {
	// Hold keeps bytes until the next Set, as if the network had to retransmit them.
	Hold bool
	// Drop discards bytes. The streams then have gaps, so the next Set resets all connections.
	// The server's part of a TLS 1.3 handshake passes, so that a new connection can carry a request.
	Drop bool
	// Delay is the time between the arrival of bytes and their delivery.
	Delay time.Duration
	// Jitter is the longest random extra delay. Half of the reads get none, so that one connection
	// often overtakes another.
	Jitter time.Duration
	// MaxBytes ends the stream of each connection after this number of bytes. 0 means no limit.
	MaxBytes int64
}

// Proxy listens on a reserved loopback port, so it keeps its address after Close and Listen.
type Proxy struct {
	Port   int
	server string

	mu          sync.Mutex
	listener    net.Listener  // nil while connections are refused
	faults      [2]Faults     // indexed by direction
	changed     chan struct{} // closed and replaced by each Set
	connections map[*connection]struct{}
	accepted    int
}

type direction int

const (
	toServer direction = iota
	toClient
)

// connection is a client's socket and the matching socket to the server.
type connection struct {
	client, server *net.TCPConn
	closed         chan struct{}
	resetOnce      sync.Once
	isBroken       bool // bytes may have been dropped, so none may follow; guarded by Proxy.mu
	inHandshake    atomic.Bool
}

// isHandshake reports whether a client has sent only unencrypted TLS records (RFC 8446, 5.1).
func isHandshake(sent []byte) bool {
	const changeCipherSpec, handshake, headerSize = 20, 22, 5
	for len(sent) > 0 {
		if sent[0] != handshake && sent[0] != changeCipherSpec {
			return false
		}
		if len(sent) < headerSize {
			break
		}

		recordSize := headerSize + int(binary.BigEndian.Uint16(sent[3:]))
		sent = sent[min(len(sent), recordSize):]
	}
	return true
}

// Start starts a proxy without faults for the server at host:port. The caller must close it.
func Start(server string) (*Proxy, error) {
	p := &Proxy{
		Port: launch.Reserve(), server: server,
		changed: make(chan struct{}), connections: map[*connection]struct{}{},
	}
	return p, p.Listen()
}

// Addr returns the address for clients, as host:port.
func (p *Proxy) Addr() string { return fmt.Sprint("127.0.0.1:", p.Port) }

// Accepted counts the connections that have reached the server.
func (p *Proxy) Accepted() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.accepted
}

// Listen accepts connections again after Close. It does nothing if the proxy is listening.
func (p *Proxy) Listen() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.listener != nil {
		return nil
	}

	listener, err := net.Listen("tcp", p.Addr())
	if err != nil {
		return err
	}

	p.listener = listener
	go p.acceptConnections(listener)
	return nil
}

func (p *Proxy) acceptConnections(listener net.Listener) {
	for {
		client, err := listener.Accept()
		if err != nil {
			return
		}
		go p.serve(client.(*net.TCPConn))
	}
}

// Close refuses new connections and resets the open ones.
func (p *Proxy) Close() {
	p.mu.Lock()
	if p.listener != nil {
		stopListening(p.listener.(*net.TCPListener))
		p.listener = nil
	}
	p.mu.Unlock()

	p.ResetConnections()
}

// stopListening makes the port refuse connections at once. Closing the listener is not enough: a
// child process that is being started has a copy of the descriptor until its exec, and Linux accepts
// connections for as long as any copy is open.
func stopListening(listener *net.TCPListener) {
	if socket, err := listener.SyscallConn(); err == nil {
		_ = socket.Control(func(fd uintptr) { _ = syscall.Shutdown(int(fd), syscall.SHUT_RDWR) })
	}
	listener.Close()
}

// Set replaces the faults of both directions. They also apply to bytes that are not yet delivered.
func (p *Proxy) Set(requests, responses Faults) {
	p.mu.Lock()
	wasDropping := p.faults[toServer].Drop || p.faults[toClient].Drop
	for c := range p.connections {
		c.isBroken = c.isBroken || wasDropping
	}

	p.faults = [2]Faults{toServer: requests, toClient: responses}
	close(p.changed)
	p.changed = make(chan struct{})
	p.mu.Unlock()

	if wasDropping {
		p.ResetConnections()
	}
}

// ResetConnections breaks all open connections. Clients can reconnect.
func (p *Proxy) ResetConnections() {
	p.mu.Lock()
	connections := slices.Collect(maps.Keys(p.connections))
	p.mu.Unlock()

	for _, c := range connections {
		c.reset()
	}
}

// SilenceConnections drops all further bytes of the open connections, as if the server had moved to
// another address. New connections work.
func (p *Proxy) SilenceConnections() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for c := range p.connections {
		c.isBroken = true
	}
}

// reset closes the connection at both ends without warning, like a router that has forgotten it.
func (c *connection) reset() {
	c.resetOnce.Do(func() {
		close(c.closed)
		for _, socket := range []*net.TCPConn{c.client, c.server} {
			_ = socket.SetLinger(0)
			socket.Close()
		}
	})
}

func (p *Proxy) serve(client *net.TCPConn) {
	server, err := net.DialTimeout("tcp", p.server, launch.Timeout)
	if err != nil {
		_ = client.SetLinger(0)
		client.Close()
		return
	}

	c := &connection{client: client, server: server.(*net.TCPConn), closed: make(chan struct{})}
	p.mu.Lock()
	p.connections[c] = struct{}{}
	p.accepted++
	isProxyClosed := p.listener == nil
	p.mu.Unlock()
	if isProxyClosed {
		c.reset()
	}

	var directions sync.WaitGroup
	directions.Go(func() { p.forward(c, toServer, c.client, c.server) })
	directions.Go(func() { p.forward(c, toClient, c.server, c.client) })
	directions.Wait()

	c.reset()
	p.mu.Lock()
	delete(p.connections, c)
	p.mu.Unlock()
}

// chunk contains bytes that arrived together. Without bytes, it is the end of the stream.
type chunk struct {
	arrived time.Time
	bytes   []byte
}

// forward copies one direction of a connection. It reads ahead, so that delays do not add up.
func (p *Proxy) forward(c *connection, d direction, from, to *net.TCPConn) {
	chunks := make(chan chunk, 64)
	go c.readChunks(d, from, chunks)

	var sent int64
	hasEnded := false
	for next := range chunks {
		faults, isDue := p.awaitDelivery(c, d, next.arrived)
		if hasEnded || !isDue {
			continue
		}

		bytes := next.bytes
		hasEnded = bytes == nil
		if left := faults.MaxBytes - sent; faults.MaxBytes > 0 && left <= int64(len(bytes)) {
			bytes = bytes[:max(0, left)]
			hasEnded = true
		}
		sent += int64(len(bytes))

		if len(bytes) > 0 {
			if _, err := to.Write(bytes); err != nil {
				c.reset()
			}
		}
		if hasEnded {
			_ = to.CloseWrite()
		}
	}
}

// readChunks reads one direction until it ends, and notes whether a TLS handshake is in progress.
func (c *connection) readChunks(d direction, from *net.TCPConn, chunks chan<- chunk) {
	defer close(chunks)

	var firstBytes []byte
	for {
		buffer := make([]byte, 16<<10)
		n, err := from.Read(buffer)
		if n > 0 {
			if d == toServer && (firstBytes == nil || c.inHandshake.Load()) {
				firstBytes = append(firstBytes, buffer[:n]...)
				c.inHandshake.Store(isHandshake(firstBytes))
			}
			chunks <- chunk{time.Now(), buffer[:n]}
		}

		if err != nil {
			if !errors.Is(err, net.ErrClosed) {
				chunks <- chunk{arrived: time.Now()}
			}
			return
		}
	}
}

// awaitDelivery waits until bytes that arrived at the given time are due, and returns the faults
// that apply then. It returns false if the bytes are dropped.
func (p *Proxy) awaitDelivery(c *connection, d direction, arrived time.Time) (Faults, bool) {
	jitterShare := max(0, 2*rand.Float64()-1)
	for {
		p.mu.Lock()
		faults, changed, isBroken := p.faults[d], p.changed, c.isBroken
		p.mu.Unlock()

		isHandshakeResponse := d == toClient && c.inHandshake.Load()
		if isBroken || faults.Drop && !isHandshakeResponse {
			return faults, false
		}

		delay := faults.Delay + time.Duration(jitterShare*float64(faults.Jitter))
		var due <-chan time.Time
		switch left := delay - time.Since(arrived); {
		case faults.Hold: // until the faults change
		case left <= 0:
			return faults, true
		default:
			due = time.After(left)
		}

		select {
		case <-due:
		case <-changed:
		case <-c.closed:
			return faults, false
		}
	}
}

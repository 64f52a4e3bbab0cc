package main

import (
	"errors"
	"fmt"
	"maps"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"tenure.dev/tests/launch"
)

// proxy sits between the client and one member, and injects network faults. It only copies bytes,
// so it works for HTTP/1.1 and gRPC. Each direction has its own condition.
//
// Held bytes arrive when the fault ends, as if the network had retransmitted them. Lost bytes never
// arrive: the affected connections are closed when the condition changes.
type proxy struct {
	address, member string

	mu        sync.Mutex
	listener  net.Listener // nil: connections are refused
	condition [2]condition // for requests and for responses
	changed   chan struct{}
	links     map[*link]struct{}
}

type direction int

const (
	requests direction = iota
	responses
)

// condition determines whether bytes are delivered, delayed, held or lost.
type condition struct {
	held, lost bool
	late       time.Duration
}

// link is one connection through the proxy.
type link struct {
	client, member *net.TCPConn
	closed         chan struct{}
	once           sync.Once
	doomed         bool // no more data is delivered; guarded by proxy.mu
}

func newProxy(address, member string) (*proxy, error) {
	d := &proxy{address: address, member: member, changed: make(chan struct{}), links: map[*link]struct{}{}}
	return d, d.open()
}

func (d *proxy) open() error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.listener != nil {
		return nil
	}
	listener, err := net.Listen("tcp", d.address)
	if err != nil {
		return err
	}
	d.listener = listener
	go func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			go d.serve(client.(*net.TCPConn))
		}
	}()
	return nil
}

// close refuses new connections and resets the open ones.
func (d *proxy) close() {
	d.mu.Lock()
	if d.listener != nil {
		d.listener.Close()
		d.listener = nil
	}
	d.mu.Unlock()
	d.cut()
}

// set changes the network. A phrase is `well`, `cut` (connections break, new ones work), `down`
// (connections are refused), or one or two of `requests` and `responses` with `held`, `lost` or
// `late N` (milliseconds), such as `requests held, responses late 800`.
func (d *proxy) set(phrase string) error {
	switch phrase {
	case "cut":
		d.cut()
		return nil
	case "down":
		d.close()
		return nil
	}
	both, err := parseConditions(phrase)
	if err != nil {
		return err
	}
	d.mu.Lock()
	broken := d.condition[requests].lost || d.condition[responses].lost
	for l := range d.links {
		l.doomed = l.doomed || broken
	}
	d.condition = both
	close(d.changed)
	d.changed = make(chan struct{})
	d.mu.Unlock()
	if broken {
		d.cut()
	}
	return d.open()
}

func parseConditions(phrase string) (both [2]condition, err error) {
	if phrase == "well" {
		return both, nil
	}
	for part := range strings.SplitSeq(phrase, ", ") {
		words := strings.Fields(part)
		if len(words) < 2 || (words[0] != "requests" && words[0] != "responses") {
			return both, fmt.Errorf("the network cannot be %q: use `well`, `cut`, `down`, or `requests` or `responses` with `held`, `lost` or `late N`", phrase)
		}
		here := &both[requests]
		if words[0] == "responses" {
			here = &both[responses]
		}
		switch words[1] {
		case "held":
			here.held = true
		case "lost":
			here.lost = true
		case "late":
			ms, err := strconv.Atoi(words[len(words)-1])
			if err != nil {
				return both, fmt.Errorf("%q does not say how many milliseconds late", part)
			}
			here.late = time.Duration(ms) * time.Millisecond
		default:
			return both, fmt.Errorf("%q is none of `held`, `lost` and `late N`", words[1])
		}
	}
	return both, nil
}

// cut resets all connections.
func (d *proxy) cut() {
	d.mu.Lock()
	links := slices.Collect(maps.Keys(d.links))
	d.mu.Unlock()
	for _, l := range links {
		l.reset()
	}
}

// reset closes the connection at both ends without warning, like a router that has forgotten it.
func (l *link) reset() {
	l.once.Do(func() {
		close(l.closed)
		for _, end := range []*net.TCPConn{l.client, l.member} {
			_ = end.SetLinger(0)
			end.Close()
		}
	})
}

func (d *proxy) serve(client *net.TCPConn) {
	member, err := net.DialTimeout("tcp", d.member, launch.Timeout)
	if err != nil {
		_ = client.SetLinger(0)
		client.Close()
		return
	}
	l := &link{client: client, member: member.(*net.TCPConn), closed: make(chan struct{})}
	d.mu.Lock()
	d.links[l] = struct{}{}
	shut := d.listener == nil
	d.mu.Unlock()
	if shut {
		l.reset()
	}
	var both sync.WaitGroup
	both.Go(func() { d.carry(l, requests, l.client, l.member) })
	both.Go(func() { d.carry(l, responses, l.member, l.client) })
	both.Wait()
	l.reset()
	d.mu.Lock()
	delete(d.links, l)
	d.mu.Unlock()
}

// chunk contains bytes that arrived together. Without bytes, it is the end of the stream.
type chunk struct {
	at    time.Time
	bytes []byte
}

func (d *proxy) carry(l *link, way direction, from, to *net.TCPConn) {
	arrived := make(chan chunk, 64)
	go func() {
		defer close(arrived)
		for {
			buffer := make([]byte, 16<<10)
			n, err := from.Read(buffer)
			if n > 0 {
				arrived <- chunk{time.Now(), buffer[:n]}
			}
			if err != nil {
				if errors.Is(err, net.ErrClosed) {
					return
				}
				arrived <- chunk{at: time.Now()}
				return
			}
		}
	}()
	for c := range arrived {
		if !d.passes(l, way, c.at) {
			continue
		}
		if c.bytes == nil {
			_ = to.CloseWrite()
		} else if _, err := to.Write(c.bytes); err != nil {
			l.reset()
		}
	}
}

// passes waits until the network condition lets through bytes that arrived at the given time. It
// returns false if they are lost.
func (d *proxy) passes(l *link, way direction, arrived time.Time) bool {
	for {
		d.mu.Lock()
		now, changed, doomed := d.condition[way], d.changed, l.doomed
		d.mu.Unlock()
		var due <-chan time.Time
		switch left := now.late - time.Since(arrived); {
		case now.lost || doomed:
			return false
		case now.held:
		case left <= 0:
			return true
		default:
			due = time.After(left)
		}
		select {
		case <-due:
		case <-changed:
		case <-l.closed:
			return false
		}
	}
}

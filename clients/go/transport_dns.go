package tenure

// Host names: a slow name server must not cost a lease.
//
// All connections of a client share the addresses of each name. A new connection uses them at once,
// and lookups run in the background: when the addresses are old, and after a failure, because the
// server may have moved. A failed lookup keeps the old addresses.
//
// While a name has no addresses yet, connecting to it fails quickly, so that a call can try the
// other members. The call extends its timeout instead.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"net/url"
	"slices"
	"sync"
	"time"
)

const (
	lookupMax       = 30 * time.Second
	lookupWait      = 100 * time.Millisecond // how long a connection waits for a name without addresses
	addressesMaxAge = 5 * time.Second
	fallbackDelay   = 250 * time.Millisecond // the head start of an address over the next one
)

var errLookupPending = errors.New("no response yet")

var dialer = net.Dialer{Timeout: 2 * time.Second, KeepAlive: 5 * time.Second}

// resolver connects to the endpoints of a client.
type resolver struct {
	lookUp   func(ctx context.Context, name string) ([]string, error)
	onMove   func()           // called when a name has lost an address
	hosts    map[string]*host // by name; constant after New
	firstUse sync.Once

	mu sync.Mutex // guards the fields of each host
}

type host struct {
	addresses  []string      // the last working one is first
	err        error         // of the last lookup
	lookedUpAt time.Time     // when that ended
	pending    chan struct{} // closed when the running lookup ends; nil if there is none
}

func newResolver() *resolver {
	return &resolver{lookUp: net.DefaultResolver.LookupHost, hosts: map[string]*host{}}
}

func hostOf(endpoint string) string {
	at, _ := url.Parse(endpoint) // parseEndpoint has validated the endpoint
	return at.Hostname()
}

// add registers a name, unless it is an IP address.
func (r *resolver) add(name string) {
	if _, err := netip.ParseAddr(name); err != nil {
		r.hosts[name] = new(host)
	}
}

func (r *resolver) dial(ctx context.Context, network, address string) (net.Conn, error) {
	r.firstUse.Do(func() {
		for name := range r.hosts {
			r.refresh(name, 0)
		}
	})

	name, port, _ := net.SplitHostPort(address)
	h := r.hosts[name]
	if h == nil {
		return dialer.DialContext(ctx, network, address)
	}

	r.refresh(name, addressesMaxAge)
	addresses, err := r.addressesOf(h)
	if err != nil {
		return nil, fmt.Errorf("DNS lookup of %s: %w", name, err)
	}

	result := dialAny(ctx, addresses, port)
	if result.err == nil {
		r.mu.Lock()
		defer r.mu.Unlock()
		h.prefer(result.address)
	}
	return result.conn, result.err
}

func (r *resolver) addressesOf(h *host) ([]string, error) {
	r.mu.Lock()
	defer r.mu.Unlock()

	if pending := h.pending; len(h.addresses) == 0 && pending != nil {
		r.mu.Unlock()
		select {
		case <-pending:
		case <-time.After(lookupWait):
		}
		r.mu.Lock()
	}

	if len(h.addresses) == 0 {
		return nil, cmp.Or(h.err, errLookupPending)
	}
	return slices.Clone(h.addresses), nil
}

// refresh starts a lookup, unless one is running or has ended within maxAge.
func (r *resolver) refresh(name string, maxAge time.Duration) {
	r.mu.Lock()
	defer r.mu.Unlock()

	h := r.hosts[name]
	if h == nil || h.pending != nil || time.Since(h.lookedUpAt) < maxAge {
		return
	}

	h.pending = make(chan struct{})
	go func() {
		ctx, cancel := context.WithTimeout(context.Background(), lookupMax)
		defer cancel()
		addresses, err := r.lookUp(ctx, name)
		if hasMoved := r.endLookup(h, addresses, err); hasMoved {
			r.onMove()
		}
	}()
}

func (r *resolver) endLookup(h *host, addresses []string, err error) (hasMoved bool) {
	r.mu.Lock()
	defer r.mu.Unlock()

	close(h.pending)
	h.pending = nil
	h.lookedUpAt = time.Now()
	h.err = err
	if err != nil {
		return false
	}

	old := h.addresses
	h.addresses = addresses
	if len(old) > 0 {
		h.prefer(old[0])
	}
	return slices.ContainsFunc(old, func(address string) bool { return !slices.Contains(addresses, address) })
}

func (h *host) prefer(address string) {
	if at := slices.Index(h.addresses, address); at > 0 {
		h.addresses[0], h.addresses[at] = address, h.addresses[0]
	}
}

type dialResult struct {
	address string
	conn    net.Conn
	err     error
}

// dialAny returns the first connection that succeeds. Each address starts when the previous one has
// failed, or has had its head start.
func dialAny(ctx context.Context, addresses []string, port string) (result dialResult) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	results := make(chan dialResult)
	returned := make(chan struct{})
	defer close(returned)
	connect := func(address string) {
		conn, err := dialer.DialContext(ctx, "tcp", net.JoinHostPort(address, port))
		select {
		case results <- dialResult{address, conn, err}:
		case <-returned:
			if err == nil {
				conn.Close()
			}
		}
	}

	for started, failed := 0, 0; failed < len(addresses); {
		if started < len(addresses) {
			go connect(addresses[started])
			started++
		}

		select {
		case <-time.After(fallbackDelay):
		case result = <-results:
			if result.err == nil {
				return result
			}
			failed++
		}
	}
	return result
}

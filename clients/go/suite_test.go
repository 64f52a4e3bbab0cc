package tenure

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"tenure/internal/member"
)

// address is where the server of all tests listens.
var address string

// nowhere is an address that refuses connections.
var nowhere = member.Reserve()

// renewedTTL is the TTL for leases that a test expects to be renewed. It is long enough for a busy
// machine.
const renewedTTL = 9 * time.Second

func TestMain(m *testing.M) {
	at, stop, err := member.Start()
	if err != nil {
		fmt.Println(err)
		os.Exit(1)
	}
	address = at

	code := m.Run()
	stop()
	os.Exit(code)
}

// connect returns a client whose timeouts are only reached by a test that hangs.
func connect(t *testing.T, endpoints ...string) *Client {
	t.Helper()
	if len(endpoints) == 0 {
		endpoints = []string{address}
	}

	client, err := New(Options{Endpoints: endpoints, Timeout: member.Timeout})
	check(t, err)
	client.releaseTimeout = member.Timeout
	t.Cleanup(client.Close)
	return client
}

func connectToNewNamespace(t *testing.T) *Client {
	t.Helper()
	client, name := connect(t), fmt.Sprint("team-", randomID())
	check(t, client.Change(t.Context(), "namespaces:create", Fields{"name": name}, nil))

	client.namespace = name
	return client
}

// unreachableClient returns a client without a server, which gives up after the default time.
func unreachableClient(t *testing.T) *Client {
	client, err := New(Options{Endpoints: []string{nowhere}})
	check(t, err)
	return client
}

// expiringContext returns a context whose deadline passes when expire is called.
func expiringContext(t *testing.T) (ctx context.Context, expire func()) {
	ctx, expire = context.WithCancel(t.Context())
	return deadline{ctx}, expire
}

type deadline struct{ context.Context }

// Value hides the inner context from derived ones, which would otherwise take its error.
func (deadline) Value(any) any { return nil }

func (d deadline) Err() error {
	if d.Context.Err() != nil {
		return context.DeadlineExceeded
	}
	return nil
}

// awaitServerTTL waits for one TTL on the server's clock, by letting a new session expire.
func awaitServerTTL(t *testing.T, client *Client, ttl time.Duration) {
	t.Helper()
	var canary sessionCreated
	check(t, client.Change(t.Context(), "sessions:create", Fields{"ttl_ms": ttl.Milliseconds()}, &canary))

	eventually(t, "the TTL has passed", func() bool {
		return errors.Is(client.Read(t.Context(), "sessions:get", Fields{"id": canary.ID}, nil), ErrNotFound)
	})
}

// awaitRenewal returns when a renewal that is sent after this moment has succeeded.
func awaitRenewal(t *testing.T, lock *Lock) {
	t.Helper()
	began := bootTime()
	eventually(t, "it is renewed", func() bool {
		check(t, lock.Check())
		lock.session.mu.Lock()
		defer lock.session.mu.Unlock()
		return lock.session.lease.sent > began
	})
}

func awaitWaiters(t *testing.T, client *Client, name string, count int) {
	t.Helper()
	eventually(t, fmt.Sprint(count, " wait for ", name), func() bool {
		var reply struct {
			Lock struct {
				Count int `json:"waiter_count,string"`
			}
		}
		check(t, client.Read(t.Context(), "locks:get", Fields{"name": name}, &reply))
		return reply.Lock.Count == count
	})
}

// unique returns a name that no other test, or run of this test, uses.
func unique() string { return fmt.Sprint("batch/", randomID()) }

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func wants(t *testing.T, err, target error) {
	t.Helper()
	if !errors.Is(err, target) {
		t.Fatalf("got %v, not %v", err, target)
	}
}

func errorOf[T any](_ T, err error) error { return err }

// eventually waits until a condition holds. A busy machine may need a while.
func eventually(t *testing.T, description string, happened func() bool) {
	t.Helper()
	for end := time.Now().Add(member.Timeout); time.Now().Before(end); time.Sleep(10 * time.Millisecond) {
		if happened() {
			return
		}
	}
	t.Fatalf("not in %v: %s", member.Timeout, description)
}

// logBook collects the messages of a client.
type logBook struct {
	mu   sync.Mutex
	text strings.Builder
}

func recordLog(client *Client) *logBook {
	book := new(logBook)
	client.log = slog.New(slog.NewTextHandler(book, nil))
	return book
}

func (b *logBook) Write(line []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.Write(line)
}

func (b *logBook) count(text string) int {
	b.mu.Lock()
	defer b.mu.Unlock()
	return strings.Count(b.text.String(), text)
}

func (b *logBook) wants(t *testing.T, text string, count int) {
	t.Helper()
	if b.count(text) != count {
		b.mu.Lock()
		defer b.mu.Unlock()
		t.Fatalf("wanted %q %d times in:\n%s", text, count, &b.text)
	}
}

// proxy forwards connections to the server, and can lose responses.
type proxy struct {
	net.Listener
	losesNext atomic.Bool
	isSilent  atomic.Bool
}

func startProxy(t *testing.T) *proxy {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	t.Cleanup(func() { listener.Close() })

	p := &proxy{Listener: listener}
	go func() {
		for {
			caller, err := listener.Accept()
			if err != nil {
				return
			}
			go p.serve(caller)
		}
	}()
	return p
}

// loseNextResponse drops one response, and closes its connection.
func (p *proxy) loseNextResponse() { p.losesNext.Store(true) }

// setSilent makes the proxy forward requests, but drop all responses.
func (p *proxy) setSilent(isSilent bool) { p.isSilent.Store(isSilent) }

func (p *proxy) serve(caller net.Conn) {
	defer caller.Close()
	server, err := net.Dial("tcp", address)
	if err != nil {
		return
	}
	defer server.Close()

	// Requests always reach the server.
	go func() {
		io.Copy(server, caller)
		server.Close()
	}()

	buffer := make([]byte, 64<<10)
	for {
		n, err := server.Read(buffer)
		if err != nil || p.losesNext.Swap(false) {
			return
		}
		if !p.isSilent.Load() {
			caller.Write(buffer[:n])
		}
	}
}

// startRefusingProxy returns an endpoint that forwards each call, unless refuse returns a code.
func startRefusingProxy(t *testing.T, refuse func(call, body string) Code) string {
	forward := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: address})
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		code := refuse(strings.TrimPrefix(r.URL.Path, "/v1/"), string(body))
		if code == "" {
			r.Body = io.NopCloser(strings.NewReader(string(body)))
			forward.ServeHTTP(w, r)
			return
		}

		w.Header().Set("Content-Type", mediaProblem)
		w.WriteHeader(http.StatusServiceUnavailable)
		fmt.Fprintf(w, `{"code": %q, "outcome": "not_applied", "retryable": true}`, code)
	}))
	t.Cleanup(server.Close)
	return server.URL
}

package tenure

import (
	"cmp"
	"context"
	"crypto/tls"
	"log/slog"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"tenure/internal/devserver"
)

// Client is a client of one cluster. Goroutines can share it.
type Client struct {
	endpoints []string
	current   atomic.Int64  // index of the endpoint that responded last
	cluster   atomic.Uint64 // id of the only cluster whose responses are accepted; 0 until known
	foreign   sync.Map      // the error of each endpoint that last responded as another cluster
	login     *login
	namespace string
	timeout   time.Duration
	log       *slog.Logger
	tracer    callTracer
	resolver  *resolver

	hasExplicitTimeout bool

	// For tenuretest:
	givenNamespace string      // the namespace that the program has set, if any
	isPinned       bool        // a test has created it for its own server, so it is never redirected
	wasInTest      atomic.Bool // a test has created or redirected it

	// Separate connections, so that waits and other calls do not delay renewals.
	calls, records, waits, renewals *http.Transport
	batchers                        map[batchLane]*batcher

	life    context.Context // ends with Close
	endLife context.CancelFunc

	keptSessions sync.Map   // has a key for each *Session whose renewal loop runs
	grouping     sync.Mutex // held while sessions are gathered for a renewal

	backlog            backlog
	cleanups           cleanups
	changeIDs, waitIDs idAllocator
	waitTry            time.Duration // timeout of one try of a call that waits in a queue
	releaseTimeout     time.Duration // equal to the constant releaseTimeout, except in tests
	stuckAfter         time.Duration // equal to the constant stuckAfter, except in tests
}

// Close closes idle connections, and stops each Follower and RunAsLeader without waiting for it. It
// does not release other locks, or end registrations and sessions that the program still uses. If
// an outage has kept the client from ending a session, Close tries that for a last moment.
func (c *Client) Close() {
	c.endLife()
	c.cleanups.await(releaseTimeout)
	c.closeIdle()
}

func (c *Client) closeIdle() {
	for _, transport := range []*http.Transport{c.calls, c.records, c.waits, c.renewals} {
		transport.CloseIdleConnections()
	}
	for _, b := range c.batchers {
		b.closeIdle()
	}
}

// Issuer returns the issuer of the fencing tokens: 32 hexadecimal digits. Tokens of two issuers
// cannot be compared, so pass it to a guard together with the token.
func (c *Client) Issuer(ctx context.Context) (string, error) {
	var status struct {
		Issuer string `json:"issuer_id"`
	}
	err := c.Read(ctx, "status", Fields{"linearizable": true}, &status)
	return status.Issuer, err
}

// redirect returns the client and the body to use for a call: normally c and body. While a
// tenuretest server runs, clients are redirected to it, unless the test allows their endpoints.
func (c *Client) redirect(call string, body Fields) (*Client, Fields, error) {
	target := devserver.Default.Load()
	if c.isPinned || target == nil && !c.wasInTest.Load() {
		return c, body, nil
	}
	if target == nil { // otherwise, a worker that outlives its test would take real jobs
		return nil, nil, invalid("this client was used in a test that has ended: call tenuretest.Start in each test")
	}
	if devserver.Allows(target.Allowed, c.endpoints) {
		return c, body, nil
	}
	c.wasInTest.Store(true)
	if target.Client == nil {
		return nil, nil, invalid("parallel tests have no default server: use the Client or the Endpoint of tenuretest.Start")
	}
	if c.givenNamespace != "" && !isClusterWide(call) {
		body = Fields{"namespace": c.givenNamespace}.with(body)
	}
	return target.Client.(*Client), body, nil
}

// nameScope is where a name has its meaning. Clients with equal scopes see the same objects.
type nameScope struct {
	cluster   uint64 // 0 until a member has responded
	namespace string
}

func (c *Client) nameScope() nameScope {
	target, _, err := c.redirect("", nil)
	if err != nil {
		target = c
	}
	return nameScope{target.cluster.Load(), cmp.Or(target.namespace, c.givenNamespace, "default")}
}

// learnNameScope is like nameScope, but asks for the cluster's id if that is not known yet.
func (c *Client) learnNameScope(ctx context.Context) (nameScope, error) {
	if scope := c.nameScope(); scope.cluster != 0 {
		return scope, nil
	}

	err := c.Read(ctx, "locks:get", Fields{"name": "-", "stale": true}, nil)
	if scope := c.nameScope(); scope.cluster != 0 { // a refusal has the id too
		return scope, nil
	}
	return c.nameScope(), err
}

const (
	connectionsMax = 128
	handshakeMax   = 5 * time.Second
	idleMax        = 90 * time.Second
)

func transport(resolver *resolver, config *tls.Config, connections int) *http.Transport {
	return &http.Transport{
		DialContext:         resolver.dial,
		TLSClientConfig:     config,
		TLSHandshakeTimeout: handshakeMax,
		MaxConnsPerHost:     connections,
		MaxIdleConnsPerHost: connectionsMax,
		IdleConnTimeout:     idleMax,
		DisableCompression:  true,
	}
}

// parseEndpoint returns the URL without a path.
func parseEndpoint(text string, secure bool) (string, error) {
	text = strings.TrimSpace(text)
	if !strings.Contains(text, "://") {
		text = map[bool]string{false: "http://", true: "https://"}[secure] + text
	}
	at, err := url.Parse(text)
	if err != nil || at.Port() == "" || at.Hostname() == "" || strings.Trim(at.Path, "/") != "" ||
		at.Scheme != "http" && at.Scheme != "https" {
		return "", invalid("endpoint %q must be host:port, such as 10.0.0.7:2379", text)
	}
	return at.Scheme + "://" + at.Host, nil
}

func or(text, other string) string {
	if text != "" {
		return text
	}
	return other
}

// processName is a human-readable name for this process.
var processName = sync.OnceValue(func() string {
	name := filepath.Base(os.Args[0]) + " on " + hostname()
	return name[:min(len(name), 255)]
})

var hostname = sync.OnceValue(func() string {
	host, _ := os.Hostname()
	return host
})

var pid = strconv.Itoa(os.Getpid())

// Package tenure is a client of Tenure, which coordinates processes: locks, leaders, work that runs
// once, queues, settings, counters and reservations.
//
//	client, err := tenure.New(tenure.Options{})
//	lock, err := client.Lock(ctx, "jobs/nightly", tenure.TTL(15*time.Second))
//	defer lock.Release(ctx)
//	report(lock.Context())
//	_, err = client.Put(lock.Context(), "report", "done")
//
// You can rely on this:
//   - A change happens at most once, even if it is sent several times, because all tries have one
//     id.
//   - If a change was sent but got no response, the call returns [ErrUnknown].
//   - The client considers a lock lost before another process can get it. Check reads the clock, so
//     a process that was frozen detects the loss at once.
//   - Release works even after its context has ended.
//
// But time may pass between Check and the write that follows, so only the receiver of the write can
// refuse a stale holder. Tenure does this for keys that are written with [Lock.Context]. For
// databases and files, send them the Token.
package tenure

// The prefix of a file names its part: transport, leases, once, jobs, web or primitives. A part
// uses only the parts before it in this list, which parts_test.go checks. This file puts a client
// together.

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log/slog"
	"os"
	"strings"
	"time"
	"unicode"

	"tenure/internal/devserver"
)

// Options configure a client. Empty fields are read from the environment.
type Options struct {
	// Endpoints are members of one cluster, as host:port or URL. Default: TENURE_ENDPOINTS, then
	// 127.0.0.1:2379.
	Endpoints []string
	// User and Password. Default: TENURE_USER with TENURE_PASSWORD or TENURE_PASSWORD_FILE.
	User, Password string
	// Token is a login token, instead of a password. It is not read from the environment, because
	// TENURE_TOKEN is the fencing token of a lock.
	Token string
	// TLS, by default from TENURE_CACERT, TENURE_CERT and TENURE_CERT_KEY. With TLS, endpoints
	// without a scheme use https.
	TLS *tls.Config
	// Namespace of all names. Default: TENURE_NAMESPACE.
	Namespace string
	// Timeout of a call whose context has no deadline. Default: 5 s.
	//
	// With the context of a Worker, Step, Once or Idempotent, a call waits out an outage instead,
	// unless Timeout is set and another client has begun that work.
	Timeout time.Duration
	// Logger gets warnings. Default: slog.Default().
	Logger *slog.Logger
	// Tracer records spans, and lets a trace follow a request into its job. For OpenTelemetry, use
	// the module tenure/oteltenure. Default: no tracing.
	Tracer Tracer
}

// New creates a client. It connects when it is first used.
func New(options Options) (*Client, error) {
	given, test := options, devserver.Default.Load()
	allowed := strings.Split(os.Getenv(devserver.TestEndpoints), ",")
	if test == nil && allowed[0] != "" { // this is a child process of a test
		endpoints := options.Endpoints
		if len(endpoints) == 0 {
			endpoints = strings.Split(os.Getenv("TENURE_ENDPOINTS"), ",")
		}
		if !devserver.Allows(allowed, endpoints) {
			options = Options{Endpoints: []string{"http://" + allowed[0]},
				Namespace: given.Namespace, Timeout: given.Timeout, Logger: given.Logger}
		}
	}
	fromEnvironment(&options)
	login, err := newLogin(options)
	if err != nil {
		return nil, err
	}
	config, err := tlsConfig(options.TLS)
	if err != nil {
		return nil, err
	}
	resolver := newResolver()
	c := &Client{
		resolver:  resolver,
		login:     login,
		namespace: options.Namespace,
		timeout:   options.Timeout,
		log:       options.Logger,
		tracer:    given.Tracer,
		calls:     transport(resolver, config, connectionsMax),
		records:   transport(resolver, config, connectionsMax),
		waits:     transport(resolver, config, 0), // unlimited: the caller's goroutines bound the number of waits
		renewals:  transport(resolver, config, 0),
		backlog:   backlog{senders: make(chan struct{}, backlogSenders)},
		cleanups:  cleanups{senders: make(chan struct{}, backlogSenders)},
		changeIDs: idAllocator{max: openMax},
		waitIDs:   idAllocator{max: waitsMax},
		waitTry:   10 * time.Second,

		releaseTimeout:     releaseTimeout,
		stuckAfter:         stuckAfter,
		givenNamespace:     given.Namespace,
		hasExplicitTimeout: given.Timeout != 0,
	}
	c.life, c.endLife = context.WithCancel(context.Background())
	resolver.onMove = c.closeIdle
	for _, text := range options.Endpoints {
		if strings.TrimSpace(text) == "" {
			continue
		}
		endpoint, err := parseEndpoint(text, config != nil)
		if err != nil {
			return nil, err
		}
		c.endpoints = append(c.endpoints, endpoint)
		resolver.add(hostOf(endpoint))
	}
	if len(c.endpoints) == 0 {
		return nil, invalid("Endpoints is empty: set at least one, such as 127.0.0.1:2379")
	}
	if test != nil {
		c.wasInTest.Store(true)
		c.isPinned = len(given.Endpoints) > 0 && devserver.Allows(test.Servers, c.endpoints)
	}
	c.batchers = map[batchLane]*batcher{}
	for _, endpoint := range c.endpoints {
		for kind := range laneKinds {
			c.batchers[batchLane{endpoint, kind}] = newBatcher(resolver, endpoint, c.login, config)
		}
	}
	if c.timeout == 0 {
		c.timeout = 5 * time.Second
	}
	if c.timeout < time.Millisecond {
		return nil, invalid("Timeout must be at least 1ms, not %v: write 5 * time.Second", c.timeout)
	}
	if c.log == nil {
		c.log = slog.Default()
	}
	if c.tracer == nil {
		c.tracer = noTracer{}
	}
	return c, nil
}

func fromEnvironment(o *Options) {
	if len(o.Endpoints) == 0 {
		o.Endpoints = strings.Split(or(os.Getenv("TENURE_ENDPOINTS"), "127.0.0.1:2379"), ",")
	}
	o.Namespace = or(o.Namespace, os.Getenv("TENURE_NAMESPACE"))
	o.User = or(o.User, os.Getenv("TENURE_USER"))
	o.Password = or(o.Password, os.Getenv("TENURE_PASSWORD"))
}

func newLogin(o Options) (*login, error) {
	if strings.ContainsFunc(o.Token, unicode.IsControl) {
		return nil, invalid("Token contains a control character, such as a line break")
	}

	l := &login{user: o.User}
	switch {
	case o.Token != "":
		l.value = "Bearer " + o.Token
	case o.User == "":
	case o.Password != "":
		l.setPassword(o.Password)
	default:
		if l.file = os.Getenv("TENURE_PASSWORD_FILE"); l.file == "" {
			return nil, noPassword(o.User)
		}
		return l, l.readFile()
	}
	return l, nil
}

// tlsConfig returns the given configuration, or else one built from the environment. nil means no
// TLS.
func tlsConfig(given *tls.Config) (*tls.Config, error) {
	authorities, cert := os.Getenv("TENURE_CACERT"), os.Getenv("TENURE_CERT")
	if given != nil || authorities == "" && cert == "" {
		return given, nil
	}
	config := &tls.Config{MinVersion: tls.VersionTLS12}
	if authorities != "" {
		text, err := readPEM(authorities)
		if err != nil {
			return nil, fmt.Errorf("tenure: TENURE_CACERT: %w", err)
		}
		config.RootCAs = x509.NewCertPool()
		if !config.RootCAs.AppendCertsFromPEM(text) {
			return nil, invalid("TENURE_CACERT: %s contains no PEM certificate", authorities)
		}
	}
	if cert != "" {
		pair, err := readKeyPair(cert, or(os.Getenv("TENURE_CERT_KEY"), cert))
		if err != nil {
			return nil, fmt.Errorf("tenure: TENURE_CERT and TENURE_CERT_KEY: %w", err)
		}
		config.Certificates = []tls.Certificate{pair}
	}
	return config, nil
}

func readKeyPair(certFile, keyFile string) (tls.Certificate, error) {
	cert, certErr := readPEM(certFile)
	key, keyErr := readPEM(keyFile)
	if err := cmp.Or(certErr, keyErr); err != nil {
		return tls.Certificate{}, err
	}
	return tls.X509KeyPair(cert, key)
}

// readPEM drops byte order marks, because encoding/pem would skip the block after each one. Files
// that were concatenated have several.
func readPEM(file string) ([]byte, error) {
	text, err := os.ReadFile(file)
	if err == nil && !bytes.Contains(text, []byte("-----BEGIN")) {
		return nil, fmt.Errorf("%s is not PEM text in UTF-8 (%w)", file, ErrInvalid)
	}
	return bytes.ReplaceAll(text, []byte(byteOrderMark), nil), err
}

package tenure

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/url"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// The same defaults as in the gate, Tenure's idempotency proxy.
const (
	defaultMaxBody      = 16 << 20
	defaultWait         = 10 * time.Second
	defaultRetention    = 24 * time.Hour
	defaultKeyRetention = 7 * 24 * time.Hour
)

// storeWait is the longest time that a response is delayed while it is being stored.
const storeWait = 5 * time.Second

// IdempotentOption is an option of Idempotent: Service, ServiceOf, MaxBody, IgnoreKey, KeyFrom,
// RandomKeys, Webhook, Retention, KeyRetention, TTL, Wait, OnUnknown, RetryFor or Settle.
type IdempotentOption interface{ applyToWeb(*webOptions) error }

type webOptions struct {
	workOptions
	service    ServiceOf
	maxBody    int64
	ignoreKey  IgnoreKey
	keyFrom    string
	randomKeys *regexp.Regexp // matches only whole keys; may be nil
	isWebhook  bool
}

// Service is the name of the service to which keys belong. It must be the same in all processes of
// the service, and never change. Idempotent requires it, unless it has ServiceOf or TENURE_SERVICE.
type Service string

func (s Service) applyToWeb(o *webOptions) error {
	if s != "" {
		o.service = func(*http.Request) string { return string(s) }
	}
	return nil
}

// ServiceOf returns the [Service] of a request, for a program that serves several. If it returns
// "", the request gets 500 and does not run.
type ServiceOf func(*http.Request) string

func (s ServiceOf) applyToWeb(o *webOptions) error {
	o.service = s
	return nil
}

var errNoService = invalid("Idempotent needs tenure.Service or TENURE_SERVICE. If this service has run before, " +
	"use the name under which its keys are stored: the first word of their scope in `tenure once list`, which is " +
	`its host name or the name of its program. Otherwise choose a name that never changes, such as tenure.Service("shop")`)

// MaxBody is the size of the largest request with a key in bytes, by default 16 MiB. The body is
// kept in memory while the handler runs.
type MaxBody int64

func (m MaxBody) applyToWeb(o *webOptions) error {
	if m < 1 {
		return invalid("MaxBody must be positive, not %d: write tenure.MaxBody(64 << 20)", m)
	}
	o.maxBody = int64(m)
	return nil
}

// IgnoreKey selects requests that always run, with or without a key. Use it for a login, whose
// response is secret, and whose retry needs a new cookie. By default, no request is ignored.
type IgnoreKey func(*http.Request) bool

func (i IgnoreKey) applyToWeb(o *webOptions) error {
	o.ignoreKey = i
	return nil
}

// KeyFrom takes the key from another header, such as "X-GitHub-Delivery", or from a field of the
// JSON body, such as "/id". The handler can still read the whole body.
type KeyFrom string

func (k KeyFrom) applyToWeb(o *webOptions) error {
	o.keyFrom = string(k)
	return nil
}

// Webhook runs an event again until it gets a 2xx, so it implies Retry. Only its key and its URL
// identify an event, and the content may change between deliveries. The caller function may be nil.
//
//	client.Idempotent(nil, tenure.Service("shop"), tenure.Webhook(), tenure.KeyFrom("/id"))
func Webhook() IdempotentOption { return webhook{} }

type webhook struct{}

func (webhook) applyToWeb(o *webOptions) error {
	o.isWebhook = true
	return nil
}

func (t TTL) applyToWeb(o *webOptions) error          { return t.apply(&o.options) }
func (w WaitOption) applyToWeb(o *webOptions) error   { return w.apply(&o.options) }
func (r Retention) applyToWeb(o *webOptions) error    { return r.apply(&o.options) }
func (k KeyRetention) applyToWeb(o *webOptions) error { return k.apply(&o.options) }
func (d OnUnknown) applyToWeb(o *webOptions) error    { return d.applyToWork(&o.workOptions) }
func (r RetryFor) applyToWeb(o *webOptions) error     { return r.applyToWork(&o.workOptions) }
func (s Settle) applyToWeb(o *webOptions) error       { return s.applyToWork(&o.workOptions) }

// Idempotent makes a handler run once for each Idempotency-Key, across all processes of a service.
// If a request is repeated, it gets the same response, byte for byte, for 24 hours.
//
//	pay := client.Idempotent(userOf, tenure.Service("shop"))(http.HandlerFunc(charge))
//	http.Handle("POST /pay", pay)
//
// If middleware outside of it commits a transaction, handles errors or reads the body, also use
// [WrapServer].
//
// caller returns the authenticated user. A key belongs to a service, a caller, a method and a path,
// so two customers may use the same one. If caller returns "", the response is 401. For callers
// without credentials return "guest": their keys need 16 characters.
//
//   - POST and PATCH without a key get 400. GET, HEAD, OPTIONS and TRACE are passed on.
//     So are the requests that [IgnoreKey] selects, which should include logins.
//   - While the first request runs, others wait for its response for 10 s, or as long as Wait
//     allows. Then they get 409 with Retry-After.
//   - A key is random if it is a UUID of version 4 or 7, or matches [RandomKeys]. With any other
//     key, a guest's retry gets 409, and does not run. So does a retry under another host name.
//   - A different request with the same key gets 422, unless the stored response is a 4xx. Another
//     SOAPAction, X-Amz-Target or method override gets 422 even then.
//   - The handler runs to its end even if the client disconnects: its context does not end with the
//     connection, but keeps its deadline. [EffectKey] returns the key for a payment provider.
//   - Calls to Tenure with that context wait out an outage, for at most 20 s in total.
//   - After 408, a status of 500 or more, a panic, an incomplete response, a hijacked connection or
//     the death of the process, the work may have been done. A retry gets 409 until a person decides
//     (`tenure once reconcile`), or [Settle] does. With Retry, the handler runs again instead,
//     perhaps for the second time, until [RetryFor] has passed.
//   - 401, 403, 407, 412, 419, 421, 423, 425, 428 and 429 free the key, because nothing was done. So
//     does a 409 with Retry-After, and a 307 or 308 that changes only the scheme or the host. Any
//     other 409 is stored if the handler has written it and no earlier attempt's outcome is
//     unknown. Otherwise its outcome is unknown.
//   - The header Idempotency-Outcome overrides the status: `final` stores the response, and
//     `retryable` frees the key. So does a panic with ErrRetryable.
//   - A response that is flushed, or has more than 256 KiB, is sent while it is written. If it has
//     more than 256 KiB it is not stored, and a retry gets 409.
//   - The handler does not see Accept-Encoding, because a retry may accept other encodings.
//
// Invalid options panic, like invalid patterns of net/http.
func (c *Client) Idempotent(
	caller func(*http.Request) string, options ...IdempotentOption,
) func(http.Handler) http.Handler {
	o, err := middlewareOptions(options)
	if err != nil {
		panic(err)
	}

	if caller == nil && o.isWebhook {
		caller = func(*http.Request) string { return "webhook" }
	}
	if caller == nil {
		panic(invalid("caller is nil: pass a function that returns who sent a request"))
	}

	cors := new(corsCache)
	hints := &hints{routes: map[string]bool{}}
	return func(next http.Handler) http.Handler {
		return &middleware{client: c, caller: caller, webOptions: o, cors: cors, hints: hints, next: next}
	}
}

// middlewareOptions validates the options of Idempotent, and fills in their defaults.
func middlewareOptions(explicit []IdempotentOption) (webOptions, error) {
	defaults := []IdempotentOption{MaxBody(defaultMaxBody), Wait(defaultWait),
		Retention(defaultRetention), KeyRetention(defaultKeyRetention), Service(os.Getenv("TENURE_SERVICE"))}

	o := webOptions{workOptions: defaultWorkOptions()}
	for _, option := range append(defaults, explicit...) {
		if err := option.applyToWeb(&o); err != nil {
			return o, err
		}
	}

	if o.settle != nil && (o.onUnknown != Ask || o.isWebhook) {
		return o, errUnusedSettle
	}
	if o.onUnknown == Skip {
		return o, invalid("Skip leaves no response to repeat: use Ask or Retry")
	}
	if o.isWebhook {
		if o.hasOnUnknown && o.onUnknown != Retry {
			return o, invalid("with Webhook, the next delivery always runs: remove Ask")
		}
		o.onUnknown = Retry
	}
	if o.retryFor > 0 && o.onUnknown != Retry {
		return o, errUnusedRetryFor
	}

	if o.service == nil {
		return o, errNoService
	}
	return o, nil
}

// EffectKey returns Attempt.EffectKey for the request that has this context, or "" if Idempotent
// does not protect the request. Send it to a provider that supports idempotency keys.
func EffectKey(ctx context.Context) string {
	if run, ok := ctx.Value(runContextKey{}).(*keyedRun); ok {
		return run.attempt.EffectKey
	}
	return ""
}

// WrapServer lets Idempotent see requests as the client sent them, and responses as the client
// receives them. Put it outside of all other middleware:
//
//	server := &http.Server{Addr: ":8080", Handler: tenure.WrapServer(transaction(router))}
//
// A response is then stored after all middleware has returned. If a commit fails after the handler
// has reported success, the outcome is unknown, and no retry gets that success. Bodies up to 16 MiB
// can be compared even if other middleware has read them, unless that middleware also sets the key.
// Responses of routes without Idempotent are passed on as they are written.
//
// Without it, a commit that fails in outer middleware goes unnoticed. Behind middleware that has
// read the body or buffers the response, requests then get 500, and do not run.
func WrapServer(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if isSafe(r.Method) || wrappedOf(r) != nil {
			next.ServeHTTP(w, r)
			return
		}

		// Share the request with Idempotent. If it has a key, keep a copy of its body.
		wrapped := &wrappedRequest{name: requestName(r), target: r.RequestURI, path: r.URL.Path}
		ctx := context.WithValue(r.Context(), wrappedContextKey{}, wrapped)
		if key, _ := keyOf(r.Method, "Idempotency-Key", keyHeader(r)); key == "" {
			// Middleware may still set a key, such as a webhook's id.
			r = r.WithContext(ctx)
		} else {
			r = plainRequest(ctx, r)
			wrapped.body = copyBody(r, defaultMaxBody)
			r.Body = wrapped.body
		}
		defer removeUploads(r)

		response := newRecorder(w)
		response.ignoresClient = true
		response.isProtected = &wrapped.isProtected

		// After all middleware has ended, even with a panic, finish the attempt that Idempotent has
		// handed over. Without one, send what was buffered, such as a replay.
		returned := false
		defer func() {
			if run := wrapped.end(); run != nil {
				run.finish(response, returned)
			} else if returned {
				wrapped.restoreReplay(response)
				response.release()
			}
		}()
		next.ServeHTTP(response, r)
		returned = true
	})
}

// removeUploads deletes the temporary files of a form. The server does this only for its own
// request, not for a copy.
func removeUploads(r *http.Request) {
	if r.MultipartForm != nil {
		r.MultipartForm.RemoveAll()
	}
}

type (
	runContextKey     struct{}
	wrappedContextKey struct{}
)

// wrappedRequest is the per-request state that WrapServer and Idempotent share. The two may run in
// different goroutines, as with http.TimeoutHandler.
type wrappedRequest struct {
	name, target, path string
	body               *bodyCopy   // nil if the client has sent no key
	isProtected        atomic.Bool // Idempotent runs or replays the request

	mu       sync.Mutex
	run      *keyedRun
	replay   *storedResponse
	hasEnded bool
}

type storedResponse struct {
	status int
	header http.Header
	body   string
}

func (w *wrappedRequest) setReplay(stored *storedResponse) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.replay = stored
}

// restoreReplay undoes what outer middleware has done to a replay, because the stored response has
// passed through it once already. If that middleware has replaced the replay with an error, the
// error is kept.
func (w *wrappedRequest) restoreReplay(response *recorder) {
	w.mu.Lock()
	defer w.mu.Unlock()

	stored := w.replay
	if stored == nil || response.isLive || response.status != stored.status ||
		!haveSameEncoding(response.header, stored.header) {
		return
	}

	maps.Copy(response.header, stored.header)
	response.header.Del("Content-Length")
	response.body = []byte(stored.body)
}

func haveSameEncoding(a, b http.Header) bool {
	return a.Get("Content-Encoding") == b.Get("Content-Encoding")
}

// requestName distinguishes a request from others that a handler makes with the same context.
func requestName(r *http.Request) string {
	return r.RequestURI + " " + strings.Join(keyHeader(r), ",")
}

func wrappedOf(r *http.Request) *wrappedRequest {
	wrapped, ok := r.Context().Value(wrappedContextKey{}).(*wrappedRequest)
	if !ok {
		return nil
	}

	// Recognize the request by its target too, because middleware may have set the idempotency key.
	// A router may have removed a prefix of the path.
	isSameTarget := wrapped.target == r.RequestURI && strings.HasSuffix(wrapped.path, r.URL.Path)
	isInsideAttempt := r.Context().Value(runContextKey{}) != nil
	if wrapped.name == requestName(r) || (isSameTarget && !isInsideAttempt) {
		return wrapped
	}
	return nil
}

// adopt makes WrapServer responsible for finishing run. It fails if the client already has a
// response.
func (w *wrappedRequest) adopt(run *keyedRun) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.hasEnded || w.run != nil {
		return false
	}
	w.run = run
	return true
}

func (w *wrappedRequest) end() *keyedRun {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.hasEnded = true
	return w.run
}

// plainRequest returns a copy of a request that asks for a response without compression.
func plainRequest(ctx context.Context, r *http.Request) *http.Request {
	r = r.WithContext(ctx)
	r.Header = r.Header.Clone()
	r.Header.Del("Accept-Encoding")
	return r
}

type middleware struct {
	client *Client
	caller func(*http.Request) string
	webOptions
	cors  *corsCache
	hints *hints
	next  http.Handler
}

func (m *middleware) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	var key string
	var refusal *refusal
	if m.appliesTo(r) {
		key, refusal = m.findKey(r)
	}

	// A request that needs no key runs unprotected.
	if key == "" && refusal == nil {
		m.next.ServeHTTP(w, r)
		m.cors.learn(r, w.Header())
		return
	}

	if refusal == nil {
		refusal = m.serveOnce(w, r, key)
	}
	if refusal != nil {
		m.cors.apply(r, w.Header(), nil)
		refusal.write(w)
	}
}

// appliesTo reports whether this middleware must look for a key in the request.
func (m *middleware) appliesTo(r *http.Request) bool {
	// If both the application and the route have the middleware, the outer one does the work.
	outer, _ := r.Context().Value(runContextKey{}).(*keyedRun)
	isProtected := outer != nil && outer.name == requestName(r)
	if isSafe(r.Method) || isProtected {
		return false
	}
	return m.ignoreKey == nil || !m.ignoreKey(r)
}

// findKey is keyOf for the header or field that KeyFrom names. It leaves the body readable.
func (m *middleware) findKey(r *http.Request) (string, *refusal) {
	if m.keyFrom == "" {
		return keyOf(r.Method, "Idempotency-Key", keyHeader(r))
	}
	if !strings.HasPrefix(m.keyFrom, "/") {
		return keyOf(r.Method, m.keyFrom, r.Header.Values(m.keyFrom))
	}

	// The key is a field of the JSON body.
	copied := copyBody(r, m.maxBody)
	body, refusal := m.readBody(r, copied, wrappedOf(r))
	if refusal != nil {
		return "", refusal
	}
	r.Body = io.NopCloser(bytes.NewReader(copied.bytes))
	if field, ok := fieldIn(body, m.keyFrom); ok {
		return keyOf(r.Method, m.keyFrom, []string{field})
	}
	return keyOf(r.Method, m.keyFrom, nil)
}

// serveOnce runs or replays a request that has a key, or returns why it does neither.
func (m *middleware) serveOnce(w http.ResponseWriter, r *http.Request, key string) *refusal {
	wrapped := wrappedOf(r)
	if buffer := bufferAround(w, r); buffer != nil && wrapped == nil {
		return m.misconfigured(r, fmt.Sprintf("outer middleware holds the response back in a %T, "+
			"so the client may get a different one than is stored", buffer))
	}

	// A client that disconnects ends the wait, but not a call that may have started the attempt.
	waiting := r.Context()
	ctx := context.WithoutCancel(waiting)
	r = plainRequest(ctx, r)

	// The program's functions may read the body, so keep a copy for the fingerprint and the handler.
	copied := copyBody(r, m.maxBody)
	r.Body = copied
	caller := m.caller(r)
	if refusal := m.checkCaller(caller, key); refusal != nil {
		return refusal
	}
	service := m.service(r)
	if service == "" {
		m.client.log.Error("tenure: ServiceOf has returned no name: return one for each request", "request", note(r))
		return refuse(500, "misconfigured", "same-key", "the request was not carried out, because its service has no name")
	}
	body, refusal := m.readBody(r, copied, wrapped)
	if refusal != nil {
		return refusal
	}
	r.Body = io.NopCloser(bytes.NewReader(copied.bytes))

	// Begin an attempt, or get the response of an earlier one.
	scope, err := m.scopeFor(ctx, r, service, caller, key)
	if err != nil {
		return m.refuseAfter(err)
	}
	claim := m.claimOf(r, caller, key)
	if claim.isGuest {
		m.hints.noteGuestKey(m.client.log, r)
	}
	details := Fields{"note": claim.noteWith(note(r)), "key_retention_ms": m.keyRetention.Milliseconds()}
	if m.isWebhook {
		details["webhook"] = true
	} else {
		details["fingerprint"] = Fields{"algorithm": fingerprintRules, "digest": fingerprint(r, body)}
	}
	o := m.optionsFor(r, copied.bytes, claim.owner)
	a, replay, err := m.client.begin(ctx, waiting, Fields{"scope": scope, "key": key}, details, o)
	if refused, ok := errors.AsType[*RefusedError](err); ok && refused.Facts["differs"] != "" {
		return m.withhold(r, claim, refused.Facts["differs"])
	}
	if err != nil {
		return m.refuseAfter(err)
	}
	if replay != nil {
		if mark := claim.differsFrom(replay); mark != "" {
			return m.withhold(r, claim, mark)
		}
	}

	if wrapped != nil {
		wrapped.isProtected.Store(true)
	}
	if replay != nil {
		m.hints.noteReplay(m.client.log, r, replay.httpStatus())
		m.replay(w, r, replay)
		return nil
	}

	if deadline, ok := waiting.Deadline(); ok { // keep the application's deadline
		var cancel context.CancelFunc
		ctx, cancel = context.WithDeadline(ctx, deadline)
		defer cancel()
	}
	m.runHandler(ctx, w, r, a, claim.owner, wrapped)
	return nil
}

// refuseAfter returns the refusal for a failed call to Tenure.
func (m *middleware) refuseAfter(err error) *refusal {
	refusal := refusalOf(err)
	if refusal.status == 503 { // log the details, which contain internal addresses
		m.client.log.Warn("tenure: refused a request, because its key could not be checked", "error", err)
	}
	return refusal
}

// checkCaller refuses an unknown caller, and a guest's key that another guest could guess.
func (m *middleware) checkCaller(caller, key string) *refusal {
	if isPlaceholder(caller) {
		return refuse(401, "caller-missing", "same-key", "a request with a key needs a known caller. "+ignoreKeyHint)
	}
	if !m.isWebhook && isGuest(caller) {
		if err := checkGuestKey(key); err != nil {
			return refuse(400, "key-malformed", "new-key", err.Error())
		}
	}
	return nil
}

// scopeFor returns the scope of a request's key: its service, caller, method and path.
func (m *middleware) scopeFor(ctx context.Context, r *http.Request, service, caller, key string) (string, error) {
	path, query := target(r)
	if !m.isWebhook || query == "" {
		return scopeOf(service, caller, r.Method, path), nil
	}

	// Clients of version 0.1.0 have stored events under their plain query. Such an event keeps that
	// scope, so it does not run again.
	decoded, _ := url.PathUnescape(query)
	plain := scopeOf(service, caller, r.Method, path+"?"+cmp.Or(decoded, query))
	err := m.client.Read(ctx, "idempotency:get", Fields{"scope": plain, "key": key}, nil)
	if errors.Is(err, ErrNotFound) {
		return scopeOf(service, caller, r.Method, eventAddress(path, query)), nil
	}
	return plain, err
}

// withhold refuses a request whose key was first used with another value of this mark.
func (m *middleware) withhold(r *http.Request, claim keyClaim, mark string) *refusal {
	if mark == operationMark {
		return refusalOf(ErrMismatch)
	}

	reason := "it was first used under another host name. " +
		"Let the caller function include the tenant, use tenure.ServiceOf, "
	if claim.isGuest {
		reason = "guests cannot be told apart. Let the caller function identify them, "
	}
	m.client.log.Warn("tenure: withheld an earlier request's outcome, because its key is not random, and "+
		reason+randomKeysHint, "request", note(r))
	return refuse(409, "caller-unsure", "ask",
		"a request with this key may have run, but it may have been another caller's, so its outcome is withheld. "+
			"Check whether your request has run. For new requests, use a random key, such as a UUID")
}

// runHandler runs the handler under an attempt, and records the response that will end it.
func (m *middleware) runHandler(
	ctx context.Context, w http.ResponseWriter, r *http.Request, a *onceAttempt, owner string, wrapped *wrappedRequest,
) {
	working, returned := a.start(ctx, outliveRecord)
	defer returned()

	run := &keyedRun{
		attempt:   a,
		name:      requestName(r),
		note:      note(r),
		url:       publicURL(r),
		owner:     owner,
		isWebhook: m.isWebhook,
		before:    w.Header().Clone(),
		response:  newRecorder(w),
	}
	run.response.ignoresClient = true
	defer func() { // even if the handler panics
		if run.returned {
			m.cors.learn(r, w.Header())
		}
		run.handlerEnded(wrapped)
	}()

	r = r.WithContext(context.WithValue(working, runContextKey{}, run))
	defer removeUploads(r)
	defer notePanic(&run.panicReason, &run.didNothing)
	m.next.ServeHTTP(run.response, r)
	run.returned = true
}

// optionsFor returns the options of one request. Their Settle function gets a copy of it.
func (m *middleware) optionsFor(r *http.Request, body []byte, owner string) workOptions {
	o := m.workOptions
	o.budget = new(waitBudget)
	if m.settle != nil {
		o.encodeSettled = func(v Verdict) (Fields, error) { return encodeSettledResponse(v, owner) }
		o.settle = func(ctx context.Context, unknown UnknownAttempt) (Verdict, error) {
			unknown.Request = r.Clone(ctx)
			unknown.Request.Body = io.NopCloser(bytes.NewReader(body))
			if r.MultipartForm == nil { // otherwise, the handler still needs the files
				defer removeUploads(unknown.Request)
			}
			return m.settle(ctx, unknown)
		}
	}
	return o
}

// Response is what the retries of a settled request get.
type Response struct {
	Status int         // 200 to 599; 0 means 200
	Header http.Header // may be nil
	Body   string      // not stored if it has more than 256 KiB
}

// encodeSettledResponse returns the stored form of a verdict, for Idempotent.
func encodeSettledResponse(verdict Verdict, owner string) (Fields, error) {
	if verdict.failure != nil {
		return nil, invalid("Failed decides nothing for a request: use WasDone with a tenure.Response, such as a 402")
	}

	value := verdict.result
	response, ok := value.(Response)
	if !ok {
		return nil, invalid("WasDone got a %T, but Idempotent needs a tenure.Response", value)
	}
	status := cmp.Or(response.Status, http.StatusOK)
	if status < 200 || status > 599 {
		return nil, invalid("WasDone got the status %d: it must be from 200 to 599", status)
	}

	result := Fields{"status": status, "replaceable": isReplaceable(status)}
	if len(response.Body) > resultMax {
		return result.with(notRetained([]byte(response.Body))), nil
	}

	result["headers"] = encodeHeaders(response.Header, owner)
	return result.set("body", []byte(response.Body)), nil
}

// readBody returns the bytes that the client has sent.
func (m *middleware) readBody(r *http.Request, copied *bodyCopy, wrapped *wrappedRequest) ([]byte, *refusal) {
	body, err := copied.all()
	isConsumed := errors.Is(err, http.ErrBodyReadAfterClose) || (err == nil && isIncomplete(r, body))

	// Prefer the copy of WrapServer, which includes what outer middleware has read.
	if wrapped != nil && wrapped.body != nil && err == nil {
		original, originalErr := wrapped.body.all()
		if !wrapped.body.isTooLarge() {
			body = original
			err = originalErr
			isConsumed = false
		}
	}

	// A webhook has no fingerprint, so its body matters only if it contains the key.
	needsBody := !m.isWebhook || strings.HasPrefix(m.keyFrom, "/")
	tooLarge := &http.MaxBytesError{Limit: m.maxBody}
	switch {
	case errors.As(err, &tooLarge) || max(int64(len(body)), r.ContentLength) > m.maxBody:
		return nil, refuse(413, "request-too-large", "new-key", fmt.Sprintf(
			"a request with a key can have at most %d bytes here: tenure.MaxBody sets this limit", tooLarge.Limit))
	case isConsumed && !needsBody:
		return body, nil
	case isConsumed:
		return nil, m.misconfigured(r, "outer middleware has read the body, for example with ParseForm, "+
			"so the request cannot be compared with its retries")
	case err != nil:
		return nil, refuse(400, "request-unreadable", "same-key", "the body could not be read")
	}
	return body, nil
}

// isIncomplete reports whether a part of the body was read before.
func isIncomplete(r *http.Request, body []byte) bool {
	if r.ContentLength < 0 {
		return len(body) == 0 && r.Header.Get("Content-Type") != ""
	}
	// A body shorter than its Content-Length was partly read, unless outer middleware has
	// decompressed it.
	return int64(len(body)) < r.ContentLength && (len(body) == 0 || r.Header.Get("Content-Encoding") == "")
}

// misconfigured refuses a request that cannot be protected with this order of middleware.
func (m *middleware) misconfigured(r *http.Request, detail string) *refusal {
	detail += ": put tenure.WrapServer around the handler of the server, or Idempotent outside of that middleware"
	m.client.log.Error("tenure: "+detail, "request", note(r))
	return refuse(500, "misconfigured", "same-key", detail)
}

// replay sends a stored response. Its headers replace those of outer middleware, as they did the
// first time.
func (m *middleware) replay(w http.ResponseWriter, r *http.Request, replay *replay) {
	header := w.Header()
	stored := replay.httpHeader()

	// The CORS headers must fit this retry's origin, and Vary keeps what outer middleware has set.
	m.cors.apply(r, header, stored)
	for _, name := range corsHeaders {
		stored.Del(name)
	}
	for _, name := range names(header["Vary"]) {
		if !slices.Contains(names(stored["Vary"]), name) {
			stored.Add("Vary", name)
		}
	}

	maps.Copy(header, stored)
	header.Set("Idempotent-Replayed", "true")
	header.Set("Age", strconv.FormatInt(replay.Finished/1000, 10))
	header.Set("Idempotency-First-Seen", strconv.FormatInt(replay.FirstSeen/1000, 10))

	status := replay.httpStatus()
	body := replay.body()
	if status == http.StatusNoContent || status == http.StatusNotModified {
		body = ""
	}

	// WrapServer undoes what outer middleware does to the replay.
	if wrapped := wrappedOf(r); wrapped != nil {
		wrapped.setReplay(&storedResponse{status, stored.Clone(), body})
	}
	w.WriteHeader(status)
	io.WriteString(w, body)
}

// httpHeader returns the stored headers that are safe to send. An operator can store any header,
// such as a wrong Content-Length.
func (r *replay) httpHeader() http.Header {
	isControl := func(c rune) bool { return (c < ' ' && c != '\t') || c == 0x7f }

	header := http.Header{}
	for _, field := range r.Result.Headers {
		isValid := !strings.ContainsFunc(field.Value, isControl)
		if isValid && !slices.Contains(notStored, http.CanonicalHeaderKey(field.Name)) {
			header.Add(field.Name, field.Value)
		}
	}
	return header
}

// httpStatus returns the status of a replay. An operator may have stored none, or an exit code.
func (r *replay) httpStatus() int {
	switch {
	case r.Result.Status >= 200 && r.Result.Status <= 599:
		return r.Result.Status
	case r.Failed:
		return http.StatusInternalServerError
	default:
		return http.StatusOK
	}
}

// keyedRun is a request whose handler runs under an attempt.
type keyedRun struct {
	attempt     *onceAttempt
	name, note  string
	url         *url.URL // as the client has sent it
	owner       string   // is stored with the response; may be empty
	isWebhook   bool
	before      http.Header // the headers that outer middleware had set
	response    *recorder   // records what the handler writes
	returned    bool        // the handler has not panicked
	panicReason string
	didNothing  bool // the handler has panicked with ErrRetryable
}

// handlerEnded ends the attempt when the handler exits, unless WrapServer will end it later.
func (run *keyedRun) handlerEnded(wrapped *wrappedRequest) {
	response := run.response
	if wrapped == nil {
		// The server sends 200 if nothing was written. But a framework may still turn an error of
		// the handler into a response, or may have let the handler write past the recorder.
		wroteNothing := run.returned && response.status == 0 && !response.isBroken
		if wroteNothing && !isServerWriter(response.next) {
			response.isDone = true
			run.end(run.unknown("the handler has written no response: call WriteHeader, or use tenure.WrapServer"))
			return
		}
		run.finish(response, run.returned)
		return
	}

	// Pass the response on to outer middleware. WrapServer stores what that makes of it.
	if run.returned {
		response.release()
	}
	response.isDone = true
	if !wrapped.adopt(run) {
		run.end(run.unknown("the client got a response before the handler had ended"))
	}
}

func isServerWriter(w http.ResponseWriter) bool { return strings.HasPrefix(packageOf(w), "net/http") }

// finish stores the outcome, and then releases the response that the client gets.
func (run *keyedRun) finish(final *recorder, returned bool) {
	if !returned {
		final.isDone = true
		run.end(run.unknown("a panic"))
		return
	}
	if final.isDone {
		run.end(run.unknown("the client got a response before the handler had begun"))
		return
	}

	if !final.isBroken {
		final.WriteHeader(http.StatusOK) // no effect if a status was already written
	}
	err := run.end(run.outcome(final))

	// If another attempt has taken over, its response counts. Replace ours unless it has been sent.
	if errors.Is(err, ErrFenced) && !final.isLive {
		final.isDone = true
		clear(final.Header())
		maps.Copy(final.Header(), run.before)
		refuse(409, "superseded", "same-key",
			"another attempt took over while this one was running: retry to get its response").
			after(time.Second).write(final.next)
	}
	final.release()
}

// outcome returns the API call that ends the attempt, chosen from the response that the client
// receives.
func (run *keyedRun) outcome(final *recorder) func() error {
	response := final
	status := final.status
	stated := final.header.Get(outcomeHeader)
	isTruncated := final.isTruncated()

	// If outer middleware has kept the handler's status, what the handler wrote counts too.
	isFromHandler := run.returned && run.response.status == status
	if isFromHandler {
		stated = cmp.Or(stated, run.response.header.Get(outcomeHeader))
		isTruncated = isTruncated || run.response.isTruncated()
		if !haveSameEncoding(final.header, run.response.header) { // a retry may accept other encodings
			response = run.response
		}
	}

	switch {
	case stated == "retryable", run.didNothing && stated != "final":
		return run.fail("retryable")
	case final.isBroken || run.response.isBroken || isTruncated:
		return run.unknown("the response is incomplete, or an error came after its status")
	case !run.returned && (status < 400 || run.response.isLive):
		return run.unknown("a panic")
	case stated == "final":
		return run.complete(response)
	case saysNothingDone(run.url, status, final.header):
		return run.fail("nothing_ran")
	case status == 408 || status >= 500:
		return run.unknown("status " + strconv.Itoa(status))
	case run.isWebhook && status >= 300:
		return run.fail("nothing_ran")
	case status == http.StatusConflict && run.attempt.isAfterUnknown: // the earlier request may still run
		return run.unknown("status 409")
	case status == http.StatusConflict && !isFromHandler: // such as a violated constraint, after an effect
		return run.unknown("status 409, from outside of the handler")
	default:
		return run.complete(response)
	}
}

// complete returns the call that stores a response.
func (run *keyedRun) complete(response *recorder) func() error {
	status := response.status
	result := Fields{"status": status, "replaceable": isReplaceable(status)}
	content := response.content(run.before, run.owner)
	size := response.size
	digest := response.digest.Sum(nil)

	return func() error {
		_, err := run.attempt.complete(context.Background(), result, content, size, digest)
		return err
	}
}

func (run *keyedRun) fail(how string) func() error {
	return func() error { return run.attempt.end(context.Background(), "fail", Fields{how: true}) }
}

// unknown logs that the work may have been done, and returns the call that reports this. A panic
// with ErrRetryable frees the key instead.
func (run *keyedRun) unknown(reason string) func() error {
	if run.didNothing {
		return run.fail("retryable")
	}

	reason = cmp.Or(run.panicReason, reason)
	run.attempt.client.log.Warn("tenure: the outcome of a request is unknown",
		"request", run.note, "key", run.attempt.ref["key"], "reason", reason)
	return func() error { return run.attempt.end(context.Background(), "fail", unknownOutcome(reason)) }
}

// end makes the call that ends the attempt. A slow call continues in the background: the work is
// done, and an error now would make the client repeat the work.
func (run *keyedRun) end(call func() error) error {
	ended := make(chan error, 1)
	go func() {
		defer run.attempt.release()
		ended <- call()
	}()

	select {
	case err := <-ended:
		return err
	case <-time.After(storeWait):
		return nil
	}
}

func isSafe(method string) bool {
	return slices.Contains([]string{"GET", "HEAD", "OPTIONS", "TRACE"}, method)
}

func keyHeader(r *http.Request) []string {
	if given := r.Header.Values("Idempotency-Key"); len(given) > 0 {
		return given
	}
	return r.Header.Values("X-Idempotency-Key")
}

const ignoreKeyHint = "A route such as a login needs the option tenure.IgnoreKey"

// keyOf returns the key among the given values, or "" if the request has none and needs none.
// The values come from the header or field named source.
func keyOf(method, source string, given []string) (string, *refusal) {
	if len(given) == 0 {
		if method == "POST" || method == "PATCH" {
			return "", refuse(400, "key-missing", "new-key",
				"this request needs an idempotency key in `"+source+"`: a new random one, and the same for each retry. "+
					ignoreKeyHint)
		}
		return "", nil
	}
	if len(given) > 1 {
		return "", refuse(400, "key-malformed", "new-key", "a request must have only one idempotency key")
	}

	key, err := keyIn(given[0])
	if err != nil {
		return "", refuse(400, "key-malformed", "new-key", err.Error())
	}
	return key, nil
}

// note describes a request in logs and lists. The path has no spaces, so that no part of it can
// pass for a mark.
func note(r *http.Request) string {
	text := strconv.QuoteToASCII(r.Method + " " + strings.ReplaceAll(r.URL.Path, " ", "%20"))
	return truncate(text[1:len(text)-1], noteMax)
}

// refusal is the problem+json response that is sent when the handler does not run.
type refusal struct {
	status              int
	kind, retry, detail string
	retryAfter          time.Duration
}

func refuse(status int, kind, retry, detail string) *refusal {
	return &refusal{status: status, kind: kind, retry: retry, detail: detail}
}

func (r *refusal) after(pause time.Duration) *refusal {
	r.retryAfter = pause
	return r
}

func (r *refusal) write(w http.ResponseWriter) {
	w.Header().Set("Content-Type", "application/problem+json")
	w.Header().Set("Idempotency-Retry", r.retry)
	if r.retryAfter > 0 {
		secondsRoundedUp := int((r.retryAfter + time.Second - 1) / time.Second)
		w.Header().Set("Retry-After", strconv.Itoa(secondsRoundedUp))
	}

	// Stripe's SDKs take a response without the member `error` for a success.
	stripeError := Fields{"type": "idempotency_error", "code": r.kind, "message": r.detail}
	if r.status >= 500 {
		stripeError["type"] = "api_error"
	}

	w.WriteHeader(r.status)
	json.NewEncoder(w).Encode(Fields{"type": "urn:tenure:idempotency:" + r.kind,
		"title": http.StatusText(r.status), "status": r.status, "detail": r.detail, "error": stripeError})
}

// refusalOf returns the response for an error of begin.
func refusalOf(err error) *refusal {
	switch {
	case errors.Is(err, ErrInFlight) && errors.Is(err, errUndecided):
		return refuse(409, "in-flight", "same-key",
			"it is not known yet whether a request with this key has run: retry later").after(undecidedPause)
	case errors.Is(err, ErrInFlight):
		return refuse(409, "in-flight", "same-key",
			"a request with this key is still running: retry later").after(time.Second)
	case errors.Is(err, ErrMismatch):
		return refuse(422, "mismatch", "ask",
			"the key was first used for another request. Use a new key for a new request. If this is a "+
				"retry, something in it has changed: with a new key, the work may be done twice")
	case errors.Is(err, ErrNeedsReconcile) && errors.Is(err, errUndecided):
		return refuse(409, "needs-reconcile", "same-key",
			"an earlier request with this key may have done its work: retry later to find out").after(30 * time.Second)
	case errors.Is(err, ErrNeedsReconcile):
		return refuse(409, "needs-reconcile", "ask",
			"an earlier request with this key may have done its work: someone has to check this, and decide")
	case errors.Is(err, ErrResultNotRetained):
		return refuse(409, "result-not-retained", "ask",
			"the request has run, but its response is no longer stored: read what it has changed")
	}
	return refuse(503, "unavailable", "same-key",
		"the service that stores the keys is unavailable, so this try did nothing").after(time.Second)
}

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
	"math/rand/v2"
	"net/http"
	"net/http/httptrace"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"
	"unicode/utf8"
)

const (
	// The server remembers a request id for ten minutes. Retrying for only half of that leaves a
	// margin for clock errors.
	retryMax    = 5 * time.Minute
	pauseMin    = 20 * time.Millisecond
	pauseMax    = 500 * time.Millisecond
	responseMax = 64 << 20
	// How long a new client waits for every endpoint to report its cluster id, unless a majority
	// agrees sooner.
	chooseTime = time.Second
	// How long a program that is shutting down waits for the server when it releases a resource.
	releaseTimeout = 700 * time.Millisecond
	// How long the server lets watch:poll wait if it has no wait_ms.
	defaultPollTime = 20 * time.Second
)

// Fields is the JSON body of a call, as described in docs/guides/http.md.
type Fields map[string]any

// Change makes any call of docs/guides/http.md that changes something, such as "locks:acquire-many". It
// has a request id, and is retried like every other change. The response is decoded into reply,
// unless that is nil. Like Read, it adds wait_ms to the client's Timeout.
func (c *Client) Change(ctx context.Context, call string, body Fields, reply any) error {
	r := request{call: call, body: withParentJob(ctx, call, body), pollTime: pollTimeOf(call, body)}
	return c.change(ctx, r, reply)
}

// Read makes any call of docs/guides/http.md that changes nothing, such as "locks:get" or "queues".
//
// A long poll gets its time: wait_ms in the body is added to the client's Timeout. A deadline of
// ctx still ends the call.
func (c *Client) Read(ctx context.Context, call string, body Fields, reply any) error {
	return c.do(ctx, request{call: call, body: body, pollTime: pollTimeOf(call, body)}, reply)
}

// readFunc makes a call that changes nothing, such as Client.Read.
type readFunc func(ctx context.Context, call string, body Fields, reply any) error

// change makes a call under a new request id.
func (c *Client) change(ctx context.Context, r request, reply any) error {
	ids := &c.changeIDs
	if r.pollTime > 0 {
		ids = &c.waitIDs
	}
	id, done := ids.begin()
	defer done()

	r.id = &id
	return c.do(ctx, r, reply)
}

// pollTimeOf returns how long a call asks the server to hold back its response.
func pollTimeOf(call string, body Fields) time.Duration {
	if wait := body["wait_ms"]; wait != nil {
		// It may be a string or any type of number. The server refuses everything else.
		text, _ := json.Marshal(wait)
		ms, _ := strconv.ParseInt(strings.Trim(string(text), `"`), 10, 64)
		return millis(min(max(ms, 0), waitMax.Milliseconds()))
	}

	if call != "watch:poll" {
		return 0
	}
	if resume := body["resume"]; resume != nil && resume != "" || body["revision"] != nil {
		return defaultPollTime
	}
	return 0
}

// request is a call with all of its tries.
type request struct {
	call string
	body Fields
	id   *requestID // set for a change; nil for a read
	// For a long poll: the time added to the call's timeout, and to the limit of each try.
	pollTime time.Duration
	// If set, a try ends after this time at the latest, however long the client's timeout is.
	tryLimit time.Duration
	// For calls that wait in a queue: the time added to the call's timeout, and the timeout of one
	// try.
	maxWait, tryTime time.Duration
	// A wait that creates its session is the caller's first contact. Until a member may have
	// received it, it has the limits of a call that does not wait.
	isFirstContact bool
	// If set, the wait follows the renewals of its session from member to member.
	route *route
	// If set, a successful call stores the bootTime from which a lease that it grants must count.
	leaseStart *time.Duration
}

func (r request) waits() bool { return r.tryTime > 0 }

// do retries a call, round robin over the endpoints, until it gets a response. A response is final,
// unless the member lacks a quorum or its record store: another member may have them.
func (c *Client) do(ctx context.Context, r request, reply any) (err error) {
	defer observeFailure(ctx, &err)
	ctx = unobserved(ctx)
	scope := callContextOf(ctx).scope
	if err := scope.admitCall(r.call, r.body); err != nil {
		return err
	}

	work := begunWorkOf(ctx)
	if !work.overridesTimeoutOf(c) {
		work = nil
	}

	c, body, err := c.redirect(r.call, r.body)
	if err != nil {
		return err
	}
	text, err := c.encode(r.call, body, r.id)
	if err != nil {
		return invalid("%s: %v", r.call, cmp.Or(errors.Unwrap(err), err))
	}

	retries := c.newRetrier(ctx, r, work, bootTime())
	err = c.send(ctx, &retries, text, reply)

	// After an outage, the handler's next look at its context must not come before the heartbeat.
	if hasWaited := work != nil && retries.failures > 0; hasWaited && !isRetryable(err) {
		scope.outageEnded(ctx)
	}
	if refused, isRefused := err.(*RefusedError); isRefused {
		return scope.callRefused(r.body, refused)
	}
	return err
}

// send makes the tries of a call.
func (c *Client) send(ctx context.Context, r *retrier, text []byte, reply any) error {
	at := int(c.current.Load())
	pause := pauseMin
	hasWarned := false

	for ctx.Err() == nil {
		now := bootTime()
		limit := r.beginTry(now)
		if limit <= 0 {
			break
		}
		if r.left(now) <= 0 && !hasWarned {
			hasWarned = true
			c.log.Warn("tenure: a call keeps trying past its timeout, because its work has begun",
				"call", r.call, "error", r.cause)
		}

		// Retries are sent alone, in case it was their batch that failed.
		mayBatch := r.cause == nil && isQuick(r.call, r.body, len(text))
		trying, endTry := r.route.beginTry(ctx, at, at+1)
		sent, err := c.try(trying, limit, c.poolFor(r.request), mayBatch, c.endpoints[at], r.call, text, reply)
		next, wasRerouted := endTry()
		if err == nil {
			c.current.Store(int64(at))
			if r.leaseStart != nil {
				*r.leaseStart = r.appliedSince()
			}
			return nil
		}
		if refused := finalRefusal(err); refused != nil {
			c.current.Store(int64(at))
			return afterLostTries(r.request, r.wasSent, refused)
		}

		if wasRerouted && errors.Is(err, context.Canceled) {
			err = fmt.Errorf("%s: %w", c.endpoints[at], errRerouted)
		}
		mustPause := r.tryFailed(bootTime(), sent, err)
		if len(c.endpoints) == 1 && errors.Is(err, errOtherCluster) {
			break // no other endpoint is left to try
		}
		at = next % len(c.endpoints)
		if mustPause {
			sleep(ctx, r.limitPause(bootTime(), pause-rand.N(pause/4)))
			pause = min(2*pause, pauseMax)
		}
	}

	// The caller may look at its context next, whose timer can be a moment late.
	if deadline, ok := ctx.Deadline(); ok && time.Until(deadline) < time.Millisecond {
		sleep(ctx, pauseMax)
	}
	return r.giveUp(bootTime(), ctx.Err())
}

func (c *Client) poolFor(r request) *http.Transport {
	switch {
	case r.waits(), r.pollTime > 0:
		return c.waits
	case usesRecords(r.call):
		return c.records
	}
	return c.calls
}

// once makes a call with a single try, because it has no request id, or because a retry would have
// other fields. If the endpoint does not respond, the next call starts at another one.
func (c *Client) once(
	ctx context.Context, timeout time.Duration, pool *http.Transport, call string, body Fields, reply any,
) error {
	return c.onceWith(ctx, tryOptions{timeout: timeout, pool: pool}, call, body, reply)
}

// tryOptions says how to make a single try.
type tryOptions struct {
	timeout  time.Duration
	pool     *http.Transport
	mayBatch bool
	routes   []*route // their waits are led to a member that responds
}

// onceWith is once with all options.
func (c *Client) onceWith(ctx context.Context, o tryOptions, call string, body Fields, reply any) error {
	c, body, err := c.redirect(call, body)
	if err != nil {
		return err
	}
	text, err := c.encode(call, body, nil)
	if err != nil {
		return err
	}

	at := c.current.Load()
	_, err = c.try(ctx, o.timeout, o.pool, o.mayBatch, c.endpoints[at], call, text, reply)
	if err == nil || finalRefusal(err) != nil {
		for _, waits := range o.routes {
			waits.confirm(int(at))
		}
		return err
	}
	if errors.Is(err, context.Canceled) && (call == "watch:poll" || call == "services:get") {
		return err // a watch or a follower has ended, which says nothing about the member
	}

	c.current.CompareAndSwap(at, (at+1)%int64(len(c.endpoints)))
	for _, waits := range o.routes {
		waits.leave(int(at), int(c.current.Load()))
	}
	return err
}

// encode returns the body with the fields that every call has.
func (c *Client) encode(call string, body Fields, id *requestID) ([]byte, error) {
	whole := maps.Clone(body)
	if whole == nil {
		whole = Fields{}
	}
	if id != nil {
		whole["request"] = id
	}
	if c.namespace != "" && !isClusterWide(call) {
		whole["namespace"] = c.namespace
	}
	return json.Marshal(whole)
}

// isClusterWide reports whether a call applies to the whole cluster. Such calls have no namespace,
// and some of their responses have no header.
func isClusterWide(call string) bool {
	if end := strings.IndexAny(call, ":/"); end >= 0 {
		call = call[:end]
	}
	return slices.Contains([]string{"access", "members", "namespaces", "roles", "status", "users"}, call)
}

// failure is the error of a call without a response.
type failure struct {
	call  string
	kind  error // ErrUnknown or ErrUnavailable
	cause error // error of the last try; nil if there was no try
	ended error // error of the context, or nil
}

func (f *failure) Error() string {
	cause := f.cause
	if cause == nil {
		cause = f.ended
	}
	return fmt.Sprintf("tenure: %s: %v: %v", f.call, f.kind, cause)
}

// withCallName makes an error name the function that the user called, instead of the API call.
func withCallName(call string, err error) error {
	if f, ok := errors.AsType[*failure](err); ok {
		f.call = call
	}
	return err
}

func (f *failure) Unwrap() []error {
	var all []error
	for _, err := range []error{f.kind, f.cause, f.ended} {
		if err != nil {
			all = append(all, err)
		}
	}
	return all
}

// afterLostTries returns the error for a call that was refused after earlier tries got no response.
// The refusal is normally final: had an earlier try been applied, the server would have replayed
// its response. But the server may return the codes below before it looks up that response, or
// after it has forgotten it. The outcome is then unknown.
func afterLostTries(r request, wasSent bool, refused *RefusedError) error {
	refused.followsLostTry = refused.followsLostTry || wasSent

	switch refused.Code {
	case ErrSessionExpired, ErrRateLimited, ErrQuota:
		if refused.followsLostTry && r.id != nil {
			return &failure{call: r.call, kind: ErrUnknown, cause: refused}
		}
	}
	if refused.outcome == "unknown" {
		return &failure{call: r.call, kind: ErrUnknown, cause: refused}
	}
	return refused
}

// try sends a call once. sent is false if the call certainly did not reach any server.
func (c *Client) try(
	ctx context.Context, timeout time.Duration, pool *http.Transport, mayBatch bool,
	endpoint, call string, body []byte, reply any,
) (sent bool, err error) {
	defer func() {
		if err != nil && finalRefusal(err) == nil { // the server may have moved
			c.resolver.refresh(hostOf(endpoint), pauseMax)
		}
	}()

	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	if err := c.choose(ctx, min(timeout/2, chooseTime)); err != nil {
		return false, err
	}
	// Another cluster would apply the call, so it only gets a read until it is ours again.
	if err, isForeign := c.foreign.Load(endpoint); isForeign {
		if c.clusterAt(ctx, pool, endpoint) != c.cluster.Load() {
			pool.CloseIdleConnections()
			return false, err.(error)
		}
		c.foreign.Delete(endpoint)
	}
	sentLogin := c.login.header()
	var got rawResponse
	err = errNoBatches
	if b := c.batchers[batchLane{endpoint, laneKindOf(call)}]; mayBatch && !b.isDisabled.Load() {
		got, sent, err = b.exchange(ctx, call, body)
	}
	if err == errNoBatches {
		got, sent, err = c.exchange(ctx, pool, endpoint, call, body)
	}
	if err != nil {
		// A receive is only cancelled if it stays silent while its worker stops.
		if sent && (c.isReceive(pool, call) || !errors.Is(err, context.Canceled)) {
			c.dropIdle(endpoint, pool == c.waits && !c.isReceive(pool, call))
		}
		return sent, fmt.Errorf("%s: %w", endpoint, err)
	}

	err = c.read(endpoint, call, got, reply)
	var refused *RefusedError
	if err != nil && !errors.As(err, &refused) {
		c.dropIdle(endpoint, false) // these connections may lead to the server's old address
	}
	if refused != nil {
		refused.followsLostTry = got.wasResent
	}
	if refused != nil && refused.Code == ErrUnauthenticated && c.login.reload(sentLogin) {
		return refused.outcome == "unknown" || got.wasResent, fmt.Errorf("%s: %w", endpoint, errPasswordChanged)
	}
	return true, err // even a member of another cluster has applied the call
}

// isReceive reports whether a try is a worker's receive, which may be part of an ack.
func (c *Client) isReceive(pool *http.Transport, call string) bool {
	return pool == c.waits && (call == "queues:receive" || call == "queues:ack")
}

// dropIdle closes idle connections after a try without a response, because they may be dead too. An
// http.Transport can only do that for all endpoints at once.
func (c *Client) dropIdle(endpoint string, isLongWait bool) {
	c.waits.CloseIdleConnections()
	if isLongWait {
		return // the tries of a long wait time out on healthy connections too
	}
	c.calls.CloseIdleConnections()
	c.renewals.CloseIdleConnections()
	c.records.CloseIdleConnections()
	for kind := range laneKinds {
		c.batchers[batchLane{endpoint, kind}].closeIdle()
	}
}

// rawResponse is the undecoded response of a server or a proxy to one call.
type rawResponse struct {
	status int
	media  string
	text   []byte
	// net/http has sent the request again, because its first connection broke.
	wasResent bool
}

const mediaReply, mediaProblem = "application/json", "application/problem+json"

// exchange sends a call in a request of its own, and waits for its response.
func (c *Client) exchange(
	ctx context.Context, pool *http.Transport, endpoint, call string, body []byte,
) (_ rawResponse, sent bool, _ error) {
	var connections atomic.Int32
	ctx = httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{
		GotConn: func(httptrace.GotConnInfo) { connections.Add(1) },
	})
	response, err := c.open(ctx, pool, endpoint, call, body)
	if err != nil {
		return rawResponse{}, connections.Load() > 0, err
	}
	defer response.Body.Close()
	got, err := readResponse(response)
	got.wasResent = connections.Load() > 1
	return got, true, err
}

func readResponse(response *http.Response) (rawResponse, error) {
	text, err := io.ReadAll(io.LimitReader(response.Body, responseMax+1))
	if err != nil {
		return rawResponse{}, fmt.Errorf("the response is incomplete: %w", err)
	}
	if len(text) > responseMax {
		return rawResponse{}, unexpectedResponseError{errors.New("the response is too long"), response.StatusCode}
	}
	media, _, _ := strings.Cut(response.Header.Get("Content-Type"), ";")
	return rawResponse{status: response.StatusCode, media: media, text: text}, nil
}

// open sends a call, and returns the response before its body is read.
func (c *Client) open(
	ctx context.Context, pool *http.Transport, endpoint, call string, body []byte,
) (*http.Response, error) {
	method, address := "POST", endpoint+"/v1/"+call
	if !strings.Contains(call, ":") { // list and get paths use GET, which has no body
		method, address, body = "GET", address+"?"+query(body), nil
	}
	req, err := http.NewRequestWithContext(ctx, method, address, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	req.Header.Set("Content-Type", "application/json")
	// A header with a nil value is not sent, but it allows net/http to retry the request if an idle
	// connection was already closed. But each try of a receive needs its own number.
	if !c.isReceive(pool, call) {
		req.Header["Idempotency-Key"] = nil
	}
	if login := c.login.header(); login != "" {
		req.Header.Set("Authorization", login)
	}
	return pool.RoundTrip(req)
}

// query returns the fields of a body as parameters of a URL.
func query(body []byte) string {
	var fields map[string]any
	decoder := json.NewDecoder(bytes.NewReader(body))
	decoder.UseNumber()
	decoder.Decode(&fields) // cannot fail: the body was encoded by this client
	values := url.Values{}
	for name, value := range fields {
		all, isList := value.([]any)
		if !isList {
			all = []any{value}
		}
		for _, one := range all {
			values.Add(name, fmt.Sprint(one))
		}
	}
	return values.Encode()
}

// read decodes a response into reply. It returns an error for a refusal, or if the response is not
// from a member of our cluster.
func (c *Client) read(endpoint, call string, got rawResponse, reply any) error {
	var (
		refused *RefusedError
		cluster uint64
		isReply bool
	)
	if got.media == mediaProblem {
		refused = new(RefusedError)
		refused.UnmarshalJSON(got.text) // on a decoding error, Code stays empty
		cluster = refused.cluster
	} else if got.status == http.StatusOK && got.media == mediaReply {
		// A proxy's maintenance page may be JSON too, so require Tenure's header. Only responses to
		// cluster-wide calls lack it.
		cluster, isReply = clusterOf(got.text)
		isReply = isReply || isClusterWide(call)
	}
	if cluster != 0 && !c.cluster.CompareAndSwap(0, cluster) && cluster != c.cluster.Load() {
		err := fmt.Errorf("%s serves another cluster (%d, and not %d): %w", endpoint, cluster, c.cluster.Load(), errOtherCluster)
		c.foreign.Store(endpoint, err)
		return err
	}
	switch {
	case refused != nil && refused.Code != "":
		return refused
	case !isReply:
		return fmt.Errorf("%s: %w", endpoint, notFromTenure(got.status))
	case reply == nil:
		return nil
	}
	if err := json.Unmarshal(got.text, reply); err != nil {
		return fmt.Errorf("%s: could not decode the response: %w", endpoint, unexpectedResponseError{err, got.status})
	}
	return nil
}

// unexpectedResponseError is a response that this client cannot use, such as a proxy's.
type unexpectedResponseError struct {
	error
	status int
}

func (e unexpectedResponseError) Unwrap() error { return e.error }

func notFromTenure(status int) error {
	return unexpectedResponseError{fmt.Errorf("status %d is not a response of Tenure", status), status}
}

// clusterOf returns the cluster that has sent a response, or 0 if it is not known.
func clusterOf(text []byte) (id uint64, hasHeader bool) {
	// A reply begins with its header, which has only numbers and flags. So unless a proxy has
	// rewritten it, it need not be parsed.
	if rest, ok := bytes.CutPrefix(text, []byte(`{"header":{`)); ok {
		header, _, _ := bytes.Cut(rest, []byte("}"))
		_, rest, _ = bytes.Cut(header, []byte(`"cluster_id":"`))
		digits, _, _ := bytes.Cut(rest, []byte(`"`))
		if id, err := strconv.ParseUint(string(digits), 10, 64); err == nil {
			return id, true
		}
	}
	var body struct {
		Cluster uint64 `json:"cluster_id,string"` // the status has no header
		Header  *struct {
			Cluster uint64 `json:"cluster_id,string"`
		} `json:"header"`
	}
	if err := json.Unmarshal(text, &body); err != nil || body.Header == nil {
		return body.Cluster, false
	}
	return body.Header.Cluster, true
}

// clusterAt returns the cluster that an endpoint serves, or 0 if it does not respond.
func (c *Client) clusterAt(ctx context.Context, pool *http.Transport, endpoint string) uint64 {
	got, _, _ := c.exchange(ctx, pool, endpoint, "locks:get", []byte(`{"name": "-", "stale": true}`))
	id, _ := clusterOf(got.text)
	return id
}

// choose selects the cluster of this client before the first call. A member that lost its data may
// have founded a cluster of its own, so the cluster that most endpoints serve is chosen. If no
// endpoint responds in time, the first later response decides.
func (c *Client) choose(ctx context.Context, timeout time.Duration) error {
	if c.cluster.Load() != 0 || len(c.endpoints) == 1 {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	clusterIDs := make(chan uint64, len(c.endpoints))
	for _, endpoint := range c.endpoints {
		go func() { clusterIDs <- c.clusterAt(ctx, c.calls, endpoint) }()
	}
	votes := map[uint64]int{}
	for range c.endpoints {
		if id := <-clusterIDs; id != 0 {
			votes[id]++
			if votes[id] > len(c.endpoints)/2 {
				break
			}
		}
	}
	var most []uint64
	for id, count := range votes {
		if len(most) == 0 || count > votes[most[0]] {
			most = []uint64{id}
		} else if count == votes[most[0]] {
			most = append(most, id)
		}
	}
	if len(most) > 1 {
		return fmt.Errorf("%s serve clusters %d: %w", strings.Join(c.endpoints, ", "), most, errOtherCluster)
	}
	if len(most) == 1 {
		c.cluster.CompareAndSwap(0, most[0])
	}
	return nil
}

// retryUntilResponse repeats a call until a server has accepted or refused it, or until ctx ends.
// The call must be safe to repeat.
func retryUntilResponse(ctx context.Context, call func() error) error {
	for {
		err := call()
		if err == nil || !isRetryable(err) {
			return err
		}
		if !sleep(ctx, pauseMax) {
			return err
		}
	}
}

// sleep waits, and returns false if ctx ends first.
func sleep(ctx context.Context, pause time.Duration) bool {
	select {
	case <-ctx.Done():
		return false
	case <-time.After(pause):
		return true
	}
}

// detachedContext returns a context for a call that must be made even if ctx has ended.
func (c *Client) detachedContext(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeout(context.WithoutCancel(ctx), c.timeout)
}

// releaseContext is like detachedContext, but ends shortly after ctx ends. Use it to release
// resources that also expire with their TTL, so that a program that is shutting down need not wait
// for a server.
func (c *Client) releaseContext(ctx context.Context) (context.Context, context.CancelFunc) {
	return c.releaseContextAfter(ctx, c.releaseTimeout)
}

// releaseContextAfter is like releaseContext, with limit as the time that it outlives ctx.
func (c *Client) releaseContextAfter(ctx context.Context, limit time.Duration) (context.Context, context.CancelFunc) {
	detached, cancel := c.detachedContext(ctx)
	forget := context.AfterFunc(unobserved(ctx), func() { time.AfterFunc(limit, cancel) })
	return detached, func() {
		forget()
		cancel()
	}
}

// with returns a copy with more fields.
func (f Fields) with(more Fields) Fields {
	all := maps.Clone(f)
	maps.Copy(all, more)
	return all
}

// set adds value as a text field or, if it is not valid UTF-8, as base64 in the field name_bytes.
func (f Fields) set(name string, value []byte) Fields {
	if utf8.Valid(value) {
		f[name] = string(value)
	} else {
		f[name+"_bytes"] = value
	}
	return f
}

// either returns the value of a field that the API sends as either text or bytes.
func either(text string, bytes []byte) string {
	if len(bytes) > 0 {
		return string(bytes)
	}
	return text
}

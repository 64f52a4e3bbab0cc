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
	// The server remembers a request id for ten minutes. Half of that leaves room for clocks.
	retryMax  = 5 * time.Minute
	pauseMin  = 20 * time.Millisecond
	pauseMax  = 500 * time.Millisecond
	answerMax = 64 << 20
	// How long a new client waits for the responses of all endpoints, unless most of them agree.
	chooseTime = time.Second
	// How long a program that is stopping waits for the server when it releases something.
	partingTime = 700 * time.Millisecond
)

// Fields are the body of a call as docs/http.md has it.
type Fields map[string]any

// Change makes any call of docs/http.md that changes something, such as "locks:acquire-many". It
// has a request id, and is retried like every other change. The response is decoded into reply,
// unless that is nil.
func (c *Client) Change(ctx context.Context, call string, body Fields, reply any) error {
	id, done := c.changeIDs.begin()
	defer done()
	return c.do(ctx, request{call: call, body: body, id: &id}, reply)
}

// Read makes any call of docs/http.md that changes nothing, such as "locks:get" or "queues".
func (c *Client) Read(ctx context.Context, call string, body Fields, reply any) error {
	return c.do(ctx, request{call: call, body: body}, reply)
}

// request is a call with all of its tries.
type request struct {
	call string
	body Fields
	id   *requestID // of a change; nil for a read
	// For calls that wait: how long the call may take in addition, and how long one try may take.
	patience, tryTime time.Duration
}

// do retries a call until it has a response, at one endpoint after the other. A response is final,
// unless the member has no majority: another one may have it.
func (c *Client) do(ctx context.Context, r request, reply any) error {
	c, body, err := c.redirect(r.call, r.body)
	if err != nil {
		return err
	}
	text, err := c.encode(r.call, body, r.id)
	if err != nil {
		return invalid("%s: %v", r.call, cmp.Or(errors.Unwrap(err), err))
	}

	timeout, over := c.timeout, c.calls
	waits := r.tryTime > 0
	if waits {
		timeout, over = timeout+min(r.patience, 100*365*24*time.Hour), c.waits
	} else if deadline, ok := ctx.Deadline(); ok {
		timeout = min(time.Until(deadline), retryMax)
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	var (
		wasSent bool
		why     error
		pause   = pauseMin
		at      = int(c.answered.Load())
		last    = bootTime()
	)
	for try := 1; ctx.Err() == nil; try++ {
		tryTime := min(max(timeout/3, 300*time.Millisecond), 5*time.Second)
		if waits {
			tryTime = r.tryTime
		}
		if now := bootTime(); now-last > retryMax {
			break // the machine slept, and the server may have forgotten the id
		} else {
			last = now
		}
		// Retries are sent alone, in case it was their batch that failed.
		mayBatch := try == 1 && isQuick(r.call, r.body, len(text))
		sent, err := c.try(ctx, tryTime, over, mayBatch, c.endpoints[at], r.call, text, reply)
		if err == nil {
			c.answered.Store(int64(at))
			return nil
		}
		var refused *Refused
		if errors.As(err, &refused) && refused.Code != ErrNoQuorum {
			c.answered.Store(int64(at))
			return afterLostTries(r, wasSent, refused)
		}
		// Only the response of a member without a majority proves that its try has changed nothing.
		wasSent = wasSent || sent && (refused == nil || refused.outcome == "unknown")
		if why == nil || !errors.Is(err, context.DeadlineExceeded) && !errors.Is(why, errOtherCluster) {
			why = err // a timeout says less than an earlier error
		}
		if len(c.endpoints) == 1 && errors.Is(err, errOtherCluster) {
			break // the only endpoint
		}
		at = (at + 1) % len(c.endpoints)
		if waits && sent && refused == nil && errors.Is(err, context.DeadlineExceeded) {
			continue // the retry has the same id, and so the same place in the queue
		}
		if try%len(c.endpoints) != 0 {
			continue
		}
		select {
		case <-ctx.Done():
		case <-time.After(pause - rand.N(pause/4)):
			pause = min(2*pause, pauseMax)
		}
	}
	failed := &failure{call: r.call, kind: ErrUnavailable, why: why, ended: ctx.Err()}
	if wasSent && r.id != nil {
		failed.kind = ErrUnknown
	}
	return failed
}

// once makes a call with a single try, because it has no request id, or because a retry would have
// other fields. If the endpoint does not answer, the next call begins at another one.
func (c *Client) once(
	ctx context.Context, timeout time.Duration, over *http.Transport, call string, body Fields, reply any,
) error {
	c, body, err := c.redirect(call, body)
	if err != nil {
		return err
	}
	text, err := c.encode(call, body, nil)
	if err != nil {
		return err
	}
	at := c.answered.Load()
	_, err = c.try(ctx, timeout, over, false, c.endpoints[at], call, text, reply)
	var refused *Refused
	if err != nil && (!errors.As(err, &refused) || refused.Code == ErrNoQuorum) {
		c.answered.CompareAndSwap(at, (at+1)%int64(len(c.endpoints)))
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
	if c.namespace != "" && !isOfAll(call) {
		whole["namespace"] = c.namespace
	}
	return json.Marshal(whole)
}

// isOfAll reports whether a call is about the whole cluster. Such calls have no namespace, and some
// of their responses no header.
func isOfAll(call string) bool {
	if end := strings.IndexAny(call, ":/"); end >= 0 {
		call = call[:end]
	}
	return slices.Contains([]string{"access", "members", "namespaces", "roles", "status", "users"}, call)
}

// failure is the error of a call without a response.
type failure struct {
	call  string
	kind  error // ErrUnknown or ErrUnavailable
	why   error // of the last try; nil: there was none
	ended error // of the context, or nil
}

func (f *failure) Error() string {
	why := f.why
	if why == nil {
		why = f.ended
	}
	return fmt.Sprintf("tenure: %s: %v: %v", f.call, f.kind, why)
}

// named changes the call in an error to the function of this package that the user has called.
func named(call string, err error) error {
	var f *failure
	if errors.As(err, &f) {
		f.call = call
	}
	return err
}

func (f *failure) Unwrap() []error {
	var all []error
	for _, err := range []error{f.kind, f.why, f.ended} {
		if err != nil {
			all = append(all, err)
		}
	}
	return all
}

// afterLostTries returns the error of a call that was refused after other tries had no response. If
// one of them had been carried out, the server would have repeated its response, so the refusal is
// final. But the server may return these codes before it looks for that answer, or after it has
// forgotten it.
func afterLostTries(r request, wasSent bool, refused *Refused) error {
	switch refused.Code {
	case ErrSessionExpired, ErrRateLimited, ErrQuota:
		if wasSent && r.id != nil {
			return &failure{call: r.call, kind: ErrUnknown, why: refused}
		}
	}
	if refused.outcome == "unknown" {
		return &failure{call: r.call, kind: ErrUnknown, why: refused}
	}
	return refused
}

// try sends a call once. sent is false if the call certainly did not reach our cluster.
func (c *Client) try(
	ctx context.Context, timeout time.Duration, over *http.Transport, mayBatch bool,
	endpoint, call string, body []byte, reply any,
) (sent bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	if err := c.choose(ctx, min(timeout/2, chooseTime)); err != nil {
		return false, err
	}
	var got answer
	err = errNoBatches
	if b := c.batchers[endpoint]; mayBatch && !b.isOff.Load() {
		got, sent, err = b.exchange(ctx, call, body)
	}
	if err == errNoBatches {
		got, sent, err = c.exchange(ctx, over, endpoint, call, body)
	}
	if err != nil {
		return sent, fmt.Errorf("%s: %w", endpoint, err)
	}
	err = c.read(endpoint, call, got, reply)
	// A single server that has lost its data carries the call out in its new cluster.
	return len(c.endpoints) == 1 || !errors.Is(err, errOtherCluster), err
}

// answer is what a server, or a proxy, has sent for one call.
type answer struct {
	status int
	media  string
	text   []byte
}

const mediaReply, mediaProblem = "application/json", "application/problem+json"

// exchange sends a call in a request of its own, and waits for its response.
func (c *Client) exchange(
	ctx context.Context, over *http.Transport, endpoint, call string, body []byte,
) (_ answer, sent bool, _ error) {
	var connected atomic.Bool
	ctx = httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{
		GotConn: func(httptrace.GotConnInfo) { connected.Store(true) },
	})
	response, err := c.open(ctx, over, endpoint, call, body)
	if err != nil {
		return answer{}, connected.Load(), err
	}
	defer response.Body.Close()
	got, err := readAnswer(response)
	return got, true, err
}

func readAnswer(response *http.Response) (answer, error) {
	text, err := io.ReadAll(io.LimitReader(response.Body, answerMax+1))
	if err != nil {
		return answer{}, fmt.Errorf("the response is incomplete: %w", err)
	}
	if len(text) > answerMax {
		return answer{}, errors.New("the response is too long")
	}
	media, _, _ := strings.Cut(response.Header.Get("Content-Type"), ";")
	return answer{response.StatusCode, media, text}, nil
}

// open sends a call, and returns the response before its body is read.
func (c *Client) open(
	ctx context.Context, over *http.Transport, endpoint, call string, body []byte,
) (*http.Response, error) {
	method, address := "POST", endpoint+"/v1/"+call
	if !strings.Contains(call, ":") { // lists and single things are read by GET, which has no body
		method, address, body = "GET", address+"?"+query(body), nil
	}
	ask, err := http.NewRequestWithContext(ctx, method, address, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	ask.Header.Set("Content-Type", "application/json")
	// This is not sent. It allows net/http to retry the call if an idle connection turns out to be
	// closed.
	ask.Header["Idempotency-Key"] = nil
	if c.login != "" {
		ask.Header.Set("Authorization", c.login)
	}
	return over.RoundTrip(ask)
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

// read decodes a response: a reply, a refusal, or something that no member of our cluster has sent.
func (c *Client) read(endpoint, call string, got answer, reply any) error {
	var (
		refused *Refused
		cluster uint64
		isReply bool
	)
	if got.media == mediaProblem {
		refused = new(Refused)
		refused.UnmarshalJSON(got.text) // after an error, it has no code
		cluster = refused.cluster
	} else if got.status == http.StatusOK && got.media == mediaReply {
		// The maintenance page of a proxy may be JSON, too. Only answers about the whole cluster
		// have no header.
		cluster, isReply = clusterOf(got.text)
		isReply = isReply || isOfAll(call)
	}
	if cluster != 0 && !c.cluster.CompareAndSwap(0, cluster) && cluster != c.cluster.Load() {
		return fmt.Errorf("%s serves another cluster (%d, and not %d): %w", endpoint, cluster, c.cluster.Load(), errOtherCluster)
	}
	switch {
	case refused != nil && refused.Code != "":
		return refused
	case !isReply:
		return fmt.Errorf("%s: status %d is not a response of Tenure", endpoint, got.status)
	case reply == nil:
		return nil
	}
	if err := json.Unmarshal(got.text, reply); err != nil {
		return fmt.Errorf("%s: could not decode the response: %w", endpoint, err)
	}
	return nil
}

// clusterOf returns the cluster that has sent a response, or 0 if it is not known.
func clusterOf(text []byte) (id uint64, hasHeader bool) {
	// A reply begins with its header, which has only numbers and flags. So unless a proxy has
	// rewritten it, there is no need to parse it.
	if rest, ok := bytes.CutPrefix(text, []byte(`{"header":{`)); ok {
		header, _, _ := bytes.Cut(rest, []byte("}"))
		_, rest, _ = bytes.Cut(header, []byte(`"cluster_id":"`))
		digits, _, _ := bytes.Cut(rest, []byte(`"`))
		if id, err := strconv.ParseUint(string(digits), 10, 64); err == nil {
			return id, true
		}
	}
	var answer struct {
		Header *struct {
			Cluster uint64 `json:"cluster_id,string"`
		} `json:"header"`
	}
	if err := json.Unmarshal(text, &answer); err != nil || answer.Header == nil {
		return 0, false
	}
	return answer.Header.Cluster, true
}

// choose selects the cluster of this client before the first call. A member that lost its data may
// have founded a cluster of its own, so the cluster that most endpoints serve is chosen. If none of
// them answers in time, it is the cluster of the first response.
func (c *Client) choose(ctx context.Context, timeout time.Duration) error {
	if c.cluster.Load() != 0 || len(c.endpoints) == 1 {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	answers := make(chan uint64, len(c.endpoints))
	for _, endpoint := range c.endpoints {
		go func() {
			got, _, _ := c.exchange(ctx, c.calls, endpoint, "locks:get", []byte(`{"name": "-", "stale": true}`))
			id, _ := clusterOf(got.text)
			answers <- id
		}()
	}
	votes := map[uint64]int{}
	for range c.endpoints {
		if id := <-answers; id != 0 {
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

// untilAnswered repeats a call until a server has accepted or refused it, or until ctx ends. The
// call must be safe to repeat.
func untilAnswered(ctx context.Context, call func() error) error {
	for {
		err := call()
		if err == nil || !mayPass(err) {
			return err
		}
		select {
		case <-ctx.Done():
			return err
		case <-time.After(pauseMax):
		}
	}
}

// insist repeats a call for up to an hour, until a server has accepted or refused it. If ctx ends,
// the retries continue in the background, because the program may be stopping. The call must be
// safe to repeat.
func (c *Client) insist(ctx context.Context, call string, body Fields) error {
	first, cancel := c.parting(ctx)
	err := c.Change(first, call, body, nil)
	cancel()
	if !mayPass(err) {
		return err
	}
	hasParted := ctx.Err() != nil
	answered := make(chan error, 1)
	go func() {
		life, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Hour)
		defer cancel()
		answered <- untilAnswered(life, func() error {
			ctx, cancel := c.settling(life)
			defer cancel()
			return c.Change(ctx, call, body, nil)
		})
	}()
	if hasParted {
		return &failure{call: call, kind: ErrUnknown, ended: ctx.Err()}
	}
	select {
	case err := <-answered:
		return err
	case <-ctx.Done():
	}
	select {
	case err := <-answered:
		return err
	case <-time.After(c.partingTime):
		return &failure{call: call, kind: ErrUnknown, ended: ctx.Err()}
	}
}

// settling returns a context for a call that must be made even if ctx has ended.
func (c *Client) settling(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeout(context.WithoutCancel(ctx), c.timeout)
}

// parting is like settling, but soon after ctx has ended it ends, too. It is for things that also
// end with their TTL, so a program that is stopping need not wait for a server.
func (c *Client) parting(ctx context.Context) (context.Context, context.CancelFunc) {
	return c.partingAfter(ctx, c.partingTime)
}

// partingAfter is like parting, and ends this long after ctx.
func (c *Client) partingAfter(ctx context.Context, limit time.Duration) (context.Context, context.CancelFunc) {
	parting, cancel := c.settling(ctx)
	forget := context.AfterFunc(ctx, func() { time.AfterFunc(limit, cancel) })
	return parting, func() {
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

// set adds text, or bytes that are not valid UTF-8 as base64 in a separate field.
func (f Fields) set(name string, value []byte) Fields {
	if utf8.Valid(value) {
		f[name] = string(value)
	} else {
		f[name+"_bytes"] = value
	}
	return f
}

// either returns the one of two fields that is set.
func either(text string, bytes []byte) string {
	if len(bytes) > 0 {
		return string(bytes)
	}
	return text
}

package tenure

// Batches: quick calls that are made at the same time share one request.
//
// A call is sent at once while few requests are in flight. Otherwise it waits for the next
// response, at most for holdMax, and is then sent with all other waiting calls. The server responds
// to each call separately. A caller that gives up does not affect the others, and its call is not
// sent later.
//
// The batcher manages its own connections, because http.Transport passes each request through three
// goroutines. With it, a single enqueue in tests/benchmarks/jobs costs the client 20 to 30% more CPU time.

import (
	"bufio"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// Once this many requests are in flight, further calls are queued for the next batch.
	flightsMax = 2
	holdMax    = 2 * time.Millisecond
	// The limits of the server are 128 calls and 1 MiB.
	batchCallsMax = 128
	batchBodyMax  = 4 << 10 // largest body of one call in a batch
)

// errNoBatches means that the server is too old for batches, or that a proxy does not forward their
// path. None of the calls was executed.
var errNoBatches = errors.New("it does not accept batches")

// isQuick reports whether a call may be part of a batch, which is as slow as its slowest call.
func isQuick(call string, body Fields, size int) bool {
	switch call {
	case "kv:get", "kv:put", "kv:delete", "txn:run", "sessions:create", "sessions:end",
		"locks:acquire", "locks:release", "locks:publish", "locks:get",
		"idempotency:begin", "idempotency:complete", "idempotency:fail",
		"queues:enqueue", "queues:ack", "queues:nack", "counters:add", "counters:set", "counters:get",
		"sequences:next", "reservations:reserve":
		return size <= batchBodyMax && body["wait_ms"] == nil && body["forever"] == nil
	case "reservations:confirm", "reservations:cancel":
		return body["id"] != nil // with only a key, the call may wait for the record store
	}
	return false
}

// usesRecords reports whether a call may wait for the record store. Such calls have their own
// batches and connections. The end of an attempt joins them, or Once would need twice as many
// requests.
func usesRecords(call string) bool {
	switch call {
	case "idempotency:begin", "idempotency:complete", "idempotency:fail", "idempotency:reconcile",
		"queues:enqueue", "reservations:reserve", "pools:return", "txn:run":
		return true
	}
	return false
}

// batchLane identifies the calls that may share a batch.
type batchLane struct {
	endpoint string
	kind     laneKind
}

type laneKind int

const (
	callsLane laneKind = iota
	recordsLane
	lockChecksLane // the reads that follow renewals, which the program's calls must not wait for
	laneKinds
)

func laneKindOf(call string) laneKind {
	switch {
	case usesRecords(call):
		return recordsLane
	case call == "sessions:get":
		return lockChecksLane
	}
	return callsLane
}

// batcher sends the quick calls of one lane.
type batcher struct {
	login      *login
	resolver   *resolver
	address    string
	tls        *tls.Config // nil without TLS
	headers    string      // the request head, from the end of the path to the value of Content-Length
	hold       time.Duration
	isDisabled atomic.Bool // set after errNoBatches

	mu      sync.Mutex
	queue   []*queuedCall
	timer   *time.Timer // flushes the queue; nil if the queue is empty or already overdue
	flights int
	idle    []*connection
}

// queuedCall is one try of a call. The mutex of the batcher guards flight and wasSent.
type queuedCall struct {
	call    string
	body    []byte
	flight  *flight // nil while the call is queued
	wasSent bool

	done     chan struct{} // closed when response and err are set
	response rawResponse
	err      error
}

// flight is one HTTP request in flight, with the calls that it carries.
type flight struct {
	calls   []*queuedCall
	callers int         // number of callers that still wait for the response
	conn    *connection // set from sending the request until the response arrives
}

type connection struct {
	net.Conn
	tcp    net.Conn // the raw socket: closing it never blocks, unlike closing TLS
	flight *flight  // nil while the connection is idle
}

func newBatcher(resolver *resolver, endpoint string, login *login, config *tls.Config) *batcher {
	at, _ := url.Parse(endpoint) // parseEndpoint has validated the endpoint
	b := &batcher{resolver: resolver, address: at.Host, login: login, hold: holdMax}
	if at.Scheme == "https" {
		if b.tls = config.Clone(); config == nil {
			b.tls = &tls.Config{}
		}
		b.tls.ServerName, b.tls.NextProtos = or(b.tls.ServerName, at.Hostname()), nil
	}
	b.headers = " HTTP/1.1\r\nHost: " + at.Host + "\r\nContent-Type: application/json\r\n"
	return b
}

// exchange sends a call once, and waits for its response.
func (b *batcher) exchange(ctx context.Context, call string, body []byte) (_ rawResponse, sent bool, _ error) {
	if ctx.Err() != nil {
		return rawResponse{}, false, ctx.Err()
	}
	q := &queuedCall{call: call, body: body, done: make(chan struct{})}
	b.mu.Lock()
	b.queue = append(b.queue, q)
	b.dispatch(b.flights < flightsMax || len(b.queue) >= batchCallsMax)
	select {
	case <-q.done:
		return q.response, q.wasSent, q.err
	case <-ctx.Done():
	}

	b.mu.Lock()
	defer b.mu.Unlock()
	isThis := func(other *queuedCall) bool { return other == q }
	f := q.flight
	if f == nil {
		b.queue = slices.DeleteFunc(b.queue, isThis)
		return rawResponse{}, false, ctx.Err()
	}
	if !q.wasSent {
		f.calls = slices.DeleteFunc(slices.Clone(f.calls), isThis)
	}
	if f.callers--; f.callers == 0 && f.conn != nil {
		f.conn.tcp.Close()
	}
	return rawResponse{}, q.wasSent, ctx.Err()
}

// dispatch sends the next request if it is due, and sets the timer for the calls that remain. It
// unlocks the mutex, and does not block.
func (b *batcher) dispatch(isDue bool) {
	var f *flight
	if count := min(len(b.queue), batchCallsMax); isDue && count > 0 && b.flights < connectionsMax {
		f = &flight{calls: b.queue[:count:count], callers: count}
		b.queue = b.queue[count:]
		for _, q := range f.calls {
			q.flight = f
		}
		b.flights++
	}
	if len(b.queue) == 0 && b.timer != nil {
		b.timer.Stop()
		b.timer = nil
	} else if len(b.queue) > 0 && b.timer == nil && b.flights < connectionsMax {
		b.timer = time.AfterFunc(b.hold, func() {
			b.mu.Lock()
			b.timer = nil
			b.dispatch(true)
		})
	}
	switch last := len(b.idle) - 1; {
	case f == nil:
		b.mu.Unlock()
	case last < 0:
		b.mu.Unlock()
		go b.connect(f)
	default:
		conn := b.idle[last]
		b.idle = b.idle[:last]
		b.send(f, conn)
	}
}

// connect opens a connection for a flight, and then reads all responses that arrive on it.
func (b *batcher) connect(f *flight) {
	tcp, err := b.resolver.dial(context.Background(), "tcp", b.address)
	conn := &connection{Conn: tcp, tcp: tcp}
	if err == nil {
		defer tcp.Close()
	}
	if err == nil && b.tls != nil {
		secure := tls.Client(tcp, b.tls)
		tcp.SetDeadline(time.Now().Add(handshakeMax))
		conn.Conn, err = secure, secure.Handshake()
	}
	b.mu.Lock()
	if err != nil || len(f.calls) == 0 {
		b.finish(f, rawResponse{}, err)
		return
	}
	b.send(f, conn)

	for reader := bufio.NewReaderSize(conn, 16<<10); ; {
		// This also notices when the server closes an idle connection.
		response, err := http.ReadResponse(reader, nil)
		var whole rawResponse
		if err == nil {
			whole, err = readResponse(response)
		}
		b.mu.Lock()
		f := conn.flight
		if f == nil {
			b.idle = slices.DeleteFunc(b.idle, func(c *connection) bool { return c == conn })
			b.mu.Unlock()
			return
		}
		conn.flight, f.conn = nil, nil
		isUsable := err == nil && f.callers > 0 && !response.Close && response.StatusCode >= 200 &&
			reader.Buffered() == 0
		if isUsable {
			b.idle = append(b.idle, conn)
		}
		b.finish(f, whole, err)
		if !isUsable {
			return
		}
	}
}

// send unlocks the mutex, and writes the request of a flight. If the write fails, it closes the
// connection, so the reading goroutine reports the error.
func (b *batcher) send(f *flight, conn *connection) {
	f.conn, conn.flight = conn, f
	size := 0
	for _, q := range f.calls {
		q.wasSent = true
		size += len(q.body) + 64
	}
	b.mu.Unlock()

	call, body := f.calls[0].call, f.calls[0].body
	if len(f.calls) > 1 {
		call, body = "batch", append(make([]byte, 0, size), `{"calls":[`...)
		for _, q := range f.calls {
			body = append(append(append(body, `{"path":"/v1/`...), q.call...), `","body":`...)
			body = append(append(body, q.body...), "},"...)
		}
		body = append(body[:len(body)-1], "]}"...)
	}
	headers := b.headers
	if login := b.login.header(); login != "" {
		headers += "Authorization: " + login + "\r\n"
	}
	head := "POST /v1/" + call + headers + "Content-Length: " + strconv.Itoa(len(body)) + "\r\n\r\n"
	write := func() {
		conn.SetDeadline(time.Now().Add(idleMax))
		if _, err := conn.Write(slices.Concat([]byte(head), body)); err != nil {
			conn.tcp.Close()
		}
	}
	if len(body) <= batchBodyMax {
		write() // does not block: the request fits into an idle socket's buffer
	} else {
		go write()
	}
}

// finish unlocks the mutex, sends the calls that have waited, and gives each call of a flight its
// response.
func (b *batcher) finish(f *flight, whole rawResponse, err error) {
	calls := f.calls
	b.flights--
	b.dispatch(true)

	var batch struct {
		Replies []struct {
			Status int             `json:"status"`
			Body   json.RawMessage `json:"body"`
		} `json:"replies"`
	}
	if err == nil && len(calls) > 1 {
		if whole.status == http.StatusNotFound {
			b.isDisabled.Store(true)
			err = errNoBatches
		} else if whole.status == http.StatusOK &&
			(json.Unmarshal(whole.text, &batch) != nil || len(batch.Replies) != len(calls)) {
			err = notFromTenure(whole.status)
		}
	}
	for i, q := range calls {
		q.response, q.err = whole, err
		if err == nil && batch.Replies != nil {
			q.response = rawResponse{status: batch.Replies[i].Status, media: mediaReply, text: batch.Replies[i].Body}
			if q.response.status != http.StatusOK {
				q.response.media = mediaProblem
			}
		}
		close(q.done)
	}
}

func (b *batcher) closeIdle() {
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, conn := range b.idle {
		conn.tcp.Close()
	}
	b.idle = nil
}

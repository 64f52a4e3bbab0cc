package tenure

import (
	"bufio"
	"bytes"
	"crypto/sha256"
	"hash"
	"io"
	"maps"
	"net"
	"net/http"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"
)

// responseHoldMax is the longest time that a response is buffered so that it can be stored before
// it is sent.
const responseHoldMax = time.Second

// Headers that are not stored with a response, because they belong to one connection, time or
// trace.
var notStored = []string{"Set-Cookie", "Date", "Content-Length", "Connection", "Keep-Alive",
	"Proxy-Authenticate", "Proxy-Authorization", "Proxy-Connection", "Te", "Trailer",
	"Transfer-Encoding", "Upgrade", "Traceparent", "Tracestate", "X-Request-Id", "X-Correlation-Id",
	outcomeHeader, ownerHeader}

const outcomeHeader = "Idempotency-Outcome"

// ownerHeader names the owner of a stored response. No HTTP client gets it.
const ownerHeader = "Tenure-Owner"

// recorder records a response, and buffers it until release is called. A response that is flushed,
// slow or too large to store is forwarded while it is written.
type recorder struct {
	next http.ResponseWriter
	// ignoresClient hides a disconnect from the handler, so that it completes the response.
	ignoresClient bool
	// isProtected is set by WrapServer. If it holds false when the response starts, nothing is
	// recorded.
	isProtected *atomic.Bool

	status int         // 0 until something is written
	header http.Header // a copy from when the response started
	began  time.Time
	body   []byte
	size   int
	digest hash.Hash

	isLive   bool // the header has been forwarded
	isDone   bool // the handler has ended, so later writes are forwarded without recording
	isBroken bool // the response does not reliably show the request's outcome
}

func newRecorder(next http.ResponseWriter) *recorder {
	return &recorder{next: next, digest: sha256.New()}
}

func (r *recorder) Header() http.Header { return r.next.Header() }

// Unwrap lets http.ResponseController set deadlines.
func (r *recorder) Unwrap() http.ResponseWriter { return r.next }

// isPassThrough reports whether writes are forwarded without being recorded. Call it on each write.
func (r *recorder) isPassThrough() bool {
	if r.isProtected != nil && !r.isProtected.Load() {
		r.isDone = true
	}
	return r.isDone
}

func (r *recorder) WriteHeader(status int) {
	switch {
	case status < 200 || r.isPassThrough():
		r.next.WriteHeader(status)
	case r.status == 0:
		r.status = status
		r.header = r.Header().Clone()
		r.began = time.Now()
	case r.status < 400 && status >= 400:
		// Something has failed after the handler reported success, such as a commit. net/http would
		// ignore this status.
		r.isBroken = true
		if r.isLive {
			return
		}

		// Nothing has been sent yet, so replace the success with the error.
		r.status = status
		r.header = r.Header().Clone()
		r.header.Del("Location")
		r.header.Del("Content-Length")
		if r.header.Get("Content-Encoding") == "" { // a compressed stream is unreadable without its first bytes
			r.body, r.size = nil, 0
			r.digest.Reset()
		}
	}
}

func (r *recorder) Write(part []byte) (int, error) {
	if r.isPassThrough() {
		return r.next.Write(part)
	}

	r.WriteHeader(http.StatusOK) // no effect if a status was already written
	r.size += len(part)
	r.digest.Write(part)

	// Stop holding back a large or slow response. A slow one can still be stored.
	if r.size > resultMax || time.Since(r.began) > responseHoldMax {
		r.goLive()
	}
	if r.size <= resultMax {
		r.body = append(r.body, part...)
	}

	if r.isLive {
		n, err := r.next.Write(part)
		if !r.ignoresClient {
			return n, err
		}
	}
	return len(part), nil
}

// Flush sends everything that was written.
func (r *recorder) Flush() { r.FlushError() }

// FlushError is Flush for http.ResponseController.
func (r *recorder) FlushError() error {
	if !r.isPassThrough() {
		r.WriteHeader(http.StatusOK) // no effect if a status was already written
		// Detect the content type now and store it. In a replay, net/http would see more bytes and
		// might detect another type.
		_, hasType := r.header["Content-Type"]
		if !r.isLive && !hasType && len(r.body) > 0 && r.header.Get("Content-Encoding") == "" {
			r.header.Set("Content-Type", http.DetectContentType(r.body))
		}
		r.goLive()
	}

	err := http.NewResponseController(r.next).Flush()
	if r.isDone || !r.ignoresClient {
		return err
	}
	return nil
}

// Hijack lets the handler take over the connection. Data sent on it cannot be recorded.
func (r *recorder) Hijack() (net.Conn, *bufio.ReadWriter, error) {
	r.goLive()
	conn, buffers, err := http.NewResponseController(r.next).Hijack()
	if err == nil {
		r.isBroken = true
		r.isLive = true
	}
	return conn, buffers, err
}

// CloseNotify is deprecated in net/http, but the streams of gin panic without it.
func (r *recorder) CloseNotify() <-chan bool {
	if notifier, ok := r.next.(http.CloseNotifier); ok && (r.isProtected != nil || !r.ignoresClient) {
		return notifier.CloseNotify()
	}
	return nil
}

// goLive forwards the buffered response. Later writes are forwarded immediately.
func (r *recorder) goLive() {
	if r.isLive || r.isDone || r.status == 0 {
		return
	}
	r.isLive = true

	// Send the headers as they were when the response started, and keep the trailers set since.
	header := r.Header()
	trailers := r.trailers()
	clear(header)
	maps.Copy(header, r.header.Clone())
	header.Del(outcomeHeader)
	header.Del(ownerHeader)
	maps.Copy(header, trailers)

	r.next.WriteHeader(r.status)
	if len(r.body) > 0 {
		r.next.Write(r.body)
	}
}

// release forwards the response, and ends the recording.
func (r *recorder) release() {
	r.goLive()
	r.isDone = true
}

// isTruncated reports whether the body is shorter than its Content-Length.
func (r *recorder) isTruncated() bool {
	length, err := strconv.Atoi(r.header.Get("Content-Length"))
	return err == nil && length > r.size && r.status != http.StatusNotModified
}

// trailers returns the trailers that were set so far, each name with http.TrailerPrefix.
func (r *recorder) trailers() http.Header {
	announced := names(r.header["Trailer"])
	trailers := http.Header{}
	for name, values := range r.Header() {
		if strings.HasPrefix(name, http.TrailerPrefix) {
			trailers[name] = values
		} else if slices.Contains(announced, name) {
			trailers[http.TrailerPrefix+name] = values
		}
	}
	return trailers
}

// content returns the headers and the body that are stored. Headers that outer middleware had set
// before are left out unless they belong to the body, because it sets them again for each retry.
func (r *recorder) content(before http.Header, owner string) Fields {
	stored := r.trailers()
	for name, values := range r.header {
		if slices.Contains(notStored, http.CanonicalHeaderKey(name)) {
			continue
		}
		wasSetBefore := slices.Equal(values, before[name])
		if !wasSetBefore || belongsToBody(name) {
			stored[name] = values
		}
	}
	return Fields{"headers": encodeHeaders(stored, owner)}.set("body", r.body)
}

// encodeHeaders returns the stored form of the headers of a response, with its owner if it has one.
func encodeHeaders(header http.Header, owner string) []Fields {
	headers := []Fields{}
	for name, values := range header {
		if strings.EqualFold(name, ownerHeader) {
			continue
		}
		for _, value := range values {
			headers = append(headers, Fields{"name": name, "value": strings.ToValidUTF8(value, "?")})
		}
	}

	if owner != "" {
		headers = append(headers, Fields{"name": strings.ToLower(ownerHeader), "value": owner})
	}
	return headers
}

// belongsToBody reports whether a header must be replayed with its body, as Content-Security-Policy
// must for its nonce. The exception is Content-Encoding: outer middleware compresses each replay anew.
func belongsToBody(name string) bool {
	name = http.CanonicalHeaderKey(name)
	return strings.HasPrefix(name, "Content-") && name != "Content-Encoding"
}

// names returns the header names in the values of Vary or Trailer.
func names(values []string) (all []string) {
	for name := range strings.SplitSeq(strings.Join(values, ","), ",") {
		if name = strings.TrimSpace(name); name != "" {
			all = append(all, http.CanonicalHeaderKey(name))
		}
	}
	return all
}

// packageOf returns the package that defines the type of a writer.
func packageOf(w http.ResponseWriter) string {
	kind := reflect.TypeOf(w)
	if kind.Kind() == reflect.Pointer {
		kind = kind.Elem()
	}
	return kind.PkgPath()
}

// bufferAround returns the writer of an outer middleware that holds the response back, or nil. Such
// middleware can still replace the response, for example if its commit fails.
//
// net/http cannot report whether a writer buffers, so this is a heuristic on the writer's type: it
// stores bytes and cannot flush them. Writers that only compress or log rarely match both.
func bufferAround(w http.ResponseWriter, r *http.Request) http.ResponseWriter {
	isInServer := r.Context().Value(http.ServerContextKey) != nil
	for packageOf(w) != "net/http" {
		// In a real server, a recorder of httptest can only be some middleware's buffer.
		if isInServer && hasPart(reflect.TypeOf(w), isTestRecorder) {
			return w
		}

		wrapper, canUnwrap := w.(interface{ Unwrap() http.ResponseWriter })
		if !canUnwrap {
			_, canFlush := w.(http.Flusher)
			if !canFlush && hasPart(reflect.TypeOf(w), storesBytes) {
				return w
			}
			return nil
		}

		w = wrapper.Unwrap()
		if w == nil {
			return nil
		}
	}
	return nil
}

func isTestRecorder(kind reflect.Type) bool { return kind.PkgPath() == "net/http/httptest" }

func storesBytes(kind reflect.Type) bool {
	return slices.Contains([]reflect.Type{reflect.TypeFor[bytes.Buffer](), reflect.TypeFor[[]byte](),
		reflect.TypeFor[[][]byte](), reflect.TypeFor[strings.Builder]()}, kind)
}

// hasPart reports whether a type or one of its fields matches, behind a pointer or not.
func hasPart(kind reflect.Type, matches func(reflect.Type) bool) bool {
	direct := func(kind reflect.Type) reflect.Type {
		if kind.Kind() == reflect.Pointer {
			return kind.Elem()
		}
		return kind
	}

	kind = direct(kind)
	if kind.Kind() != reflect.Struct || matches(kind) {
		return matches(kind)
	}
	return slices.ContainsFunc(reflect.VisibleFields(kind), func(field reflect.StructField) bool {
		return matches(direct(field.Type))
	})
}

// bodyCopy is the body of a request. It keeps the bytes that are read from it, up to a limit.
type bodyCopy struct {
	source io.Reader
	limit  int64
	bytes  []byte
	err    error // the error that source has returned, including io.EOF
}

func copyBody(r *http.Request, limit int64) *bodyCopy {
	if r.Body == nil {
		return &bodyCopy{source: http.NoBody, limit: limit}
	}
	return &bodyCopy{source: r.Body, limit: limit}
}

func (b *bodyCopy) Read(part []byte) (n int, err error) {
	if b.err != nil {
		return 0, b.err
	}
	n, b.err = b.source.Read(part)
	if !b.isTooLarge() {
		b.bytes = append(b.bytes, part[:n]...)
	}
	return n, b.err
}

// Close does nothing, so that the all method can still read the rest. The server closes the source.
func (b *bodyCopy) Close() error { return nil }

func (b *bodyCopy) isTooLarge() bool { return int64(len(b.bytes)) > b.limit }

// all reads the rest, and returns the whole body.
func (b *bodyCopy) all() ([]byte, error) {
	part := make([]byte, 4<<10)
	for b.err == nil && !b.isTooLarge() {
		b.Read(part)
	}

	if b.isTooLarge() {
		return nil, &http.MaxBytesError{Limit: b.limit}
	}
	if b.err != io.EOF {
		return nil, b.err
	}
	return b.bytes, nil
}

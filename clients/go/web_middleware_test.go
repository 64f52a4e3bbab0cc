package tenure

import (
	"bufio"
	"bytes"
	"compress/gzip"
	"context"
	"fmt"
	"io"
	"log"
	"mime/multipart"
	"net/http"
	"net/http/httptest"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"tenure/internal/member"
)

// These tests put Idempotent among other middleware.

type layer = func(http.Handler) http.Handler

func protect(t *testing.T, options ...IdempotentOption) layer {
	options = append(options, Service(t.Name()))
	return connect(t).Idempotent(func(*http.Request) string { return "ann" }, options...)
}

// serve starts a server, and returns its URL. The first layer is the outermost.
func serve(t *testing.T, handle http.HandlerFunc, layers ...layer) string {
	var handler http.Handler = handle
	for _, wrap := range slices.Backward(layers) {
		handler = wrap(handler)
	}

	server := httptest.NewUnstartedServer(handler)
	server.Config.ErrorLog = log.New(io.Discard, "", 0)
	server.Start()
	t.Cleanup(server.Close)
	return server.URL
}

func layerOf(do func(w http.ResponseWriter, r *http.Request, next http.Handler)) layer {
	return func(next http.Handler) http.Handler {
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { do(w, r, next) })
	}
}

// received is a response. Its status is 0 if the connection broke.
type received struct {
	status          int
	body            string
	header, trailer http.Header
}

func (r received) is(kind string) bool { return strings.Contains(r.body, "idempotency:"+kind) }

// rawClient does not decompress responses, repeat requests or follow redirects.
var rawClient = &http.Client{
	Transport:     &http.Transport{DisableCompression: true, DisableKeepAlives: true},
	CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
}

func newRequest(t *testing.T, method, url string, body io.Reader, headers ...string) *http.Request {
	request, err := http.NewRequest(method, url, body)
	check(t, err)
	request.Header.Set("Idempotency-Key", "order-1")
	for pair := range slices.Chunk(headers, 2) {
		request.Header.Set(pair[0], pair[1])
	}
	return request
}

func send(request *http.Request) received {
	response, err := rawClient.Do(request)
	if err != nil {
		return received{}
	}
	defer response.Body.Close()

	body, err := io.ReadAll(response.Body)
	if err != nil {
		return received{}
	}
	return received{response.StatusCode, string(body), response.Header, response.Trailer}
}

func post(t *testing.T, url, body string, headers ...string) received {
	return send(newRequest(t, "POST", url, strings.NewReader(body), headers...))
}

func createOrder(runs *atomic.Int32) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(201)
		fmt.Fprint(w, "order ", runs.Add(1))
	}
}

type bufferedWriter struct {
	http.ResponseWriter
	status int
	body   bytes.Buffer
}

func (b *bufferedWriter) WriteHeader(status int)         { b.status = status }
func (b *bufferedWriter) Write(part []byte) (int, error) { return b.body.Write(part) }

// transactions returns middleware for the usual ways to commit after a handler and to report a
// failed commit. Only the first commit can fail.
func transactions(firstFails bool) map[string]layer {
	var commits atomic.Int32
	fails := func() bool { return commits.Add(1) == 1 && firstFails }
	reply := func(w http.ResponseWriter, status int, body io.WriterTo) {
		if fails() {
			http.Error(w, "the commit failed", 500)
			return
		}
		w.WriteHeader(status)
		body.WriteTo(w)
	}
	return map[string]layer{
		"buffer": layerOf(func(w http.ResponseWriter, r *http.Request, next http.Handler) {
			buffer := &bufferedWriter{ResponseWriter: w}
			next.ServeHTTP(buffer, r)
			reply(w, buffer.status, &buffer.body)
		}),
		"recorder": layerOf(func(w http.ResponseWriter, r *http.Request, next http.Handler) {
			buffer := httptest.NewRecorder()
			next.ServeHTTP(buffer, r)
			reply(w, buffer.Code, buffer.Body)
		}),
		"late error": layerOf(func(w http.ResponseWriter, r *http.Request, next http.Handler) {
			if next.ServeHTTP(w, r); fails() {
				http.Error(w, "the commit failed", 500)
			}
		}),
		"late panic": layerOf(func(w http.ResponseWriter, r *http.Request, next http.Handler) {
			if next.ServeHTTP(w, r); fails() {
				panic("the commit failed")
			}
		}),
	}
}

func TestAResponseIsStoredOnlyIfItsCommitSucceeds(t *testing.T) {
	t.Parallel()
	for _, fails := range []bool{false, true} {
		for name := range transactions(fails) {
			for _, position := range []string{"inside", "outside"} {
				t.Run(fmt.Sprint(name, " ", position, " ", fails), func(t *testing.T) {
					transaction := transactions(fails)[name]
					layers := []layer{protect(t), transaction}
					if position == "outside" {
						layers = []layer{WrapServer, transaction, protect(t)}
					}
					var runs atomic.Int32
					url := serve(t, createOrder(&runs), layers...)
					first, retry := post(t, url, ""), post(t, url, "")
					isRight := first.status == 201 && retry.status == 201 && retry.body == "order 1"
					if fails {
						isRight = first.status != 201 && !strings.Contains(first.body, "order") && retry.is("needs-reconcile")
					}
					if !isRight || runs.Load() != 1 {
						t.Fatal(first, retry, runs.Load())
					}
				})
			}
		}
	}
}

func TestARetryGetsTheErrorOfACommitEvenIfItHasTheStatusOfTheSuccess(t *testing.T) {
	t.Parallel()
	var commits, runs atomic.Int32
	transaction := layerOf(func(w http.ResponseWriter, r *http.Request, next http.Handler) {
		buffer := &bufferedWriter{ResponseWriter: w}
		if next.ServeHTTP(buffer, r); commits.Add(1) == 1 {
			w.Header().Set("Location", "/sorry")
			buffer.body = *bytes.NewBufferString("the commit failed")
		}
		w.Header().Add("X-Layout", "shop")
		w.WriteHeader(buffer.status)
		fmt.Fprintf(w, "<main>%s</main>", &buffer.body)
	})
	url := serve(t, func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Location", "/orders/1")
		fmt.Fprint(w, "order ", runs.Add(1))
	}, WrapServer, transaction, protect(t))
	for range 2 {
		got := post(t, url, "")
		if got.body != "<main>the commit failed</main>" || got.header.Get("Location") != "/sorry" ||
			len(got.header["X-Layout"]) != 1 || runs.Load() != 1 {
			t.Fatal(got, runs.Load())
		}
	}
}

func TestWrapServerCoversAKeyThatMiddlewareSets(t *testing.T) {
	t.Parallel()
	webhook := layerOf(func(w http.ResponseWriter, r *http.Request, next http.Handler) {
		r.Header.Set("Idempotency-Key", r.Header.Get("Webhook-Id"))
		next.ServeHTTP(w, r)
	})
	var runs atomic.Int32
	url := serve(t, createOrder(&runs), WrapServer, transactions(true)["late error"], webhook, protect(t))
	deliver := func(id string) received {
		request := newRequest(t, "POST", url, strings.NewReader("paid"), "Webhook-Id", id)
		request.Header.Del("Idempotency-Key")
		return send(request)
	}
	if first, retry := deliver("1"), deliver("1"); first.status != 500 || !retry.is("needs-reconcile") {
		t.Fatal(first, retry)
	}
	if first, retry := deliver("2"), deliver("2"); first.body != "order 2" || retry.body != "order 2" {
		t.Fatal(first, retry)
	}
}

func TestWrapServerLeavesTheResponsesOfOtherRoutesAlone(t *testing.T) {
	t.Parallel()
	url := serve(t, func(w http.ResponseWriter, _ *http.Request) {
		io.WriteString(w, "saved\n")
		http.Error(w, "no mail was sent", 500)
	}, WrapServer)
	if got := post(t, url, ""); got.status != 200 || got.body != "saved\nno mail was sent\n" {
		t.Fatal(got)
	}
}

func TestTheTemporaryFilesOfAFormAreRemoved(t *testing.T) {
	t.Parallel()
	form := "--b\r\nContent-Disposition: form-data; name=\"bill\"; filename=\"a\"\r\n\r\ntext\r\n--b--\r\n"
	for _, wrap := range []layer{WrapServer, protect(t)} {
		var upload *multipart.FileHeader
		request := httptest.NewRequest("POST", "/", strings.NewReader(form))
		request.Header.Set("Idempotency-Key", "order-1")
		request.Header.Set("Content-Type", "multipart/form-data; boundary=b")
		wrap(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			check(t, r.ParseMultipartForm(0))
			upload = r.MultipartForm.File["bill"][0]
			w.WriteHeader(201)
		})).ServeHTTP(httptest.NewRecorder(), request)
		if file, err := upload.Open(); err == nil {
			file.Close()
			t.Error("the file still exists")
		}
	}
}

func TestNothingRunsBehindABufferWithoutWrapServer(t *testing.T) {
	t.Parallel()
	for _, name := range []string{"buffer", "recorder"} {
		var runs atomic.Int32
		got := post(t, serve(t, createOrder(&runs), transactions(false)[name], protect(t)), "")
		if got.status != 500 || !strings.Contains(got.body, "tenure.WrapServer") || runs.Load() != 0 {
			t.Error(name, got, runs.Load())
		}
	}
}

func TestAnErrorThatOuterMiddlewareWritesIsStored(t *testing.T) {
	t.Parallel()
	// Frameworks write the errors that handlers return or throw after all middleware has ended.
	writesErrors := layerOf(func(w http.ResponseWriter, r *http.Request, next http.Handler) {
		defer func() {
			recover()
			http.Error(w, "no such item", 404)
		}()
		next.ServeHTTP(struct{ http.ResponseWriter }{w}, r)
	})
	for _, how := range []string{"/returned", "/thrown"} {
		var runs atomic.Int32
		handle := func(http.ResponseWriter, *http.Request) {
			if runs.Add(1); how == "/thrown" {
				panic(404)
			}
		}
		url := serve(t, handle, WrapServer, writesErrors, protect(t)) + how
		first, retry := post(t, url, "a"), post(t, url, "a")
		if first.status != 404 || retry.status != 404 || retry.body != first.body || runs.Load() != 1 {
			t.Error(how, first, retry, runs.Load())
		}
		if corrected := post(t, url, "b"); runs.Load() != 2 {
			t.Error("the key is not free for a corrected request:", corrected)
		}
		url = serve(t, handle, writesErrors, protect(t)) + how + "/unwrapped"
		if first, retry = post(t, url, "a"), post(t, url, "a"); first.status != 404 || !retry.is("needs-reconcile") {
			t.Error(how, first, retry)
		}
	}
}

func TestARequestWhoseDeadlineHasPassedLeavesNothingToDecide(t *testing.T) {
	t.Parallel()
	late := layerOf(func(w http.ResponseWriter, r *http.Request, next http.Handler) {
		if r.Header.Get("X-Retry") == "" {
			ctx, cancel := context.WithTimeout(r.Context(), 0)
			defer cancel()
			r = r.WithContext(ctx)
		}
		next.ServeHTTP(w, r)
	})
	url := serve(t, func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(201) }, late, protect(t))
	if first, retry := post(t, url, ""), post(t, url, "", "X-Retry", "yes"); first.status != 503 || retry.status != 201 {
		t.Fatal(first, retry)
	}
}

func TestTheOutcomeIsUnknownAfterATimeoutOfOuterMiddleware(t *testing.T) {
	t.Parallel()
	timedOut, expire := make(chan bool), make(chan context.CancelFunc, 1)
	timeout := func(next http.Handler) http.Handler {
		limited := http.TimeoutHandler(next, time.Hour, "")
		return layerOf(func(w http.ResponseWriter, r *http.Request, _ http.Handler) {
			if r.Header.Get("X-Retry") != "" {
				next.ServeHTTP(w, r)
			} else {
				ctx, cancel := context.WithCancel(r.Context())
				expire <- cancel
				limited.ServeHTTP(w, r.WithContext(ctx))
			}
		})(nil)
	}
	url := serve(t, func(w http.ResponseWriter, _ *http.Request) {
		(<-expire)()
		<-timedOut
		w.WriteHeader(201)
	}, WrapServer, timeout, protect(t, Wait(member.Timeout)))
	first := post(t, url, "")
	close(timedOut)
	if retry := post(t, url, "", "X-Retry", "yes"); first.status != 503 || !retry.is("needs-reconcile") {
		t.Fatal(first, retry)
	}
}

func TestAHandlerKeepsTheDeadlineOfOuterMiddleware(t *testing.T) {
	t.Parallel()
	deadline := time.Now().Add(time.Hour)
	limits := layerOf(func(w http.ResponseWriter, r *http.Request, next http.Handler) {
		ctx, cancel := context.WithDeadline(r.Context(), deadline)
		defer cancel()
		next.ServeHTTP(w, r.WithContext(ctx))
	})
	url := serve(t, func(w http.ResponseWriter, r *http.Request) {
		got, _ := r.Context().Deadline()
		fmt.Fprint(w, got.Equal(deadline))
	}, limits, protect(t))
	if got := post(t, url, ""); got.body != "true" {
		t.Fatal(got)
	}
}

func TestABrokenResponseIsNotReplayed(t *testing.T) {
	t.Parallel()
	recovers := layerOf(func(w http.ResponseWriter, r *http.Request, next http.Handler) {
		defer func() { recover() }()
		next.ServeHTTP(w, r)
	})
	for name, handle := range map[string]http.HandlerFunc{
		"/panic": func(w http.ResponseWriter, _ *http.Request) {
			io.WriteString(w, "one of two")
			w.(http.Flusher).Flush()
			panic("a bug")
		},
		"/error": func(w http.ResponseWriter, _ *http.Request) {
			io.WriteString(w, "one of two")
			w.(http.Flusher).Flush()
			http.Error(w, "failed", 500)
		},
		"/short": func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Content-Length", "100")
			io.WriteString(w, "one of two")
		},
		"/hijacked": func(w http.ResponseWriter, _ *http.Request) {
			conn, _, err := w.(http.Hijacker).Hijack()
			if err != nil {
				t.Error(err)
				return
			}
			conn.Close()
		},
	} {
		for i, layers := range [][]layer{{recovers, protect(t)}, {WrapServer, recovers, protect(t)}} {
			url := serve(t, handle, layers...) + name + strconv.Itoa(i)
			post(t, url, "")
			if retry := post(t, url, ""); !retry.is("needs-reconcile") {
				t.Error(name, i, retry)
			}
		}
	}
}

func TestAStreamArrivesWhileItIsWrittenAndIsReplayedWhole(t *testing.T) {
	t.Parallel()
	arrived := make(chan bool)
	url := serve(t, func(w http.ResponseWriter, _ *http.Request) {
		control := http.NewResponseController(w)
		w.Header().Set("Trailer", "X-Sum")
		io.WriteString(w, "one\n")
		if err := control.SetWriteDeadline(time.Now().Add(member.Timeout)); err != nil || control.Flush() != nil {
			t.Error(err)
		}
		select {
		case <-arrived:
		case <-time.After(member.Timeout):
			t.Error("the first part was held back")
		}
		io.WriteString(w, "two\n")
		w.Header().Set("X-Sum", "3")
	}, WrapServer, protect(t))
	response, err := rawClient.Do(newRequest(t, "POST", url, nil))
	check(t, err)
	defer response.Body.Close()
	lines := bufio.NewReader(response.Body)
	lines.ReadString('\n')
	close(arrived)
	io.Copy(io.Discard, lines)
	retry := post(t, url, "")
	if retry.body != "one\ntwo\n" || retry.trailer.Get("X-Sum") != "3" || response.Trailer.Get("X-Sum") != "3" {
		t.Fatal(response.Trailer, retry)
	}
}

func TestTheTypeOfAPageIsDetectedAsWithoutTheMiddleware(t *testing.T) {
	t.Parallel()
	url := serve(t, func(w http.ResponseWriter, r *http.Request) {
		// Templates write in parts, and often begin with a line break.
		if io.WriteString(w, "\n"); r.URL.Path == "/plain" {
			w.(http.Flusher).Flush()
		}
		io.WriteString(w, "<html>thank you")
	}, WrapServer, protect(t))
	for _, kind := range []string{"html", "html", "plain", "plain"} {
		if got := post(t, url+"/"+kind, ""); !strings.HasPrefix(got.header.Get("Content-Type"), "text/"+kind) {
			t.Error(kind, got)
		}
	}
}

type gzipWriter struct {
	http.ResponseWriter
	compressed *gzip.Writer
}

func (g gzipWriter) Write(part []byte) (int, error) { return g.compressed.Write(part) }

// usualMiddleware does CORS, compression, request ids, sessions and security headers.
func usualMiddleware() layer {
	var requests atomic.Int32
	return layerOf(func(w http.ResponseWriter, r *http.Request, next http.Handler) {
		w.Header().Add("Vary", "Origin")
		w.Header().Add("X-Frame-Options", "DENY")
		w.Header().Add("X-Request-Id", fmt.Sprint(requests.Add(1)))
		w.Header().Add("Set-Cookie", fmt.Sprint("session=", requests.Load()))
		if origin := r.Header.Get("Origin"); strings.HasSuffix(origin, ".shop") {
			w.Header().Add("Access-Control-Allow-Origin", origin)
		}
		if r.Method == "OPTIONS" {
			return
		}
		if r.Header.Get("Accept-Encoding") == "gzip" {
			w.Header().Set("Content-Encoding", "gzip")
			compressed := gzip.NewWriter(w)
			defer compressed.Close()
			w = gzipWriter{w, compressed}
		}
		next.ServeHTTP(w, r)
	})
}

func TestReplaysAndRefusalsFitTheRetryAmongOtherMiddleware(t *testing.T) {
	t.Parallel()
	for name, layers := range map[string][]layer{
		"/outside": {usualMiddleware(), protect(t)},
		"/wrapped": {WrapServer, usualMiddleware(), protect(t)},
		"/inside":  {protect(t), usualMiddleware()},
	} {
		var runs atomic.Int32
		url := serve(t, createOrder(&runs), layers...) + name
		first := post(t, url, "", "Origin", "https://a.shop", "Accept-Encoding", "gzip")
		for origin, allowed := range map[string]string{
			"https://a.shop": "https://a.shop", "https://b.shop": "https://b.shop", "https://evil": "", "": "",
		} {
			send(newRequest(t, "OPTIONS", url, nil, "Origin", origin))
			replay, refusal := post(t, url, "", "Origin", origin), post(t, url, "other", "Origin", origin)
			if replay.body != "order 1" || !refusal.is("mismatch") || replay.header.Get("X-Frame-Options") != "DENY" {
				t.Error(name, origin, replay, refusal)
			}
			for _, got := range []received{replay, refusal} {
				for header, values := range got.header {
					isStale := (header == "Set-Cookie" || header == "X-Request-Id") && values[0] == first.header.Get(header)
					if len(values) > 1 || isStale || header == "Content-Encoding" {
						t.Error(name, origin, header, values)
					}
				}
				if got.header.Get("Access-Control-Allow-Origin") != allowed {
					t.Error(name, origin, got)
				}
			}
		}
	}
}

func TestABodyThatWasParsedIsComparedByItsBytesOrRefused(t *testing.T) {
	t.Parallel()
	parses := layerOf(func(w http.ResponseWriter, r *http.Request, next http.Handler) {
		r.ParseForm()
		next.ServeHTTP(w, r)
	})
	pay := func(w http.ResponseWriter, r *http.Request) { io.WriteString(w, r.FormValue("cents")) }
	userInForm := connect(t).Idempotent(func(r *http.Request) string { return r.FormValue("user") }, Service(t.Name()))
	for _, isChunked := range []bool{false, true} {
		submit := func(url, form string) received {
			request := newRequest(t, "POST", fmt.Sprint(url, "/", isChunked), strings.NewReader(form),
				"Content-Type", "application/x-www-form-urlencoded")
			if isChunked {
				request.ContentLength = -1
			}
			return send(request)
		}
		for _, url := range []string{serve(t, pay, WrapServer, parses, protect(t)), serve(t, pay, userInForm)} {
			first, retry, other := submit(url, "user=ann&cents=5"), submit(url, "cents=5&user=ann"), submit(url, "user=ann&cents=9")
			if first.body != "5" || retry.body != "5" || !other.is("mismatch") {
				t.Error(first, retry, other)
			}
		}
		if got := submit(serve(t, pay, parses, protect(t)), "cents=5"); got.status != 500 || !strings.Contains(got.body, "WrapServer") {
			t.Error(got)
		}
	}
}

func TestLimitsAreThoseOfTheGateUnlessTheyAreSet(t *testing.T) {
	t.Parallel()
	var shared struct{ Defaults map[string]int64 }
	readExamples(t, &shared)
	o := protect(t)(nil).(*middleware).webOptions
	for name, value := range map[string]int64{"max_body_bytes": o.maxBody, "wait_ms": o.wait.Milliseconds(),
		"retention_ms": o.retention.Milliseconds(), "key_retention_ms": o.keyRetention.Milliseconds()} {
		if value != shared.Defaults[name] {
			t.Errorf("%s is %d", name, value)
		}
	}
	count := func(w http.ResponseWriter, r *http.Request) {
		size, _ := io.Copy(io.Discard, r.Body)
		fmt.Fprint(w, size)
	}
	photo := strings.Repeat("x", defaultMaxBody+1)
	large := protect(t, MaxBody(len(photo)), Retention(time.Hour))
	if got := post(t, serve(t, count, WrapServer, large), photo); got.body != strconv.Itoa(len(photo)) {
		t.Fatal(got)
	}
	var reply struct {
		Record struct {
			Retention string `json:"retention_ms"`
		}
	}
	check(t, connect(t).Read(t.Context(), "idempotency:get", Fields{"scope": scopeOf(t.Name(), "ann", "POST", "/"), "key": "order-1"}, &reply))
	if reply.Record.Retention != "3600000" {
		t.Fatal(reply)
	}
	if got := post(t, serve(t, count, protect(t, MaxBody(3))), "four"); got.status != 413 || !strings.Contains(got.body, "MaxBody") {
		t.Fatal(got)
	}
}

func TestEveryAttemptGetsTheSameEffectKeyEvenBehindTwoMiddlewares(t *testing.T) {
	t.Parallel()
	url := serve(t, func(w http.ResponseWriter, r *http.Request) {
		http.Error(w, EffectKey(r.Context()), 500)
	}, protect(t, Retry), protect(t, Retry))
	first, retry, other := post(t, url, ""), post(t, url, ""), post(t, url+"/other", "")
	if len(first.body) != 65 || retry.body != first.body || other.body == first.body {
		t.Fatal(first, retry, other)
	}
}

func TestAKeyCanHaveTheOlderHeader(t *testing.T) {
	t.Parallel()
	var runs atomic.Int32
	url := serve(t, createOrder(&runs), protect(t))
	for _, method := range []string{"PUT", "PUT", "POST", "POST"} {
		request := newRequest(t, method, url, nil, "X-Idempotency-Key", "order-1")
		request.Header.Del("Idempotency-Key")
		if got := send(request); got.status != 201 {
			t.Error(method, got)
		}
	}
	if runs.Load() != 2 {
		t.Fatal(runs.Load())
	}
}

func TestAReplayHasTheNonceOfItsPage(t *testing.T) {
	t.Parallel()
	const policy = "Content-Security-Policy"
	var requests atomic.Int32
	setNonce := layerOf(func(w http.ResponseWriter, r *http.Request, next http.Handler) {
		w.Header().Set(policy, fmt.Sprintf("script-src 'nonce-%d'", requests.Add(1)))
		next.ServeHTTP(w, r)
	})
	page := func(w http.ResponseWriter, _ *http.Request) { io.WriteString(w, w.Header().Get(policy)) }

	for name, layers := range map[string][]layer{
		"/outside": {setNonce, protect(t)},
		"/wrapped": {WrapServer, setNonce, protect(t)},
	} {
		url := serve(t, page, layers...) + name
		first := post(t, url, "")
		replay := post(t, url, "")
		if replay.body != first.body || !slices.Equal(replay.header[policy], []string{first.body}) {
			t.Error(name, replay.body, replay.header[policy])
		}
	}
}

func TestARedirectIsStoredUnlessItChangesOnlyTheOrigin(t *testing.T) {
	t.Parallel()
	var shared struct {
		Redirects []struct {
			URL, Location, Is string
			Status            int
		}
	}
	readExamples(t, &shared)

	for at, c := range shared.Redirects {
		runs := 0
		handler := protect(t)(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			runs++
			w.Header().Set("Location", c.Location)
			w.WriteHeader(c.Status)
		}))

		postTo(handler, c.URL, fmt.Sprint("order-", at))
		retry := postTo(handler, c.URL, fmt.Sprint("order-", at))

		if retry.status != c.Status || runs != map[string]int{"store": 1, "release": 2}[c.Is] {
			t.Errorf("%+v: %d after %d runs", c, retry.status, runs)
		}
	}
}

func TestAnErrorThatBecomesA409LeavesTheOutcomeUnknown(t *testing.T) {
	t.Parallel()
	conflict := layerOf(func(w http.ResponseWriter, r *http.Request, next http.Handler) {
		defer func() {
			recover()
			w.WriteHeader(http.StatusConflict)
		}()
		next.ServeHTTP(w, r)
	})
	url := serve(t, func(_ http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/panics" {
			panic("duplicate key")
		}
	}, WrapServer, conflict, protect(t))

	for _, path := range []string{"/panics", "/returns"} {
		first, retry := post(t, url+path, ""), post(t, url+path, "")
		if first.status != 409 || !retry.is("needs-reconcile") {
			t.Error(path, first, retry)
		}
	}
}

func TestA409IsNotStoredAfterAnUnknownOutcome(t *testing.T) {
	t.Parallel()
	statuses := []int{504, 409, 201}
	handler := protect(t, Retry)(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(statuses[0])
		statuses = statuses[1:]
	}))

	for _, want := range []int{504, 409, 201, 201} {
		if got := postTo(handler, "/", "order-1"); got.status != want {
			t.Fatal(want, got)
		}
	}
}

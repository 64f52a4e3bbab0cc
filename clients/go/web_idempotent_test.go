package tenure

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"tenure/internal/member"
)

// shop is a test service behind the middleware. It counts the requests that reach its handler.
type shop struct {
	*httptest.Server
	runs atomic.Int32
}

// openShop serves a protected handler, and counts its runs. The header X-User names the caller.
func openShop(t *testing.T, serve http.HandlerFunc, options ...IdempotentOption) *shop {
	s := new(shop)
	counted := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		s.runs.Add(1)
		serve(w, r)
	})

	caller := func(r *http.Request) string { return r.Header.Get("X-User") }
	options = append([]IdempotentOption{Service("shop")}, options...)
	s.Server = httptest.NewServer(connect(t).Idempotent(caller, options...)(counted))
	t.Cleanup(s.Close)
	return s
}

// ask posts a request, and returns its status, body and headers. The key "-" is not sent.
func (s *shop) ask(t *testing.T, path, user, key, body string) (int, string, http.Header) {
	t.Helper()
	ask, err := http.NewRequest("POST", s.URL+path, strings.NewReader(body))
	check(t, err)
	ask.Header.Set("X-User", user)
	if key != "-" {
		ask.Header.Set("Idempotency-Key", key)
	}

	response, err := http.DefaultClient.Do(ask)
	check(t, err)
	defer response.Body.Close()

	text, err := io.ReadAll(response.Body)
	check(t, err)
	return response.StatusCode, string(text), response.Header
}

func TestRequestsWithoutAKeyShareNothing(t *testing.T) {
	t.Parallel()
	s := openShop(t, func(http.ResponseWriter, *http.Request) {})
	for _, key := range []string{"-", "-", "", "", `""`, strings.Repeat("k", 256)} {
		if status, _, _ := s.ask(t, "/no-key", "ann", key, ""); status != 400 {
			t.Fatalf("key %q got %d", key, status)
		}
	}
	if status, _, _ := s.ask(t, "/no-key", "", "k", ""); status != 401 {
		t.Fatalf("a request without a caller got %d", status)
	}
	if s.runs.Load() != 0 {
		t.Fatal("a request was carried out")
	}
	response, err := http.Get(s.URL)
	check(t, err)
	response.Body.Close()
	if response.StatusCode != 200 || s.runs.Load() != 1 {
		t.Fatal("GET needs no key")
	}
}

func TestARequestHasTheLeaseOfOnceAndItsLateResponseIsStored(t *testing.T) {
	t.Parallel()
	client, key := connect(t), unique()
	var s *shop
	s = openShop(t, func(w http.ResponseWriter, r *http.Request) {
		a := r.Context().Value(runContextKey{}).(*keyedRun).attempt
		_, ttl := a.lease.period()
		// This is what the end of the lease does.
		client.Change(t.Context(), "idempotency:fail", a.ref.with(Fields{"unknown": true}), nil)
		retry, _, _ := s.ask(t, "/late", "ann", key, "")
		fmt.Fprint(w, ttl, retry)
	})
	for range 2 {
		if _, body, _ := s.ask(t, "/late", "ann", key, ""); body != "15s 409" || s.runs.Load() != 1 {
			t.Fatal(body, s.runs.Load())
		}
	}
}

func TestAKeyBelongsToItsCallerAndRoute(t *testing.T) {
	t.Parallel()
	s := openShop(t, func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprintf(w, "%s pays at %s", r.Header.Get("X-User"), r.URL.Path)
	})
	for _, user := range []string{"ann", "bob", "a b"} {
		for _, path := range []string{"/pay", "/refund"} {
			for try := range 2 {
				status, body, header := s.ask(t, path, user, "1", `{"a": 1, "b": 2}`)
				if status != 200 || body != user+" pays at "+path || (header.Get("Idempotent-Replayed") == "true") != (try == 1) {
					t.Fatalf("%s at %s: %d %s", user, path, status, body)
				}
			}
		}
	}
	if s.runs.Load() != 6 {
		t.Fatalf("%d runs", s.runs.Load())
	}
	if status, _, _ := s.ask(t, "/pay", "ann", "1", ` {"b":2,"a":1}`); status != 200 {
		t.Fatal("the same document in another order is the same request")
	}
	if status, _, _ := s.ask(t, "/pay", "ann", "1", `{"a": 1}`); status != 422 {
		t.Fatal("a different request under the key must be refused")
	}
}

func TestOneHandlerOnTwoPathsHasTwoRoutes(t *testing.T) {
	t.Parallel()
	s := openShop(t, func(w http.ResponseWriter, r *http.Request) { fmt.Fprint(w, r.RequestURI) })
	pay := s.Config.Handler
	all := http.NewServeMux()
	all.Handle("/eu/", http.StripPrefix("/eu", pay))
	all.Handle("/us/", http.StripPrefix("/us", pay))
	s.Config.Handler = all
	for _, path := range []string{"/eu/pay", "/us/pay", "/eu/pay"} {
		if _, body, _ := s.ask(t, path, "ann", "1", ""); body != path {
			t.Fatalf("%s got the response of %s", path, body)
		}
	}
	if s.runs.Load() != 2 {
		t.Fatalf("%d runs", s.runs.Load())
	}
}

func TestAStreamIsReplayedByteForByte(t *testing.T) {
	t.Parallel()
	picture := bytes.Repeat([]byte{0xff, 0, 'a'}, 5000)
	for name, serve := range map[string]http.HandlerFunc{
		"stream": func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("X-Kind", "stream")
			for i := range 3 {
				fmt.Fprintf(w, "part %d\n", i)
				w.(http.Flusher).Flush()
			}
		},
		"file": func(w http.ResponseWriter, r *http.Request) {
			http.ServeContent(w, r, "picture.bin", time.Time{}, bytes.NewReader(picture))
		},
		"nothing": func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(204) },
	} {
		s := openShop(t, serve)
		status, body, header := s.ask(t, "/"+name, "ann", "stream", "")
		status2, body2, header2 := s.ask(t, "/"+name, "ann", "stream", "")
		if status != status2 || body != body2 || s.runs.Load() != 1 ||
			header.Get("Content-Type") != header2.Get("Content-Type") || header.Get("X-Kind") != header2.Get("X-Kind") {
			t.Fatalf("%s: %d and %d, %d and %d bytes, %v and %v", name, status, status2, len(body), len(body2), header, header2)
		}
	}
}

func TestATooLargeResponseIsReportedAndTheHandlerDoesNotRunAgain(t *testing.T) {
	t.Parallel()
	large := strings.Repeat("x", resultMax+1)
	s := openShop(t, func(w http.ResponseWriter, _ *http.Request) { io.WriteString(w, large) })
	if _, body, _ := s.ask(t, "/large", "ann", "large", ""); body != large {
		t.Fatalf("%d bytes", len(body))
	}
	eventually(t, "a retry is refused", func() bool {
		status, body, _ := s.ask(t, "/large", "ann", "large", "")
		return status == 409 && strings.Contains(body, "result-not-retained")
	})
	if s.runs.Load() != 1 {
		t.Fatal("it ran again")
	}
}

func TestACallerThatDisconnectsGetsTheResponseOnRetry(t *testing.T) {
	t.Parallel()
	ctx, leave := context.WithCancel(t.Context())
	requests := make(chan context.Context, 2) // the contexts of the requests, as the middleware receives them
	s := openShop(t, func(w http.ResponseWriter, r *http.Request) {
		leave()
		<-(<-requests).Done()
		fmt.Fprint(w, "charged: ", r.Context().Err())
	}, Wait(time.Minute))
	pay := s.Config.Handler
	s.Config.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		requests <- r.Context()
		pay.ServeHTTP(w, r)
	})
	ask, err := http.NewRequestWithContext(ctx, "POST", s.URL+"/left", nil)
	check(t, err)
	ask.Header.Set("X-User", "ann")
	ask.Header.Set("Idempotency-Key", "left")
	if _, err = http.DefaultClient.Do(ask); err == nil {
		t.Fatal("the caller has left")
	}
	if status, body, _ := s.ask(t, "/left", "ann", "left", ""); status != 200 || body != "charged: <nil>" || s.runs.Load() != 1 {
		t.Fatal(status, body, s.runs.Load())
	}
}

func TestFiftyClicksAreOnePayment(t *testing.T) {
	t.Parallel()
	// The payment lasts until all other clicks have been refused.
	refusals := make(chan bool, 50)
	s := openShop(t, func(w http.ResponseWriter, _ *http.Request) {
		for range 49 {
			select {
			case <-refusals:
			case <-time.After(member.Timeout):
				return
			}
		}
		io.WriteString(w, "paid")
	}, Wait(0))
	var all sync.WaitGroup
	for range 50 {
		all.Go(func() {
			if status, body, _ := s.ask(t, "/pay", "ann", "clicks", ""); status == 409 {
				refusals <- true
			} else if body != "paid" {
				t.Error(status, body)
			}
		})
	}
	all.Wait()
	if s.runs.Load() != 1 {
		t.Fatalf("%d payments", s.runs.Load())
	}
}

func TestStatusAndOutcomeHeaderDecideAboutTheKey(t *testing.T) {
	t.Parallel()
	var shared struct {
		Statuses []struct {
			Status            int
			Outcome, Body, Is string
			RetryAfter        string `json:"retry_after"`
		}
	}
	readExamples(t, &shared)
	for at, c := range shared.Statuses {
		s := openShop(t, func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Idempotency-Outcome", c.Outcome)
			if c.RetryAfter != "" {
				w.Header().Set("Retry-After", c.RetryAfter)
			}
			w.WriteHeader(c.Status)
			io.WriteString(w, c.Body)
		})
		key := fmt.Sprint("status-", at)
		first, _, header := s.ask(t, "/status", "ann", key, "")
		second, body, again := s.ask(t, "/status", "ann", key, "")
		is := "wrong"
		switch runs := s.runs.Load(); {
		case runs == 2 && second == c.Status:
			is = "release"
		case runs == 1 && second == c.Status && again.Get("Idempotent-Replayed") == "true":
			is = "store"
		case runs == 1 && second == 409 && strings.Contains(body, "needs-reconcile"):
			is = "unknown"
		}
		if first != c.Status || is != c.Is || header.Get("Idempotency-Outcome")+again.Get("Idempotency-Outcome") != "" {
			t.Errorf("%v: %d, then %d after %d runs", c, first, second, s.runs.Load())
		}
	}
}

func TestAPanicMakesTheOutcomeUnknown(t *testing.T) {
	t.Parallel()
	s := openShop(t, func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) })
	ask, err := http.NewRequest("POST", s.URL+"/panic", nil)
	check(t, err)
	ask.Header.Set("X-User", "ann")
	ask.Header.Set("Idempotency-Key", "panic")
	if _, err := http.DefaultClient.Do(ask); err == nil {
		t.Fatal("net/http closes the connection of a handler that panics")
	}
	eventually(t, "a person must decide", func() bool {
		_, body, _ := s.ask(t, "/panic", "ann", "panic", "")
		return strings.Contains(body, "needs-reconcile")
	})
}

func TestEveryResultOfAnOperatorIsAValidResponse(t *testing.T) {
	t.Parallel()
	client := connect(t)
	s := openShop(t, func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(500) }, Service("operator"))
	headers := []Fields{{"name": "content-length", "value": "99"}, {"name": "Note", "value": "\x01"}}
	for stored, want := range map[int]string{0: "200paid", 3: "200paid", 101: "200paid", 600: "200paid", 204: "204", 304: "304"} {
		key := fmt.Sprint("order-", stored)
		s.ask(t, "/", "ann", key, "")
		eventually(t, "the outcome is unknown", func() bool {
			return client.Change(t.Context(), "idempotency:reconcile", Fields{"scope": "operator ann POST /", "key": key,
				"complete": Fields{"status": stored, "body": "paid", "headers": headers}}, nil) == nil
		})
		if status, body, _ := s.ask(t, "/", "ann", key, ""); fmt.Sprint(status, body) != want {
			t.Error(stored, status, body)
		}
	}
}

func TestAWebhookRunsUntilItGetsA2xx(t *testing.T) {
	t.Parallel()
	client := connect(t)
	for _, from := range []KeyFrom{"/events/0/id", "X-Delivery"} {
		events := client.Idempotent(nil, Webhook(), from, Service(from), Wait(member.Timeout))
		for at, c := range []struct {
			target, id   string
			status, want int
		}{
			{"/", "7", 400, 400}, {"/", "7", 302, 302}, {"/", "7", 500, 500}, {"/", "7", 201, 201},
			{"/", "7", 202, 201}, {"/?shop=2", "7", 202, 202}, {"/", "null", 200, 400}, {"/", `"undefined"`, 200, 400},
			{"/", "1152921504606846976", 200, 200}, {"/", "1152921504606846977", 201, 201},
		} {
			event := fmt.Sprintf(`{"at": %d, "events": [{"id": %s}]}`, at, c.id)
			request, got := httptest.NewRequest("POST", c.target, strings.NewReader(event)), httptest.NewRecorder()
			request.Header.Set("X-Delivery", c.id)
			WrapServer(events(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if body, _ := io.ReadAll(r.Body); string(body) != event {
					t.Errorf("the handler reads %q", body)
				}
				w.WriteHeader(c.status)
			}))).ServeHTTP(got, request)
			if got.Code != c.want {
				t.Error(from, c, got.Code, got.Body)
			}
		}
	}
	defer func() { wants(t, recover().(error), ErrInvalid) }()
	client.Idempotent(nil, Service("shop"), Ask, Webhook())
}

func TestAWrongRetryPeriodIsRefusedBeforeAnyCall(t *testing.T) {
	t.Parallel()
	for period, policy := range map[RetryFor]OnUnknown{0: Retry, 60: Retry, RetryForever + 1: Retry, RetryForever: Ask} {
		_, err := unreachableClient(t).Once(t.Context(), "order-1", returning(""), Scope(""), policy, period)
		wants(t, err, ErrInvalid)
		wants(t, errorOf(middlewareOptions([]IdempotentOption{Service("shop"), policy, period})), ErrInvalid)
	}

	check(t, errorOf(middlewareOptions([]IdempotentOption{Service("shop"), RetryForever, Webhook()})))
}

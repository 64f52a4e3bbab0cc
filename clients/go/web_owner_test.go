package tenure

import (
	"context"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
)

// These tests are about whose key a request has, and who gets its response.

const randomKey = "8f14e45f-ceea-467f-a8d2-1b1c3e2f5a60"

func asCaller(name string) func(*http.Request) string {
	return func(*http.Request) string { return name }
}

// postTo calls a handler with a request for any URL, without a socket.
func postTo(handler http.Handler, url, key string) received {
	request, got := httptest.NewRequest("POST", url, nil), httptest.NewRecorder()
	request.Header.Set("Idempotency-Key", key)
	handler.ServeHTTP(got, request)
	return received{status: got.Code, body: got.Body.String(), header: got.Header()}
}

func TestAMiddlewareNeedsTheNameOfItsService(t *testing.T) {
	t.Setenv("TENURE_SERVICE", "")
	_, missing := middlewareOptions([]IdempotentOption{Service("")})
	t.Setenv("TENURE_SERVICE", "shop")
	o, err := middlewareOptions(nil)

	wants(t, missing, ErrInvalid)
	check(t, err)
	if !strings.Contains(missing.Error(), "`tenure once list`") || o.service(nil) != "shop" {
		t.Fatal(missing, o.service(nil))
	}
}

func TestAFunctionNamesTheServiceAndFindsTheKeysUnderThatName(t *testing.T) {
	t.Parallel()
	effectKey := abandonRecord(t, Fields{"scope": "a.example ann POST /tenants", "key": "order-1"})
	byHost := ServiceOf(func(r *http.Request) string { return hostName(r.Host) })
	handler := connect(t).Idempotent(asCaller("ann"), byHost, Retry)(
		http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { io.WriteString(w, EffectKey(r.Context())) }))

	known := postTo(handler, "http://a.example/tenants", "order-1")
	other := postTo(handler, "http://b.example/tenants", "order-1")
	unnamed := postTo(handler, "http://localhost/tenants", "order-1")

	if known.body != effectKey || other.status != 200 || other.body == effectKey {
		t.Error(effectKey, known, other)
	}
	if unnamed.status != 500 || !unnamed.is("misconfigured") {
		t.Error(unnamed)
	}
}

func TestAResponseIsWithheldUnderAnotherHostName(t *testing.T) {
	t.Parallel()
	client, log, runs := connect(t), new(strings.Builder), new(atomic.Int32)
	client.log = slog.New(slog.NewTextHandler(log, nil))
	handler := client.Idempotent(asCaller("7"), Service(t.Name()))(
		http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			w.Header().Set(ownerHeader, "host=b.example")
			createOrder(runs)(w, r)
		}))

	first := postTo(handler, "http://a.example/", "invoice-1001")
	other := postTo(handler, "http://b.example/", "invoice-1001")
	again := postTo(handler, "http://A.example:8080/", "invoice-1001")

	isFinal := other.header.Get("Idempotency-Retry") == "ask" && other.header.Get("Retry-After") == ""
	if other.status != 409 || !other.is("caller-unsure") || !isFinal || runs.Load() != 1 {
		t.Error(other, runs.Load())
	}
	if again.body != first.body || first.header.Get(ownerHeader)+again.header.Get(ownerHeader) != "" {
		t.Error(first, again)
	}
	if strings.Count(log.String(), "tenure.ServiceOf") != 1 {
		t.Error(log)
	}
}

func TestARandomKeyIsReplayedUnderAnotherHostName(t *testing.T) {
	t.Parallel()
	handler := protect(t)(createOrder(new(atomic.Int32)))

	postTo(handler, "http://a.example/", randomKey)
	retry := postTo(handler, "http://b.example/", randomKey)

	if retry.body != "order 1" {
		t.Fatal(retry)
	}
}

func TestAGuestGetsAReplayOnlyForARandomKey(t *testing.T) {
	t.Parallel()
	runs := new(atomic.Int32)
	handler := connect(t).Idempotent(asCaller("guest"), Service(t.Name()))(createOrder(runs))

	for key, want := range map[string][2]int{
		"renewal-1": {400, 400}, "renewal-2027-01-05": {201, 409}, randomKey: {201, 201},
	} {
		first, retry := postTo(handler, "/", key), postTo(handler, "/", key)
		if [2]int{first.status, retry.status} != want || retry.is("caller-unsure") != (want[1] == 409) {
			t.Error(key, first, retry)
		}
	}
	if runs.Load() != 2 {
		t.Fatal(runs.Load())
	}
}

func TestASettledResponseBelongsToTheRequestThatHasAsked(t *testing.T) {
	t.Parallel()
	settle := Settle(func(context.Context, UnknownAttempt) (Verdict, error) {
		return WasDone(Response{Status: 201, Header: http.Header{ownerHeader: {"host=b.example"}}}), nil
	})
	handler := protect(t, settle)(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(504) }))
	postTo(handler, "http://a.example/", "order-1")

	settled := postTo(handler, "http://a.example/", "order-1")
	other := postTo(handler, "http://b.example/", "order-1")

	if settled.status != 201 || !other.is("caller-unsure") {
		t.Fatal(settled, other)
	}
}

func TestTheQueryOfAWebhookIsStoredOnlyAsADigest(t *testing.T) {
	t.Parallel()
	handler := protect(t, Webhook())(createOrder(new(atomic.Int32)))

	first := postTo(handler, "http://a.example/hooks?token=hunter2", "7")
	again := postTo(handler, "http://b.example/hooks?token=hunter2", "7")
	other := postTo(handler, "http://a.example/hooks?token=hunter3", "7")

	if first.body != "order 1" || again.body != "order 1" || other.body != "order 2" {
		t.Error(first, again, other)
	}
	var reply struct{ Record struct{ Scope, Note string } }
	name := Fields{"scope": scopeOf(t.Name(), "ann", "POST", eventAddress("/hooks", "token=hunter2")), "key": "7"}
	check(t, connect(t).Read(t.Context(), "idempotency:get", name, &reply))
	if strings.Contains(reply.Record.Scope+reply.Record.Note, "hunter") {
		t.Error(reply)
	}
}

func TestAnEventThatIsStoredUnderItsPlainQueryDoesNotRunAgain(t *testing.T) {
	t.Parallel()
	record := Fields{"scope": t.Name() + " ann POST /hooks?shop=7&token=s%20t", "key": "7", "result": Fields{"status": 202}}
	check(t, connect(t).Change(t.Context(), "idempotency:once", record, nil))
	handler := protect(t, Webhook())(createOrder(new(atomic.Int32)))

	got := postTo(handler, "/hooks?shop=7&token=s%20t", "7")

	if got.status != 202 {
		t.Fatal(got)
	}
}

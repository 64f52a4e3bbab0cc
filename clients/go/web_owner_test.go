package tenure

import (
	"context"
	"io"
	"maps"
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

// Clients of version 0.2.0 read and write the header, and know no marks.
func TestAResponseStoresItsOwnerInAHeaderThatNoClientGets(t *testing.T) {
	t.Parallel()
	forged := http.Header{ownerHeader: {"host=b.example"}}
	settle := Settle(func(context.Context, UnknownAttempt) (Verdict, error) {
		return WasDone(Response{Header: forged}), nil
	})
	handler := protect(t, settle)(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		maps.Copy(w.Header(), forged)
		w.WriteHeader(map[string]int{"/handled": 201, "/settled": 504}[r.URL.Path])
	}))

	for _, path := range []string{"/handled", "/settled"} {
		first, retry := postTo(handler, "http://a.example"+path, "7"), postTo(handler, "http://a.example"+path, "7")

		var reply struct{ Record replay }
		name := Fields{"scope": scopeOf(t.Name(), "ann", "POST", path), "key": "7"}
		check(t, connect(t).Read(t.Context(), "idempotency:get", name, &reply))
		sent := first.header.Get(ownerHeader) + retry.header.Get(ownerHeader)
		if stored := reply.Record.header(ownerHeader); stored != "host=a.example" || sent != "" {
			t.Errorf("%s has stored %q, and sent %q", path, stored, sent)
		}
	}
}

func TestAResponseWithoutMarksIsWithheldByItsHeader(t *testing.T) {
	t.Parallel()
	result := Fields{"status": 202, "headers": []Fields{{"name": "tenure-owner", "value": "host=a.example"}}}
	record := Fields{"scope": t.Name() + " ann POST /", "key": "7", "result": result}
	digest := fingerprint(httptest.NewRequest("POST", "/", nil), nil)
	record["fingerprint"] = Fields{"algorithm": fingerprintRules, "digest": digest}
	check(t, connect(t).Change(t.Context(), "idempotency:once", record, nil))
	handler := protect(t)(createOrder(new(atomic.Int32)))

	own, other := postTo(handler, "http://a.example/", "7"), postTo(handler, "http://b.example/", "7")

	if own.status != 202 || !other.is("caller-unsure") {
		t.Fatal(own, other)
	}
}

func TestAPathCannotPassForAMark(t *testing.T) {
	t.Parallel()
	handler := protect(t, Retry)(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(504) }))

	postTo(handler, "/a%20owner:none", "7")
	retry := postTo(handler, "/a%20owner:none", "7")

	if retry.status != 504 {
		t.Fatal(retry)
	}
}

func TestAGuestNeedsALongKeyAndRandomKeysNeedsAPattern(t *testing.T) {
	t.Parallel()
	handler := connect(t).Idempotent(asCaller("guest"), Service(t.Name()))(nil)

	if got := postTo(handler, "/", "renewal-1"); !got.is("key-malformed") {
		t.Error(got)
	}
	wants(t, errorOf(middlewareOptions([]IdempotentOption{Service("shop"), RandomKeys(nil)})), ErrInvalid)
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

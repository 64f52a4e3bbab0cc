package docexamples

import (
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"tenure"
)

func userOf(*http.Request) string { return "ada" }

// endpoint records the effect key of each run. Its first runs respond with the given statuses.
type endpoint struct {
	statuses []int
	keys     []string
}

func (e *endpoint) handle(w http.ResponseWriter, r *http.Request) {
	status := http.StatusCreated
	if run := len(e.keys); run < len(e.statuses) {
		status = e.statuses[run]
	}
	e.keys = append(e.keys, tenure.EffectKey(r.Context()))

	w.WriteHeader(status)
	io.WriteString(w, "receipt")
}

// post calls the handler directly, because the examples name a fixed port.
func post(handler http.Handler, path, body string) *httptest.ResponseRecorder {
	request := httptest.NewRequest("POST", path, strings.NewReader(body))
	request.Header.Set("Content-Type", "application/json")
	if body == "" {
		request.Header.Set("Idempotency-Key", "8f14e45f-ceea-467f")
	}

	response := httptest.NewRecorder()
	handler.ServeHTTP(response, request)
	return response
}

func TestAPaymentRunsAgainAfterA5xxAndIsThenReplayed(t *testing.T) {
	_, client, _ := start(t)
	payments := endpoint{statuses: []int{http.StatusBadGateway}}
	mux, pay := http.NewServeMux(), payments.handle

	once := client.Idempotent(userOf, tenure.Service("shop"), tenure.Retry)
	mux.Handle("POST /payments", once(http.HandlerFunc(pay))) // pay calls tenure.EffectKey(r.Context())
	server := &http.Server{Addr: ":8080", Handler: tenure.WrapServer(mux)}

	wantsEqual(t, post(server.Handler, "/payments", "").Code, http.StatusBadGateway)
	wantsEqual(t, post(server.Handler, "/payments", "").Code, http.StatusCreated)
	replay := post(server.Handler, "/payments", "")

	wantsEqual(t, replay.Header().Get("Idempotent-Replayed"), "true")
	wantsOneKeyTwice(t, payments.keys...)
}

func TestAFailedCommitIsNeverReplayedAsASuccess(t *testing.T) {
	_, client, _ := start(t)
	var orders endpoint
	mux, order := http.NewServeMux(), orders.handle
	cors := func(next http.Handler) http.Handler { return next }
	transaction := func(next http.Handler) http.Handler {
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			runsBefore := len(orders.keys)
			next.ServeHTTP(w, r)
			if len(orders.keys) > runsBefore {
				http.Error(w, "the commit has failed", http.StatusInternalServerError)
			}
		})
	}

	once := client.Idempotent(userOf, tenure.Service("shop"))
	mux.Handle("POST /orders", once(http.HandlerFunc(order)))
	server := &http.Server{Addr: ":8080", Handler: tenure.WrapServer(cors(transaction(mux)))}

	post(server.Handler, "/orders", "")
	retry := post(server.Handler, "/orders", "")

	wantsEqual(t, retry.Code, http.StatusConflict)
	wantsEqual(t, len(orders.keys), 1)
}

func TestAnEventRunsUntilItGetsA2xx(t *testing.T) {
	_, client, _ := start(t)
	bookings := endpoint{statuses: []int{http.StatusBadRequest}}
	mux, book := http.NewServeMux(), bookings.handle

	events := client.Idempotent(nil, tenure.Service("shop"), tenure.Webhook(), tenure.KeyFrom("/id"))
	mux.Handle("POST /webhooks/stripe", events(http.HandlerFunc(book)))

	post(mux, "/webhooks/stripe", `{"id": "evt_7", "try": 1}`)
	post(mux, "/webhooks/stripe", `{"id": "evt_7", "try": 2}`)
	last := post(mux, "/webhooks/stripe", `{"id": "evt_7", "try": 3}`)

	wantsEqual(t, last.Code, http.StatusCreated)
	wantsOneKeyTwice(t, bookings.keys...)
}

package docexamples

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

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

func TestARepeatedOrderGetsTheFirstResponse(t *testing.T) {
	_, client, _ := start(t)
	var orders endpoint
	mux, order := http.NewServeMux(), orders.handle

	once := client.Idempotent(userOf, tenure.Service("shop"))
	mux.Handle("POST /orders", once(http.HandlerFunc(order)))
	server := &http.Server{Addr: ":8080", Handler: tenure.WrapServer(mux)}

	post(server.Handler, "/orders", "")
	replay := post(server.Handler, "/orders", "")

	wantsEqual(t, replay.Body.String(), "receipt")
	wantsEqual(t, len(orders.keys), 1)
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

func TestAChargeWithoutAReplyIsRepeatedWithTheSameKey(t *testing.T) {
	_, client, _ := start(t)
	bank := provider{errs: []error{errNoReply}}
	mux, caller := http.NewServeMux(), userOf
	charge := func(r *http.Request, effectKey string) (string, error) {
		receipt, err := bank.pay(r.Context(), "48", effectKey)
		return receipt.ID, err
	}

	pay := func(w http.ResponseWriter, r *http.Request) {
		receipt, err := charge(r, tenure.EffectKey(r.Context()))
		if err != nil {
			http.Error(w, err.Error(), http.StatusBadGateway)
			return
		}
		fmt.Fprint(w, receipt)
	}
	mux.Handle("/pay", client.Idempotent(caller, tenure.Service("shop"), tenure.Retry)(http.HandlerFunc(pay)))

	wantsEqual(t, post(mux, "/pay", "").Code, http.StatusBadGateway)
	wantsEqual(t, post(mux, "/pay", "").Body.String(), "ch_7")
	wantsEqual(t, post(mux, "/pay", "").Body.String(), "ch_7")
	wantsOneKeyTwice(t, bank.keys...)
}

func TestALookupFindsTheReceiptInsteadOfChargingAgain(t *testing.T) {
	_, client, _ := start(t)
	payments := endpoint{statuses: []int{http.StatusBadGateway}}
	settleAge, found := time.Hour, ""
	findCharge := func(string) (string, error) { return found, nil }

	// The line ends here, so that the example has its own lines.
	settle :=
		tenure.Settle(func(_ context.Context, attempt tenure.UnknownAttempt) (tenure.Verdict, error) {
			receipt, err := findCharge(attempt.EffectKey)
			switch {
			case err != nil || receipt == "" && attempt.Age < settleAge:
				return tenure.Undecided(), err
			case receipt == "":
				return tenure.NotDone(), nil
			}
			return tenure.WasDone(tenure.Response{Body: receipt}), nil
		})
	pay := client.Idempotent(userOf, tenure.Service("shop"), settle)(http.HandlerFunc(payments.handle))

	post(pay, "/pay", "")
	undecided := post(pay, "/pay", "")
	found = "ch_found"
	settled := post(pay, "/pay", "")

	wantsEqual(t, undecided.Code, http.StatusConflict)
	wantsEqual(t, settled.Body.String(), "ch_found")
	wantsEqual(t, len(payments.keys), 1)
}

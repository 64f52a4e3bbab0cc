package tenure

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/textproto"
	"net/url"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

type circle struct{}

func (circle) Error() string   { return "circle" }
func (c circle) Unwrap() error { return c }

type stripeError struct{ HTTPStatusCode int }

func (*stripeError) Error() string { return "refused" }

type responseError struct{ *http.Response }

func (responseError) Error() string { return "refused" }

type statusError struct {
	error
	Status int
}

func (s statusError) Unwrap() error { return s.error }

func failing(err error) func(context.Context, Attempt) (string, error) {
	return func(context.Context, Attempt) (string, error) { return "", err }
}

func TestTheCausesOfAnErrorDecideWhetherTheWorkRunsAgain(t *testing.T) {
	t.Parallel()
	client, timeout := connect(t), context.DeadlineExceeded
	_, fromClient := http.Post("http://"+nowhere, "", nil)
	refused := fromClient.(*url.Error).Err
	retryable := fmt.Errorf("%w: %w", ErrRetryable, timeout)
	_, nested := client.Once(t.Context(), "causes-nested", failing(retryable), Scope("work"))
	for want, causes := range map[error][]error{
		ErrNeedsReconcile: {errors.New("no receipt"), timeout, circle{}, (*url.Error)(nil), nested, fromClient,
			&stripeError{504}, &stripeError{402}, responseError{}, &net.OpError{Op: "read", Err: io.EOF},
			ErrHeld, &FailedError{Status: 429}, &failure{kind: ErrUnavailable, cause: refused},
			fmt.Errorf("%w: %w", ErrUnknown, refused), fmt.Errorf("%w: %w", ErrUnknown, ErrRetryable),
			statusError{refused, 504}, statusError{timeout, 429}, statusError{fmt.Errorf("%w", ErrUnknown), 429},
			responseError{&http.Response{StatusCode: 429, Request: &http.Request{Response: &http.Response{StatusCode: 303}}}},
			errors.Join(timeout, refused), errors.Join(timeout, ErrRetryable),
			&textproto.Error{Code: 451}, fmt.Errorf("%v, then %w", timeout, refused),
			// An SDK may have sent an earlier request, whatever it wraps and says.
			fmt.Errorf("charge: %w", refused), renamedError{error: refused}, errors.Join(refused, refused),
			&stripeError{429}, statusError{errors.New("slow down"), 429}, responseError{&http.Response{StatusCode: 429}}},
		nil: {refused, retryable, ErrRetryable, errors.Join(RetryableIfRefused(refused), retryable), &net.DNSError{IsTimeout: true},
			RetryableAfter(time.Hour, timeout), &net.OpError{Op: "dial", Err: os.ErrDeadlineExceeded},
			fmt.Errorf("%w: %w", ErrRetryable, &stripeError{429}),
			fmt.Errorf("%w: %v", ErrRetryable, timeout), fmt.Errorf("%w: %w", ErrRetryable, nested)},
	} {
		for i, cause := range causes {
			key := fmt.Sprint("causes-", want == nil, i)
			client.Once(t.Context(), key, func(context.Context, Attempt) (string, error) {
				return "", fmt.Errorf("the charge failed: %w", RetryableIfRefused(cause))
			}, Scope("work"), TTL(time.Hour))
			if _, err := client.Once(t.Context(), key, returning(""), Scope("work")); !errors.Is(err, want) {
				t.Errorf("after %v, the next caller gets %v", cause, err)
			}
		}
	}
}

func TestARefusedConnectionProvesNothingAfterNetHTTPHasRepeatedTheRequest(t *testing.T) {
	t.Parallel()
	var credits atomic.Int32
	provider := httptest.NewUnstartedServer(nil)
	provider.Config.Handler = http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/credits" { // book the credit, and crash
			credits.Add(1)
			provider.Listener.Close()
			panic(http.ErrAbortHandler)
		}
	})
	provider.Start()
	defer provider.Close()
	opened, err := provider.Client().Get(provider.URL) // leaves a connection to reuse
	check(t, err)
	opened.Body.Close()

	_, err = provider.Client().Do(newRequest(t, "POST", provider.URL+"/credits", strings.NewReader("30")))

	var failed *net.OpError
	if !errors.As(err, &failed) || failed.Op != "dial" || credits.Load() != 1 {
		t.Fatalf("net/http has not repeated the request: %v, after %d credits", err, credits.Load())
	}
	if nothingWasDone(RetryableIfRefused(err)) {
		t.Fatal("the credit would be booked again")
	}
}

func TestARefusedConnectionProvesNothingAfterARedirect(t *testing.T) {
	t.Parallel()
	provider := httptest.NewServer(http.RedirectHandler("http://"+nowhere, http.StatusSeeOther))
	defer provider.Close()

	_, err := provider.Client().Post(provider.URL, "", nil)

	if failed, ok := errors.AsType[*net.OpError](err); !ok || failed.Op != "dial" {
		t.Fatal(err)
	}
	if nothingWasDone(RetryableIfRefused(err)) {
		t.Fatal("the request would be sent again")
	}
}

func TestARefusalProvesNothingWithoutTheWrapper(t *testing.T) {
	t.Parallel()
	check(t, RetryableIfRefused(nil))
	refused := &net.OpError{Op: "dial", Err: io.EOF}
	for _, err := range []error{refused, &net.DNSError{}, &stripeError{429}, &textproto.Error{Code: 451},
		errors.Join(refused, ErrRetryable)} {
		if nothingWasDone(err) {
			t.Error(err)
		}
	}
}

func TestAnExpiredAttemptStillReportsThatNothingWasDone(t *testing.T) {
	t.Parallel()
	cutOff, other := connect(t), connect(t)
	cutOff.renewals.DialContext = func(context.Context, string, string) (net.Conn, error) { return nil, io.EOF }
	mustAsk := func() bool {
		_, err := other.Once(t.Context(), "expired-attempt", returning(""), Scope("work"))
		return errors.Is(err, ErrNeedsReconcile)
	}
	cutOff.Once(t.Context(), "expired-attempt", func(context.Context, Attempt) (string, error) {
		eventually(t, "the attempt has expired", mustAsk)
		return "", ErrRetryable
	}, Scope("work"), TTL(time.Second))
	if mustAsk() {
		t.Fatal("a person must decide")
	}
}

func TestTheRecordKeepsTheReason(t *testing.T) {
	t.Parallel()
	client := connect(t)
	for want, work := range map[string]func(context.Context, Attempt) (string, error){
		"tenure.stripeError: charge: refused": failing(fmt.Errorf("charge: %w", &stripeError{504})),
		"error: \ufffd":                       failing(errors.New(strings.Repeat("\xff", 4<<20))),
		"panic: no receipt":                   func(context.Context, Attempt) (string, error) { panic("no receipt") },
	} {
		key := "reason-" + want[:5]
		func() {
			defer func() { recover() }()
			client.Once(t.Context(), key, work, Scope("work"))
		}()
		_, err := client.Once(t.Context(), key, returning(""), Scope("work"))
		var refused *RefusedError
		if !errors.As(err, &refused) || !strings.HasPrefix(refused.Facts["reason"], want) {
			t.Error(want, err)
		}
	}
}

func TestAHandlerThatPanicsWithTheMarkerFreesItsKey(t *testing.T) {
	t.Parallel()
	runs, values := 0, []error{ErrRetryable, &stripeError{429}}
	handler := connect(t).Idempotent(func(*http.Request) string { return "ann" }, Service("shop"))(
		http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
			runs++
			panic(values[runs-1])
		}))
	for range 3 {
		func() {
			defer func() { recover() }()
			r := httptest.NewRequest("POST", "/marker", nil)
			r.Header.Set("Idempotency-Key", "k")
			handler.ServeHTTP(httptest.NewRecorder(), r)
		}()
	}
	if runs != 2 {
		t.Fatal(runs)
	}
}

// removeRecord removes the record of a running attempt, as a restore may.
func removeRecord(ctx context.Context, client *Client, attempt Fields) error {
	release := Fields{"idempotency_fail": attempt.with(Fields{"retryable": true})}
	return client.Change(ctx, "txn:run", Fields{"then": []Fields{release, {"idempotency_delete": attempt}}}, nil)
}

func TestAHandlerOutlivesItsRecord(t *testing.T) {
	t.Parallel()
	s := openShop(t, func(w http.ResponseWriter, r *http.Request) {
		a := r.Context().Value(runContextKey{}).(*keyedRun).attempt
		check(t, removeRecord(t.Context(), a.client, a.ref))
		deleted := bootTime()
		eventually(t, "a heartbeat has found no record", func() bool {
			sent, _ := a.lease.period()
			return sent > deleted || r.Context().Err() != nil
		})
		fmt.Fprint(w, "cancelled: ", r.Context().Err() != nil)
	}, TTL(2*time.Second))
	if status, body, _ := s.ask(t, "/removed", "ann", "k", ""); body != "cancelled: false" {
		t.Fatal(status, body)
	}
}

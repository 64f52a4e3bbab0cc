package tenure

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"testing"
	"time"
)

type circle struct{}

func (circle) Error() string   { return "circle" }
func (c circle) Unwrap() error { return c }

func TestTheCausesOfAnErrorDecideWhetherTheWorkRunsAgain(t *testing.T) {
	t.Parallel()
	provider := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		conn, _, _ := w.(http.Hijacker).Hijack()
		defer conn.Close()
		switch r.URL.Path {
		case "/hang":
			io.Copy(io.Discard, conn)
		case "/reset":
			conn.(*net.TCPConn).SetLinger(0)
		case "/head":
			io.WriteString(conn, "HTTP/1.1 200 OK\r\nContent-Ty")
		case "/junk":
			io.WriteString(conn, "junk\r\n\r\n")
		case "/truncate":
			io.WriteString(conn, "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\npaid")
		}
	}))
	defer provider.Close()
	post := func(url string, timeout time.Duration) error {
		response, err := (&http.Client{Timeout: timeout}).Post(url, "", nil)
		if err == nil {
			defer response.Body.Close()
			_, err = io.ReadAll(response.Body)
		}
		return err
	}
	timeout, refused := post(provider.URL+"/hang", 20*time.Millisecond), post("http://"+nowhere, 0)
	retryable := fmt.Errorf("%w: %w", ErrRetryable, timeout)
	ended, cancel := context.WithTimeout(t.Context(), 0)
	defer cancel()
	_, unavailable := unreachable(t).Put(ended, "key", "value")

	client := connect(t)
	for want, causes := range map[error][]error{
		ErrNeedsReconcile: {timeout, post(provider.URL, 0), post(provider.URL+"/reset", 0),
			post(provider.URL+"/truncate", 0), context.Canceled, ErrLost, errors.Join(ErrUnknown, refused),
			errors.Join(retryable, refused, timeout), fmt.Errorf("charge: %v", timeout), circle{},
			post(provider.URL+"/head", 0), post(provider.URL+"/junk", 0),
			&RefusedError{Code: ErrFenced}, &RefusedError{Code: ErrSessionExpired}, ErrFenced,
			fmt.Errorf("put: %v", &RefusedError{Code: ErrFenced}), fmt.Errorf("put: %v", errEnded),
			fmt.Errorf("put: %v", ErrLost), fmt.Errorf("%v: %v", ErrUnknown, refused),
			fmt.Errorf("charge: %v; refund: %w", context.DeadlineExceeded, refused),
			fmt.Errorf("charge: %v; refund: %v", io.EOF, refused), fmt.Errorf("%v, then %w", timeout, refused),
			errors.New(`{"code":"idempotency_key_in_use"}`), errors.New(`{"status":409,"type":"idempotency_error"}`),
			errors.New("rpc error: code = Unavailable desc = transport is closing")},
		nil: {errors.New("declined"), refused, retryable, unavailable, ErrHeld, &net.DNSError{IsTimeout: true},
			&url.Error{Err: &net.OpError{Op: "dial", Err: os.ErrDeadlineExceeded}}, (*url.Error)(nil),
			errors.New(`{"status":409}`), errors.New(`{"status":400,"type":"idempotency_error"}`),
			errors.New("declined: lost card"), &RefusedError{Code: ErrHeld}, fmt.Errorf("%w: %w", ErrRetryable, ErrLost),
			fmt.Errorf("rpc error: code = Unavailable desc = %v", refused)},
	} {
		for i, cause := range causes {
			key := fmt.Sprint("causes-", want == nil, i)
			client.Once(t.Context(), key, func(context.Context, Attempt) (string, error) {
				return "", fmt.Errorf("the charge failed: %w", cause)
			}, TTL(time.Hour))
			if _, err := client.Once(t.Context(), key, returning("")); !errors.Is(err, want) {
				t.Errorf("after %v, the next caller gets %v", cause, err)
			}
		}
	}
}

func TestAnErrorOfAnExpiredAttemptDoesNotFreeTheKey(t *testing.T) {
	t.Parallel()
	cutOff, other := connect(t), connect(t)
	cutOff.renewals.DialContext = func(context.Context, string, string) (net.Conn, error) { return nil, io.EOF }
	mustAsk := func() bool {
		_, err := other.Once(t.Context(), "expired-attempt", returning(""))
		return errors.Is(err, ErrNeedsReconcile)
	}
	cutOff.Once(t.Context(), "expired-attempt", func(context.Context, Attempt) (string, error) {
		eventually(t, "the attempt has expired", mustAsk)
		return "", errors.New("the receipt could not be written")
	}, TTL(time.Second))
	if !mustAsk() {
		t.Fatal("the work ran again")
	}
}

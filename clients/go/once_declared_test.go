package tenure

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/textproto"
	"net/url"
	"os"
	"runtime"
	"strings"
	"testing"
	"time"
)

var errDeclined = errors.New("the card was declined")

// providerError has a cause, but no Unwrap.
type providerError struct {
	Code   any
	Header any
	Inner  error
}

func (*providerError) Error() string { return "refused" }

// IdempotencyError is how Stripe refuses a repeat with other parameters.
type IdempotencyError struct{ error }

func TestADeclarationThatIsTooWideOrCannotMatchIsRefused(t *testing.T) {
	t.Parallel()
	for _, declaration := range []any{
		ErrorType[error](), ErrorType[net.Error](), ErrorType[*url.Error](), ErrorType[*FailedError](),
		context.DeadlineExceeded, io.EOF, ErrHeld, ErrRetryable, &stripeError{}, (*stripeError)(nil), nil, "declined",
		func(err error) bool { return !os.IsTimeout(err) },
	} {
		_, err := connect(t).Once(t.Context(), unique(), returning(""), Scope("work"), FailsWith(declaration))
		if !errors.Is(err, ErrInvalid) {
			t.Errorf("%v got %v", declaration, err)
		}
	}
}

func TestEveryCallerGetsTheSameFailure(t *testing.T) {
	t.Parallel()
	client := connect(t)
	isUnknownUser := func(err error) bool { return err.(*textproto.Error).Code == 550 } // panics for other types
	declared := FailsWith(isUnknownUser, errDeclined, ErrorType[*providerError]())
	unknownUser := &textproto.Error{Code: 550, Msg: "unknown"}
	withSecret := errors.New(`{"message": "no funds", "code": "poor", "client_secret": "s"}`)

	for want, cause := range map[FailedError]error{
		{Type: "providerError", Code: "7", Message: "pay: refused"}: fmt.Errorf("pay: %w", &providerError{Code: 7}),
		{Type: "Error", Code: "550", Message: unknownUser.Error()}:  unknownUser,
		{Type: "error", Code: "poor", Message: "the card was declined: no funds"}: fmt.Errorf("%w: %w",
			errDeclined, withSecret),
		{Type: "error", Message: "\ufffd" + strings.Repeat("é", 248)}: fmt.Errorf("\xff%s%w",
			strings.Repeat("é", 999), errDeclined),
	} {
		want.Key, want.Status = unique(), 1
		for _, workErr := range []error{cause, nil} {
			_, err := client.Once(t.Context(), want.Key, failing(workErr), Scope("work"), declared)
			if failed, _ := err.(*FailedError); failed == nil || *failed != want {
				t.Errorf("got %#v, not %#v", err, want)
			}
		}
	}
}

func TestADeclaredErrorWithASignOfALostResponseIsNotStored(t *testing.T) {
	t.Parallel()
	client, log := connect(t), new(strings.Builder)
	client.log = slog.New(slog.NewTextHandler(log, nil))
	_, refused := http.Get("http://" + nowhere)

	errs := []error{errors.Join(errDeclined, errProbe), fmt.Errorf("%w: %v", errDeclined, refused)}
	for _, cause := range []error{
		refused, context.Canceled, os.ErrDeadlineExceeded, io.ErrUnexpectedEOF, json.Unmarshal([]byte("<"), new(int)),
		&stripeError{500}, &stripeError{408}, &stripeError{429}, &providerError{Code: "idempotency_key_in_use"},
		&providerError{Code: 503, Header: http.Header{}}, errors.New("rpc error: code = Unavailable desc = gone"),
		IdempotencyError{errProbe}, errors.New(`{"message": "Endpoint request timed out"}`),
		ErrHeld, ErrUnknown, &FailedError{},
	} {
		errs = append(errs, fmt.Errorf("%w: %w", errDeclined, cause), &providerError{Inner: cause})
	}

	for _, cause := range errs {
		log.Reset()
		_, err := client.Once(t.Context(), unique(), failing(cause), Scope("work"), FailsWith(errDeclined, ErrorType[*providerError]()))
		if errors.As(err, new(*FailedError)) || !strings.Contains(log.String(), "because_of") {
			t.Errorf("%#v got %v", cause, err)
		}
	}
}

// sqlError has a SQLSTATE, like the errors of pgx and lib/pq.
type sqlError string

func (sqlError) Error() string      { return "refused" }
func (e sqlError) SQLState() string { return string(e) }

// gatewayError has a status only in fields with unusual names.
type gatewayError struct {
	error
	replyStatus uint16
	Response    any
}

func TestANumberThatIsNoStatusLeavesAFailureInARepeat(t *testing.T) {
	t.Parallel()
	client, declared := connect(t), FailsWith(ErrorType[*providerError]())
	for _, cause := range []error{
		&providerError{Code: 116, Header: http.Header{}},
		&providerError{Code: 550},
		&providerError{Inner: gatewayError{error: errProbe, replyStatus: 200}},
	} {
		key := unique()
		client.Once(t.Context(), key, failing(io.EOF), Scope("work"), Retry)
		_, err := client.Once(t.Context(), key, failing(cause), Scope("work"), Retry, declared)
		if !errors.As(err, new(*FailedError)) {
			t.Errorf("%#v got %v", cause, err)
		}
	}
}

func TestAnErrorThatARepeatCanCauseIsAFailureOnlyInTheFirstAttempt(t *testing.T) {
	t.Parallel()
	client, declared := connect(t), FailsWith(ErrorType[*providerError]())
	causes := []error{
		&stripeError{401}, &stripeError{409}, sqlError("23505"), &providerError{Code: 409},
		gatewayError{error: errProbe, replyStatus: 503},
		gatewayError{error: errProbe, Response: &struct{ HTTPStatus int }{303}},
	}
	for _, text := range []string{
		"rpc error: code = Unauthenticated",
		"rpc error: code = AlreadyExists",
		"already_exists: the order is paid",
		`pay: {"status":400}`,
		"ERROR: conflicting key value (SQLSTATE 23P01)",
		"Error 1048 (23000): Column 'id' cannot be null",
		"Error 1062: Duplicate entry '7' for key 'PRIMARY'",
		"UNIQUE constraint failed: payments.id",
		"E11000 duplicate key error collection: shop.payments",
		"duplicated key not allowed",
		"violates foreign key constraint",
	} {
		causes = append(causes, errors.New(text))
	}

	for _, cause := range causes {
		refuse := failing(&providerError{Inner: cause})
		_, first := client.Once(t.Context(), unique(), refuse, Scope("work"), declared)

		key := unique()
		client.Once(t.Context(), key, failing(io.EOF), Scope("work"), Retry)
		_, repeat := client.Once(t.Context(), key, refuse, Scope("work"), Retry, declared)

		if !errors.As(first, new(*FailedError)) || !errors.As(repeat, new(unprovenError)) {
			t.Errorf("%v got %v, and in a repeat %v", cause, first, repeat)
		}
		if !strings.Contains(fmt.Sprint(repeat), "instead of `retry`") {
			t.Errorf("%v has no hint", repeat)
		}
	}
}

func TestTheCauseOfACancellationSaysNothingAboutTheWork(t *testing.T) {
	t.Parallel()
	client := connect(t)
	for _, cause := range []error{errDeclined, RetryableAfter(time.Second, nil), Snooze(0)} {
		key := unique()
		ctx, cancel := context.WithCancelCause(t.Context())
		client.Once(ctx, key, func(ctx context.Context, _ Attempt) (string, error) {
			cancel(cause)
			return "", context.Cause(ctx)
		}, Scope("work"), FailsWith(errDeclined))

		_, err := client.Once(t.Context(), key, returning(""), Scope("work"))
		wants(t, err, ErrNeedsReconcile)
	}
}

// quietError does not print its cause.
type quietError struct{ cause error }

func (quietError) Error() string   { return "quiet" }
func (e quietError) Unwrap() error { return e.cause }

// oddError panics in the method that it names.
type oddError string

func (e oddError) panicIn(method oddError) {
	if e == method {
		panic(e)
	}
}

func (e oddError) Error() string   { e.panicIn("Error"); return "odd" }
func (e oddError) Unwrap() error   { e.panicIn("Unwrap"); return nil }
func (e oddError) Is(error) bool   { e.panicIn("Is"); return false }
func (e oddError) As(any) bool     { e.panicIn("As"); return false }
func (e oddError) StatusCode() int { e.panicIn("StatusCode"); return 0 }

func TestNoErrorBreaksTheWorker(t *testing.T) {
	t.Parallel()
	client := connect(t)
	client.log = slog.New(slog.NewJSONHandler(io.Discard, nil))
	loop := &url.Error{}
	loop.Err = loop

	ends := []func() error{func() error { runtime.Goexit(); return nil }}
	for _, err := range []error{
		(*os.PathError)(nil), (*FailedError)(nil), fmt.Errorf("%w", (*RefusedError)(nil)), loop,
		oddError("Error"), oddError("Unwrap"), oddError("Is"), oddError("As"), oddError("StatusCode"),
		quietError{oddError("Error")},
	} {
		ends = append(ends, func() error { return err }, func() error { return Reject(err) }, func() error { panic(err) })
	}

	for _, end := range ends {
		wantsDead(t, startJob(t, client, func(context.Context, *Job) error { return end() }), "")

		added := startJob(t, client, Returning(func(ctx context.Context, job *Job) (string, error) {
			return Step(ctx, job, "charge", func(context.Context, Attempt) (string, error) { return "", end() }, Retry)
		}))
		wantsDead(t, added, "")
		wantsSteps(t, added, "[{needs-reconcile}]")
	}
}

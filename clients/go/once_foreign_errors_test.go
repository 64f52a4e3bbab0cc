package tenure

import (
	"fmt"
	"net"
	"net/http"
	"syscall"
	"testing"
)

// renamedError is a library's error after a release that has renamed its unexported fields.
type renamedError struct {
	error
	sc  replyStatus
	raw *http.Response
}

func (e renamedError) Unwrap() error { return e.error }

type replyStatus int

// detailedError has a status, and other numbers that may look like one.
type detailedError struct {
	error
	status, cents, port, areaCode int
	response                      struct{ cents int }
}

func (e detailedError) Unwrap() error { return e.error }

// rewordedError is a gRPC error whose message no longer names its code.
type rewordedError string

func (rewordedError) Error() string            { return "the call failed" }
func (e rewordedError) GRPCStatus() grpcStatus { return grpcStatus(e) }

type grpcStatus string

func (s grpcStatus) Code() string { return string(s) }

func TestChangedInternalsDoNotShowThatNothingWasDone(t *testing.T) {
	refused := &net.OpError{Op: "dial", Err: syscall.ECONNREFUSED}
	wants(t, RetryableIfRefused(renamedError{error: refused}), ErrRetryable)

	for _, err := range []error{
		renamedError{error: refused, sc: 504},
		renamedError{error: refused, raw: &http.Response{StatusCode: 303}},
		renamedError{error: errProbe, sc: 429},
		fmt.Errorf("stopped after 3 attempt(s): %w", refused),
		fmt.Errorf("no retries left: %w", refused),
		detailedError{error: refused, areaCode: 502},
		&net.OpError{Op: "connect", Err: syscall.ECONNREFUSED},
	} {
		if nothingWasDone(RetryableIfRefused(err)) {
			t.Errorf("%#v lets the work run again", err)
		}
	}
}

func TestChangedInternalsDoNotProveThatAnEarlierAttemptHasFailed(t *testing.T) {
	o, err := collectWorkOptions([]OnceOption{FailsWith(ErrorType[renamedError]())})
	check(t, err)

	for err, want := range map[renamedError]bool{
		{error: errProbe}:                                       true,
		{error: errProbe, sc: 402}:                              true,
		{error: errProbe, sc: 409}:                              false,
		{error: errProbe, raw: &http.Response{StatusCode: 401}}: false,
		{error: rewordedError("AlreadyExists")}:                 false,
	} {
		if got := o.doubtInRepeat(err) == ""; got != want {
			t.Errorf("%#v gives %v", err, got)
		}
	}
}

func TestANumberInADeclineIsAStatusOnlyIfItsFieldSaysSo(t *testing.T) {
	o, err := collectWorkOptions([]OnceOption{FailsWith(ErrorType[detailedError]())})
	check(t, err)

	for err, want := range map[detailedError]bool{
		{cents: 499}:                         true,
		{cents: 999}:                         true,
		{port: 443}:                          true,
		{areaCode: 415}:                      true,
		{response: struct{ cents int }{499}}: true,
		{status: 499}:                        false,
	} {
		err.error = errProbe
		if got := o.doubtInRepeat(err) == ""; got != want {
			t.Errorf("as a decline, %#v gives %v", err, got)
		}
	}
}

func TestAMentionOfRetriesCastsDoubtOnARefusal(t *testing.T) {
	refused := &net.OpError{Op: "dial", Err: syscall.ECONNREFUSED}

	for text, want := range map[string]bool{
		"charge failed, will be retried":         true,
		"failed after 1 attempts":                true,
		"failed after 0 retries":                 true,
		"exceeded maximum number of attempts, 1": true,
		"exceeded maximum number of attempts, 3": false,
		"failed after 2 attempts":                false,
		"failed after 11 tries":                  false,
		"failed after 1 retry":                   false,
	} {
		err := fmt.Errorf("%s: %w", text, refused)
		if got := nothingWasDone(RetryableIfRefused(err)); got != want {
			t.Errorf("%q gives %v", text, got)
		}
	}
}

// countingError counts the tries of a call, and does not mention them in its message.
type countingError struct {
	error
	Attempts, retryCount int
}

func (e countingError) Unwrap() error { return e.error }

func TestACountOfSeveralTriesCastsDoubtOnARefusal(t *testing.T) {
	for err, want := range map[countingError]bool{{Attempts: 1}: true, {Attempts: 2}: false, {retryCount: 1}: false} {
		err.error = &net.OpError{Op: "dial", Err: syscall.ECONNREFUSED}
		if got := nothingWasDone(RetryableIfRefused(err)); got != want {
			t.Errorf("%#v gives %v", err, got)
		}
	}
}

func TestARewordedErrorOfGRPCIsJudgedByItsCode(t *testing.T) {
	lost := doubtAbout(rewordedError("Unavailable"))
	declined := doubtAbout(rewordedError("FailedPrecondition"))

	if lost == "" || declined != "" {
		t.Fatalf("the doubts are %q and %q", lost, declined)
	}
}

package tenure

import (
	jsonv2 "encoding/json/v2"
	"errors"
	"fmt"
	stdlog "log"
	"log/slog"
	"net"
	"net/http"
	"strings"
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

// This test is not parallel, because it replaces the default logger.
func TestTheLogSaysOnceHowToClaimThatNothingWasDone(t *testing.T) {
	var log strings.Builder
	defer slog.SetDefault(slog.Default())
	defer stdlog.SetFlags(stdlog.Flags())
	defer stdlog.SetOutput(stdlog.Writer())
	slog.SetDefault(slog.New(slog.NewTextHandler(&log, nil)))
	unprovenTypes.Clear()
	refused := &net.OpError{Op: "dial", Err: syscall.ECONNREFUSED}

	for _, err := range []error{nil, refused, ErrRetryable, renamedError{error: refused}, renamedError{error: errProbe}} {
		RetryableIfRefused(err)
	}

	if strings.Count(log.String(), "tenure.ErrRetryable") != 1 {
		t.Fatal(&log)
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

func TestARewordedErrorOfGRPCIsJudgedByItsCode(t *testing.T) {
	lost := doubtAbout(rewordedError("Unavailable"))
	declined := doubtAbout(rewordedError("FailedPrecondition"))

	if lost == "" || declined != "" {
		t.Fatalf("the doubts are %q and %q", lost, declined)
	}
}

func TestAResponseThatJSONV2CannotReadIsNoDecline(t *testing.T) {
	for _, response := range []string{"<html>OK</html>", `{"ID": 7}`} {
		err := jsonv2.Unmarshal([]byte(response), new(struct{ ID string }))

		for _, wrapped := range []error{fmt.Errorf("declined: %w", err), errors.New("declined: " + err.Error())} {
			if doubtAbout(wrapped) == "" {
				t.Errorf("%#v raises no doubt", wrapped)
			}
		}
	}
}

package tenure

// Declared failures: errors that prove the outcome of work, such as a declined card.
//
// Such an error is stored like a result, and every caller gets a FailedError that is built from the
// stored form. A declaration that is too wide would turn a lost response into "declined". So the
// widest ones are refused, and an error with any sign of a lost response never matches.
//
// After an unknown outcome, an error must also prove that the earlier attempt has failed. Most do
// not: a 409 or a duplicate key may be the result of that attempt's success.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"reflect"
	"slices"
	"strings"
	"syscall"
)

// The sizes in bytes of the parts of a stored failure.
const failureNameMax, failureMessageMax = 100, 500

// FailedError is the stored failure of a step or of Once. The work does not run again until its
// record is deleted. It does not wrap the original error, which later attempts could not have.
type FailedError struct {
	Key     string // the key of the work, as text
	Step    string // the name of the step; empty for Once
	Type    string // the name of the original error's type, such as "CardError"; may be empty
	Code    string // its field or method Code, such as "card_declined"; may be empty
	Message string // its text, or the output of a command; empty if that could not be stored
	Status  int    // 1, or the exit code of a command under `tenure once`
}

// Error names the work and the failure, and includes the end of the message.
func (f *FailedError) Error() string {
	work := workName(f.Key, f.Step)
	kind := cmp.Or(f.Type, fmt.Sprint("status ", f.Status))
	if f.Code != "" {
		kind += " (" + f.Code + ")"
	}

	text := fmt.Sprintf("tenure: %s has failed permanently with %s", work, kind)
	if message := strings.TrimSpace(f.Message); message != "" {
		text += ": " + strings.ToValidUTF8(message[max(0, len(message)-reasonMax):], "")
	}
	return text
}

// FailsWith declares the errors that prove that the work has failed. Such an error is stored, and
// every caller, including the first, gets a *FailedError instead. There are three forms:
//
//	tenure.FailsWith(tenure.ErrorType[*stripe.CardError]()) // a type, as in errors.As
//	tenure.FailsWith(ErrDeclined)                           // a value, as in errors.Is
//	tenure.FailsWith(isDeclined)                            // a func(error) bool
//
// A declaration that covers all errors, network errors or Tenure's own is ErrInvalid. To check
// that, a function is also called with a plain error before the work begins.
//
// An error never matches if it is or wraps a timeout, a cancellation, a failed connection, an
// unreadable response, the HTTP status 5xx, 408 or 429, or an error of Tenure. If errors are
// joined, all must match. ErrRetryable and Snooze keep their meaning.
//
// After an attempt with an unknown outcome, an error with an HTTP status matches only if that is
// 402. A database's constraint error does not match then, nor do gRPC's AlreadyExists,
// Unauthenticated and PermissionDenied. The outcome stays unknown: use [Settle] instead of [Retry]
// to look it up.
func FailsWith(declarations ...any) WorkOption { return failsWith(declarations) }

// ErrorType names a type of errors for [FailsWith].
func ErrorType[E error]() reflect.Type { return reflect.TypeFor[E]() }

type failsWith []any

func (failsWith) forOnce() {}
func (failsWith) forStep() {}

func (f failsWith) applyToWork(o *workOptions) error {
	for _, declaration := range f {
		matches, err := matcherFor(declaration)
		if err != nil {
			return err
		}
		o.failsWith = append(o.failsWith, matches)
	}
	return nil
}

func matcherFor(declaration any) (func(error) bool, error) {
	const advice = "declare only errors that prove the outcome, such as a declined card"

	switch declared := declaration.(type) {
	case reflect.Type:
		covers := func(sample error) bool { return reflect.TypeOf(sample).AssignableTo(declared) }
		isError := declared.Implements(ErrorType[error]())
		if !isError || slices.ContainsFunc(slices.Concat(generalErrors, transportErrors, ownErrors), covers) {
			return nil, invalid("FailsWith cannot take the type %v: %s", declared, advice)
		}
		return func(err error) bool { return errors.As(err, reflect.New(declared).Interface()) }, nil

	case error:
		if isBlankPointer(declared) {
			return nil, invalid("FailsWith got an empty %T: write tenure.ErrorType[%[1]T]()", declared)
		}
		if declared = readable(declared); doubtAbout(declared) != "" {
			return nil, invalid("FailsWith cannot take the error %q: %s", declared, advice)
		}
		return func(err error) bool { return errors.Is(err, declared) }, nil

	case func(error) bool:
		if declared == nil || accepts(declared, errProbe) {
			return nil, invalid("FailsWith got a function that is nil or accepts any error: %s", advice)
		}
		return declared, nil
	}
	return nil, invalid("FailsWith takes an ErrorType, an error or a func(error) bool, not a %T", declaration)
}

// isBlankPointer detects an error like &CardError{}, which errors.Is would never find.
func isBlankPointer(err error) bool {
	value := reflect.ValueOf(err)
	if value.Kind() != reflect.Pointer {
		return false
	}
	return value.IsNil() || value.Elem().IsZero() && value.Elem().Type().Size() > 0
}

func accepts(matches func(error) bool, err error) (isMatch bool) {
	survives(func() { isMatch = matches(err) })
	return isMatch
}

// isFinal reports whether an error proves that this attempt has failed. If not, it logs why.
func (c *Client) isFinal(err error, key string, o workOptions) bool {
	if o.declares(err) {
		doubt := o.veto(err)
		if doubt != "" {
			c.log.Warn("tenure: a declared error is not stored as a failure, because it does not prove the outcome",
				"key", key, "type", typeOf(err), "because_of", doubt)
		}
		return doubt == ""
	}

	if o.step != "" && doubtAbout(err) == "" {
		c.log.Warn("tenure: the outcome of a step is unknown, so its attempt ends. "+
			"If this error proves that the work has failed, return an error type of your own "+
			"for that case, and declare it with tenure.FailsWith",
			"step", o.step)
	}
	return false
}

// declares reports whether the program has declared an error, whatever else that error shows.
func (o workOptions) declares(err error) bool {
	return o.step != "" && isRejection(err) || o.matchesFailsWith(err)
}

func (o workOptions) matchesFailsWith(err error) bool {
	return slices.ContainsFunc(o.failsWith, func(matches func(error) bool) bool { return accepts(matches, err) })
}

// veto returns why a declared error does not prove the outcome, or "" if it does.
func (o workOptions) veto(err error) string {
	if doubt := doubtAbout(err); doubt != "" {
		return doubt
	}

	isUndeclared := func(err error) bool { return !o.declares(err) }
	all, _ := flatten(err, causesOf)
	for _, group := range all {
		members := causesOf(group)
		if len(members) < 2 || isFrom("fmt", group) { // fmt.Errorf describes a single error
			continue
		}
		if slices.ContainsFunc(members, o.declares) && slices.ContainsFunc(members, isUndeclared) {
			return "an undeclared error that is joined with it"
		}
	}
	return ""
}

// Each of these errors stands for its type.
var (
	generalErrors = []error{errProbe, fmt.Errorf("%w", errProbe), errors.Join(errProbe),
		new(os.PathError), new(os.SyscallError), syscall.Errno(0)}
	ownErrors = []error{Code(""), new(RefusedError), new(FailedError), new(JobFailedError), new(PanicError),
		new(failure), new(snoozeError), releasedError{}, inconclusiveError{}, nestedRejection{},
		unprovenError{}, undecodableError{}}
)

var ownSentinels = []error{ErrUnknown, ErrUnavailable, ErrLost, ErrRetryable, ErrAttemptEnded,
	ErrJobTimeout, errStopping, errJobCancelled}

// doubtInRepeat returns why a declared error does not prove that earlier attempts have failed too,
// or "" if it does.
func (o workOptions) doubtInRepeat(err error) string {
	doubt := "its causes cannot be inspected"
	survives(func() { doubt = o.findDoubtInRepeat(err) })
	return doubt
}

// findDoubtInRepeat believes a 402, with which a provider replays its decline, and the program's
// own errors. It panics if a method of the error does.
func (o workOptions) findDoubtInRepeat(err error) string {
	isDecline := false
	all, _ := flatten(err, possibleCausesOf)
	for _, cause := range all {
		if isRefusedRepeat(cause) {
			return "it is a violated constraint, or a gRPC code that may refuse only the repeat"
		}
		if mayHideStatus(cause, http.StatusPaymentRequired) {
			return "it has a private field that may be a status other than 402"
		}
		for _, status := range possibleStatusesOf(cause) {
			if status != http.StatusPaymentRequired {
				return fmt.Sprint("it has the status ", status)
			}
			isDecline = true
		}
	}

	if isDecline || o.matchesFailsWith(err) {
		return ""
	}
	return "it is a Reject without an error that FailsWith declares"
}

const unprovenHint = "; an earlier attempt may have succeeded, so this error proves nothing: " +
	"use a `settle` function instead of `retry` to look the outcome up"

// unprovenError is a declared error that says nothing about an earlier attempt.
type unprovenError struct{ inconclusiveError }

func (e unprovenError) Error() string {
	return truncate(messageOf(e.error), failureMessageMax) + unprovenHint
}

// describeFailure returns what is stored about an error.
func describeFailure(err error) FailedError {
	var failed FailedError
	if given, ok := err.(*FailedError); ok {
		failed = *given
	} else if err != nil {
		failed.Type = shortTypeName(mostSpecific(err))
		failed.Message = messageOf(err)
		all, _ := flatten(err, causesOf)
		for _, cause := range all {
			survives(func() { failed.Code = cmp.Or(failed.Code, codeOf(cause)) })
		}
	}

	return FailedError{
		Type:    truncate(failed.Type, failureNameMax),
		Code:    truncate(failed.Code, failureNameMax),
		Message: truncate(failed.Message, failureMessageMax),
		Status:  1,
	}
}

// encode returns the stored form of a failure.
func (f *FailedError) encode() Fields {
	headers := []Fields{}
	if f.Type != "" {
		headers = append(headers, Fields{"name": "Error-Type", "value": f.Type})
	}
	if f.Code != "" {
		headers = append(headers, Fields{"name": "Error-Code", "value": f.Code})
	}
	return Fields{"status": f.Status, "headers": headers, "body": f.Message}
}

// withoutForeignCause keeps the cause of a cancellation from deciding about the cancelled work. In
// an errgroup, that cause is the error of another goroutine, and net/http returns it as its own.
func (o workOptions) withoutForeignCause(working context.Context, err error) error {
	cause := readable(context.Cause(working))
	if err == nil || cause == nil {
		return err
	}
	if nothingWasDone(cause) && nothingWasDone(err) || o.declares(cause) && o.declares(err) {
		return fmt.Errorf("%w: %v", working.Err(), err)
	}
	return err
}

// unstored returns what the caller gets for an error of the work that is not stored as a failure.
func (o workOptions) unstored(err error) error {
	switch {
	case errors.As(err, new(pauseMistake)) && o.step != "":
		return err
	case errors.As(err, new(*FailedError)), isRejection(err) && o.step != "":
		return inconclusiveError{err}
	case isRejection(err):
		return nestedRejection{err}
	}
	return err
}

// inconclusiveError hides a *FailedError or a Reject in an error that was not stored. Otherwise,
// the caller would take the failure of a nested call for the outcome of the enclosing work.
type inconclusiveError struct{ error }

func (e inconclusiveError) Is(target error) bool { return errors.Is(e.error, target) }

func (e inconclusiveError) As(target any) bool {
	switch target.(type) {
	case **FailedError:
		return false
	case *verdict:
		return !isRejection(e.error) && errors.As(e.error, target)
	}
	return errors.As(e.error, target)
}

// nestedRejection is a Reject from the work of Once. It proves nothing about an enclosing step.
type nestedRejection struct{ error }

func (e nestedRejection) Unwrap() error { return e.error }

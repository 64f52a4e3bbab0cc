package tenure

import (
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/textproto"
	"os"
	"reflect"
	"regexp"
	"slices"
	"strings"
)

// causesMax limits the search through the causes of an error.
const causesMax = 1000

// releasedError is the error of work that did nothing. It proves nothing about an enclosing Once,
// whose work may have done something before.
type releasedError struct{ error }

func (r releasedError) Unwrap() error { return r.error }

// earlierTry matches the message of a wrapper that mentions another try without wrapping its error,
// as fmt.Errorf does with %v.
var earlierTry = regexp.MustCompile(`context (deadline exceeded|canceled)|i/o timeout|\bEOF\b|` +
	`connection reset|broken pipe|giving up after`)

// RetryableIfRefused adds ErrRetryable to an error that shows that a call was refused:
//   - a failed dial or DNS lookup, except in a call to Tenure;
//   - the HTTP status 429, in a field or method StatusCode or HTTPStatusCode, or in a field Status
//     or Response;
//   - a reply from 450 to 455 in net/smtp. A 421 may come after the mail was accepted.
//
// If errors are joined, this must hold for all of them. Other errors and nil are returned
// unchanged.
//
// Use it only for the call that has the work's first effect. If a library retries or follows
// redirects, its last error says nothing about its earlier requests. For the same reason, never
// retry the call inside the work, unless you return the errors of all tries with errors.Join.
func RetryableIfRefused(err error) error {
	if showsNoEffect(err, true) {
		return fmt.Errorf("%w: %w", ErrRetryable, err)
	}
	return err
}

// nothingWasDone reports whether the user's work has returned ErrRetryable or Snooze.
func nothingWasDone(err error) bool { return showsNoEffect(err, false) }

func isMarker(err error) bool {
	_, isSnooze := err.(*snoozeError)
	return isSnooze || err == ErrRetryable
}

// showsNoEffect reports whether all causes of an error are marked, or with orRefused, are refusals.
// errors.Is is satisfied with one of several causes, and looks into Tenure's own errors.
func showsNoEffect(err error, orRefused bool) bool {
	left := causesMax
	var shows func(error, bool) bool
	shows = func(err error, isRateLimited bool) bool {
		if left--; left < 0 || isNil(err) {
			return false
		}
		switch err := err.(type) {
		case *failure, *RefusedError, *FailedError, releasedError:
			return false
		case *net.DNSError:
			return orRefused
		case *net.OpError:
			return orRefused && (err.Op == "dial" || err.Op == "proxyconnect")
		case *textproto.Error:
			return orRefused && err.Code >= 450 && err.Code <= 455
		}
		causes, status := slices.DeleteFunc(slices.Clone(causesOf(err)), isNil), statusOf(err)
		if slices.Contains(causes, ErrUnknown) || status != 0 && status != http.StatusTooManyRequests {
			return false
		}
		// In a group such as errors.Join, the marker speaks only for itself.
		isMarked := slices.ContainsFunc(causes, isMarker) && (len(causes) == 1 || isFrom("fmt", err))
		if isMarker(err) || isMarked {
			return true
		}
		// A 429 often wraps the provider's own description of it.
		isRateLimited = isRateLimited || orRefused && status == http.StatusTooManyRequests
		if len(causes) == 0 && (!isRateLimited || os.IsTimeout(err)) {
			return false
		}
		ownText := fmt.Sprint(err)
		for _, cause := range causes {
			if !shows(cause, isRateLimited) {
				return false
			}
			ownText = strings.Replace(ownText, fmt.Sprint(cause), "", 1)
		}
		return !earlierTry.MatchString(ownText)
	}
	return shows(err, false)
}

// statusOf returns the HTTP status of an error, or 0. Go has no common type for such errors. If a
// redirect was followed, its status counts, because the first request may have had an effect.
func statusOf(err error) int {
	switch err := err.(type) {
	case interface{ StatusCode() int }:
		return err.StatusCode()
	case interface{ HTTPStatusCode() int }:
		return err.HTTPStatusCode()
	}
	value := reflect.Indirect(reflect.ValueOf(err))
	if value.Kind() != reflect.Struct {
		return 0
	}
	for _, name := range []string{"Response", "StatusCode", "HTTPStatusCode", "Status"} {
		declared, exists := value.Type().FieldByName(name)
		field, err := value.FieldByIndexErr(declared.Index)
		if !exists || err != nil {
			continue
		}
		if field.CanInt() {
			return int(field.Int())
		}
		if response, _ := field.Interface().(*http.Response); response != nil {
			if response.Request != nil && response.Request.Response != nil {
				response = response.Request.Response
			}
			return response.StatusCode
		}
	}
	return 0
}

// reasonOf describes an error by its message, and by the first type that is not a plain wrapper.
func reasonOf(err error) string {
	for queue := []error{err}; len(queue) > 0; queue = queue[1:] {
		if !isFrom("fmt", queue[0]) && !isFrom("errors", queue[0]) {
			return strings.TrimPrefix(fmt.Sprintf("%T: %v", queue[0], err), "*")
		}
		queue = append(queue, causesOf(queue[0])...)
	}
	return fmt.Sprint("error: ", err)
}

// notePanic stores the value of a panic in reason, notes whether it is ErrRetryable, and lets the
// panic continue. Defer it.
func notePanic(reason *string, didNothing *bool) {
	if value := recover(); value != nil {
		*reason = fmt.Sprint("panic: ", value)
		if err, _ := value.(error); nothingWasDone(err) && errors.Is(err, ErrRetryable) {
			*didNothing, value = true, releasedError{err}
		}
		panic(value)
	}
}

func causesOf(err error) []error {
	switch err := err.(type) {
	case interface{ Unwrap() []error }:
		return err.Unwrap()
	case interface{ WrappedErrors() []error }: // hashicorp/go-multierror
		return err.WrappedErrors()
	case interface{ Unwrap() error }:
		return []error{err.Unwrap()}
	}
	return nil
}

func isFrom(packageName string, err error) bool {
	return strings.HasPrefix(fmt.Sprintf("%T", err), "*"+packageName+".")
}

func isNil(err error) bool {
	value := reflect.ValueOf(err)
	return err == nil || value.Kind() == reflect.Pointer && value.IsNil()
}

package tenure

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"time"
)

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
//   - an error of [SendMail] for a mail that was not sent, whatever the code of the reply. A reply
//     that smtp.SendMail returns proves nothing, because it may be the reply to QUIT.
//
// If errors are joined, this must hold for all of them. Other errors and nil are returned
// unchanged.
//
// Use it only for the call that has the work's first effect. If a library retries or follows
// redirects, its last error says nothing about its earlier requests. For the same reason, never
// retry the call inside the work, unless you return the errors of all tries with errors.Join.
func RetryableIfRefused(err error) error {
	if showsNoEffect(readable(err), true) {
		return fmt.Errorf("%w: %w", ErrRetryable, err)
	}
	return err
}

// RetryableAfter adds ErrRetryable to an error, which may be nil, and sets the pause before the
// job's next attempt: at most 366 days. If the delay is negative, the queue decides.
//
// Unlike Snooze, it uses an attempt. In the work of Step or Once, it states that nothing was done.
func RetryableAfter(delay time.Duration, err error) error {
	marked := ErrRetryable
	if err != nil {
		marked = fmt.Errorf("%w: %w", ErrRetryable, readable(err))
	}

	if delay < 0 {
		return verdict{marked, nil}
	}
	return verdict{marked, Fields{"delay_ms": min(delay, delayMax).Milliseconds()}}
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
		case unsentMailError:
			return orRefused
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
	return accepts(func(err error) bool { return shows(err, false) }, err)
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

	if response, _ := fieldOf(err, "Response").(*http.Response); response != nil {
		if response.Request != nil && response.Request.Response != nil {
			response = response.Request.Response
		}
		return response.StatusCode
	}

	fields := []any{
		fieldOf(err, "StatusCode"), fieldOf(err, "HTTPStatusCode"), fieldOf(err, "HTTPStatus"), fieldOf(err, "Status"),
		fieldOf(fieldOf(err, "LastResponse"), "StatusCode"), // stripe-go
	}
	// Code is the status in Google's libraries, but not in net/smtp.
	if _, isHTTP := fieldOf(err, "Header").(http.Header); isHTTP {
		if code := integerIn(reflect.ValueOf(fieldOf(err, "Code"))); code >= 400 && code < 600 {
			fields = append(fields, code)
		}
	}
	for _, field := range fields {
		if status := reflect.Indirect(reflect.ValueOf(field)); status.CanInt() && !status.IsZero() {
			return int(status.Int())
		}
	}
	return 0
}

// possibleStatusesOf is like statusOf, but also guesses from the names of fields.
func possibleStatusesOf(err error) []int {
	var statuses []int
	if status := cmp.Or(statusOf(err), parseJSONError(err).Status); status >= 100 && status < 600 {
		statuses = append(statuses, status)
	}

	own := fieldsIn(reflect.ValueOf(err))
	for _, fields := range []map[string]reflect.Value{own, fieldsIn(own["response"])} {
		for name, field := range fields {
			number := integerIn(field)
			isStatus := strings.Contains(name, "status") && number >= 300 && number < 600
			isCode := name == "code" && number >= 400 && number < 500
			if isStatus || isCode {
				statuses = append(statuses, number)
			}
		}
	}
	return statuses
}

// reasonOf describes an error by its type and its message.
func reasonOf(err error) string {
	return strings.TrimPrefix(typeOf(err), "*") + ": " + messageOf(err)
}

// typeOf returns the first type among the causes of an error that is not a plain wrapper.
func typeOf(err error) string {
	all, _ := flatten(err, causesOf)
	for _, cause := range all {
		if !isPlain(cause) {
			return fmt.Sprintf("%T", cause)
		}
	}
	return "error"
}

// notePanic stores the value of a panic in reason, notes whether it is ErrRetryable, and lets the
// panic continue. Defer it.
func notePanic(reason *string, didNothing *bool) {
	value := recover()
	if value == nil {
		return
	}

	*reason = "panic: " + panicText(value)
	err, _ := value.(error)
	if err = readable(err); nothingWasDone(err) && errors.Is(err, ErrRetryable) {
		*didNothing, value = true, releasedError{err}
	}
	panic(value)
}

package tenure

// How work states its outcome with an error: nothing was done, try later, or never again.

import (
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"reflect"
	"runtime"
	"runtime/debug"
	"strings"
	"sync"
	"time"
)

const (
	// reasonMax is the number of bytes of an error message that the server stores. A message may
	// contain another service's response, which could make the whole call too large.
	reasonMax = 1024
	// delayMax is the longest pause of a job that the server accepts.
	delayMax = 366 * 24 * time.Hour
)

// releasedError is the error of work that did nothing. It proves nothing about an enclosing Once,
// whose work may have done something before.
type releasedError struct{ error }

func (r releasedError) Unwrap() error { return r.error }

// RetryableIfRefused adds ErrRetryable to an error that shows that a call was refused:
//   - the error of a failed dial or DNS lookup, exactly as the package net returns it;
//   - an error of [SendMail] for a mail that was not sent, whatever the code of the reply. A reply
//     that smtp.SendMail returns proves nothing, because it may be the reply to QUIT.
//
// Other errors and nil are returned unchanged, even if they wrap a refusal or have the status 429,
// because a library may have sent an earlier request. The first such error of each type is logged
// with slog.Default. If you know that nothing was done, wrap ErrRetryable yourself.
//
// An http.Client follows redirects, and repeats some requests by itself: a GET, HEAD, OPTIONS or
// TRACE, and any request with the header Idempotency-Key or X-Idempotency-Key. Its *url.Error shows
// neither, and so proves nothing. For any other request that follows no redirects, pass the Err of
// that error instead.
//
// Use it only for the call that has the work's first effect, and turn off the retries of a library
// that returns the errors of net unwrapped. Never retry the call inside the work, unless you pass
// the error of each try through this function, and return them all with errors.Join.
func RetryableIfRefused(err error) error {
	safe := readable(err)
	if isRefusal(safe) {
		return fmt.Errorf("%w: %w", ErrRetryable, err)
	}

	if err != nil && !nothingWasDone(safe) {
		if _, isLogged := unprovenTypes.LoadOrStore(reflect.TypeOf(err), true); !isLogged {
			slog.Warn("tenure: RetryableIfRefused cannot tell from this error that nothing was done. If you know that, "+
				`return fmt.Errorf("%w: %w", tenure.ErrRetryable, err)`, "type", fmt.Sprintf("%T", err))
		}
	}
	return err
}

// unprovenTypes is the set of error types that RetryableIfRefused has logged.
var unprovenTypes sync.Map

// RetryableAfter adds ErrRetryable to an error, which may be nil, and sets the pause before the
// job's next attempt: at most 366 days. If the delay is negative, the queue decides.
//
// Unlike Snooze, it uses an attempt. In the work of Step or Once, it states that nothing was done.
func RetryableAfter[D Duration](delay D, err error) error {
	if unitErr := checkUnit("RetryableAfter", delay); unitErr != nil {
		return newPauseMistake(unitErr)
	}

	marked := ErrRetryable
	if err != nil {
		marked = fmt.Errorf("%w: %w", ErrRetryable, readable(err))
	}

	if delay < 0 {
		return verdict{marked, nil}
	}
	return verdict{marked, Fields{"delay_ms": min(time.Duration(delay), delayMax).Milliseconds()}}
}

// Snooze returns a job to its queue for this time, at most 366 days, without losing an attempt. If
// the delay is not positive, the pause is 1 s, and doubles each time in a row, up to a minute.
//
// In the work of Step or Once, it also states that this work did nothing, like ErrRetryable.
func Snooze[D Duration](delay D) error {
	if err := checkUnit("Snooze", delay); err != nil {
		return newPauseMistake(err)
	}
	if delay <= 0 {
		return &snoozeError{}
	}
	return &snoozeError{Fields{"delay_ms": min(time.Duration(delay), delayMax).Milliseconds()}}
}

// snoozeError releases a job, with these fields in the call.
type snoozeError struct{ how Fields }

func (e *snoozeError) Error() string {
	if e.how["stopping"] != nil {
		return "the worker is stopping, and hands the job over"
	}
	if e.how["suspend"] != nil {
		return "the job is suspended"
	}
	return "the job is snoozed"
}

func isSnooze(err error) bool { return errors.As(err, new(*snoozeError)) }

// Reject moves a job to the dead letters, because no later attempt can succeed. That starts
// its [Cleanup], unless err wraps an error of this client that needs a fix: ErrInvalid,
// ErrTooLarge, ErrResultNotRetained, or a stored result of another type.
//
// In the work of a Step, it declares err as the failure of that step instead, like [FailsWith].
// After an attempt with an unknown outcome, err must have the HTTP status 402 or match FailsWith.
func Reject(err error) error { return rejection(readable(err)) }

// rejection is the only verdict that can start a cleanup.
func rejection(err error) verdict {
	return verdict{err, Fields{"dead": true, "mistake": isMistake(err)}}
}

// mistake makes a job dead without a cleanup, so that it can be retried after a fix.
func mistake(err error) error { return verdict{readable(err), Fields{"dead": true}} }

// pauseMistake is what Snooze and RetryableAfter return for an invalid pause. It makes the job
// dead, but still states that the work has done nothing, so its step can run after a fix.
type pauseMistake struct{ error }

func newPauseMistake(err error) error {
	return pauseMistake{mistake(fmt.Errorf("%w: %w", ErrRetryable, err))}
}

func (p pauseMistake) Unwrap() error { return p.error }

// isMistake reports whether an error shows a fault in the program, and not in its job.
func isMistake(err error) bool {
	return isAny(err, ErrInvalid, ErrTooLarge, ErrResultNotRetained) || errors.As(err, new(undecodableError))
}

func isRejection(err error) bool {
	var v verdict
	return errors.As(err, &v) && v.how["dead"] != nil
}

// verdict is an error that says what must happen to its job, with these fields in the nack.
type verdict struct {
	error
	how Fields
}

func (v verdict) Unwrap() error { return v.error }

// Error returns "" if the handler has given no reason.
func (v verdict) Error() string {
	if v.error == nil {
		return ""
	}
	return v.error.Error()
}

func isMarker(err error) bool {
	_, isSnooze := err.(*snoozeError)
	return isSnooze || err == ErrRetryable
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

// PanicError is a panic of a handler, or of the work of a step.
type PanicError struct {
	Value any    // the argument of panic
	Stack string // stack trace of the goroutine that panicked
	where string
}

// Error returns the location and the value of the panic.
func (p *PanicError) Error() string { return fmt.Sprintf("panic%s: %v", p.where, panicText(p.Value)) }

// Unwrap returns the value of the panic, if that is an error.
func (p *PanicError) Unwrap() error {
	err, _ := p.Value.(error)
	return readable(err)
}

// catchPanic turns a panic into a *PanicError. Defer it.
func catchPanic(err *error) {
	if value := recover(); value != nil {
		*err = &PanicError{Value: value, Stack: string(debug.Stack()), where: panicLocation()}
	}
}

// panicLocation returns the line that has panicked. Its caller must be a deferred function.
func panicLocation() string {
	var callers [16]uintptr
	frames := runtime.CallersFrames(callers[:runtime.Callers(3, callers[:])])
	for more := true; more; {
		var frame runtime.Frame
		frame, more = frames.Next()
		if !strings.HasPrefix(frame.Function, "runtime.") && !strings.HasPrefix(frame.Function, "internal/") {
			return fmt.Sprintf(" at %s:%d", filepath.Base(frame.File), frame.Line)
		}
	}
	return ""
}

package tenure

// Waits and sleeps: steps that are completed by a sender, or by the passing of time.
//
// The server stores their outcomes. While one is pending, the job is suspended: its attempt ends,
// and the handler runs again from the start when the outcome is known.
//
// A wait stands alone, because a suspension ends whatever else the handler is doing. The checks
// come before the request, so the first test shows a mistake even if the value is already there.

import (
	"context"
	"fmt"
	"reflect"
	"time"
)

// errSuspended releases a job until one of its pending waits ends. Never wrap it in an error for
// the handler: like any snooze, it would state that the enclosing work did nothing.
var errSuspended = &snoozeError{Fields{"suspend": true}}

// WaitFor returns the value that [JobHandle.Send] gives to this job under this name, even if it has
// arrived earlier. If the timeout passes first, ok is false. Every attempt gets the same outcome.
// Waits are a preview.
//
// The timeout counts from the first call, and is at most ten years. With 0 or less, WaitFor only
// takes a value that has already arrived. The name follows the rules of a [Step].
//
// Until the outcome is known, the job is suspended, which needs no worker and uses no attempt.
// WaitFor then returns ErrAttemptEnded. Return from the handler. It runs again from the start when
// the job wakes, and repeats its code outside of steps. Every other error ends the attempt too, as
// in [Step]. Cancelling ctx does not end a wait.
//
// A wait must stand alone. The job becomes a dead letter, even if the value has arrived, if:
//   - WaitFor is called outside of the handler's own goroutine, or beside a running Once.
//   - It is called inside a step, Once or Settle. The outcome of that work is then unknown.
//   - The handler holds a Lock or an unconfirmed Reservation.
//   - The handler has called Once, or Enqueue, Take or Reserve with a key, outside of a step.
//   - The wait has not begun in an earlier attempt, and follows any other change outside of a step
//     that a restart would repeat, such as an Enqueue, an Update, an Add or a schedule's Run.
//
// It also becomes a dead letter if the value is not a T.
//
// A new wait stops the job if the handler has skipped a done step or an earlier wait: see [Patched]
// and [Retire].
func WaitFor[T any, D Duration](
	ctx context.Context, job *Job, name string, timeout D,
) (value T, ok bool, _ error) {
	details := checkedFields{Fields{"timeout_ms": max(wholeMillis(timeout), 0)}, checkUnit("WaitFor", timeout)}
	err := job.wait(ctx, name, details, func(text string) (err error) {
		value, err = decodeWaitValue[T](job, name, text)
		ok = err == nil
		return err
	})
	return value, ok, err
}

func decodeWaitValue[T any](job *Job, name, text string) (value T, _ error) {
	if err := decodeJSONOrText(text, &value); err != nil {
		return value, mistake(fmt.Errorf("tenure: the value of the wait `%s` does not have the type %v: %w: "+
			"change its type, and continue with `%s`", name, reflect.TypeFor[T](), err, job.retryCommand()))
	}
	return value, nil
}

// Sleep returns nil once the duration has passed since its first call: at most ten years. A
// negative duration counts as 0. Until then, it suspends the job, with the rules and errors of
// [WaitFor]. It is a preview too.
func Sleep[D Duration](ctx context.Context, job *Job, name string, duration D) error {
	details := Fields{"sleep": true, "timeout_ms": max(wholeMillis(duration), 0)}
	return job.wait(ctx, name, checkedFields{details, checkUnit("Sleep", duration)}, nil)
}

// SleepUntil is like [Sleep], but ends at a time by the server's clock: at most ten years ahead.
// Only the time of its first call counts. A time in the past has elapsed at once, but the zero time
// makes the job a dead letter.
func SleepUntil(ctx context.Context, job *Job, name string, until time.Time) error {
	details := checkedFields{Fields: Fields{"sleep": true, "until_unix_ms": max(until.UnixMilli(), 0)}}
	if until.IsZero() {
		details.err = invalid("the sleep `%s` has the zero time: pass the time at which it ends", name)
	}
	return job.wait(ctx, name, details, nil)
}

// wait runs a wait or a sleep. It calls decode if a value was received.
func (j *Job) wait(ctx context.Context, name string, details checkedFields, decode func(string) error) error {
	if j.attempt == nil {
		return invalid("waits and sleeps need a job that a Worker has delivered")
	}

	return j.attempt.run(ctx, waitKind, name, func(scope *workScope) error {
		if details.err != nil {
			return mistake(details.err)
		}

		body := details.with(Fields{"name": name})
		change := j.attempt.repeatedChange()
		if change != "" {
			body["resume_only"] = true
		}

		var reply struct{ State, Value string }
		if err := scope.send("jobs:wait", body, &reply); err != nil {
			return err
		}

		switch {
		case reply.State == "not-begun":
			return mistake(invalid("%v follows %s outside of a step: "+
				"the handler restarts after every wait, and would repeat the call. "+
				"Move the call into a step, and pass it the context of that step", scope, change))
		case reply.State == "pending":
			return errSuspended
		case reply.State == "received" && decode != nil:
			return decode(reply.Value)
		}
		return nil
	})
}

func notAloneError(wait, once *workScope) error {
	return invalid("%v runs beside %v: a wait must stand alone, "+
		"so finish the other work first, and then wait. "+
		"A value that arrives early is kept", wait, once)
}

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
// The timeout counts from the first call, and is at most 366 days. With 0 or less, WaitFor only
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
//   - The wait has not begun in an earlier attempt, and follows any other Enqueue, an Update, or a
//     change of a counter, a sequence or a pool, outside of a step.
//
// It also becomes a dead letter if the value is not a T.
func WaitFor[T any](ctx context.Context, job *Job, name string, timeout time.Duration) (value T, ok bool, err error) {
	details := Fields{"timeout_ms": max(timeout.Milliseconds(), 0)}
	err = job.wait(ctx, name, details, func(text string) error {
		if err := decodeJSONOrText(text, &value); err != nil {
			return mistake(fmt.Errorf("tenure: the value of the wait `%s` does not have the type %v: %w: "+
				"change its type, and continue with `%s`", name, reflect.TypeFor[T](), err, job.retryCommand()))
		}
		ok = true
		return nil
	})
	return value, ok, err
}

// Sleep returns nil once the duration has passed since its first call: at most 366 days. A negative
// duration counts as 0. Until then, it suspends the job, with the rules and errors of [WaitFor].
// It is a preview too.
func Sleep(ctx context.Context, job *Job, name string, duration time.Duration) error {
	return job.wait(ctx, name, Fields{"timeout_ms": max(duration.Milliseconds(), 0), "sleep": true}, nil)
}

// wait runs a wait or a sleep. It calls decode if a value was received.
func (j *Job) wait(ctx context.Context, name string, details Fields, decode func(string) error) error {
	if j.attempt == nil {
		return invalid("WaitFor and Sleep need a job that a Worker has delivered")
	}

	return j.attempt.run(ctx, waitKind, name, func(scope *workScope) error {
		change := j.attempt.keylessChange()
		if change != "" {
			details["resume_only"] = true
		}

		reply, err := j.sendWait(name, details)
		if err != nil {
			return j.handleBeginError(name, err)
		}

		// Another goroutine may have called a step or Once during the request.
		if ended := scope.parent.endedBy(); ended != nil {
			return ended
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

type waitResponse struct{ State, Value string }

// sendWait makes the call as a supervised task, so that an outage does not stop the handler. The
// program cannot cancel the call, because only a wait that the server knows can wake the job.
func (j *Job) sendWait(name string, details Fields) (reply waitResponse, err error) {
	ctx := j.attempt.ctx
	task, err := j.supervisor.enter(ctx, workOptions{})
	if err != nil {
		return reply, err
	}

	body := j.receipt().with(details)
	body["name"] = name
	err = j.client.Change(ctx, "jobs:wait", body, &reply)
	task.leave(ctx, err)
	return reply, err
}

func notAloneError(wait, once *workScope) error {
	return invalid("%v runs beside %v: a wait must stand alone, "+
		"so finish the other work first, and then wait. "+
		"A value that arrives early is kept", wait, once)
}

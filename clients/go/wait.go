package tenure

// Waits and sleeps: steps that are completed by a sender, or by the passing of time.
//
// The server stores their outcomes. While one is pending, the job is suspended: its attempt ends,
// and the handler runs again from the start when the outcome is known.
//
// A pending wait returns its error only when no other work of the handler is in progress, because
// an errgroup would cancel that work. So work must never contain a wait: each would wait for the
// other. A wait with an outcome lets that work finish too, or it would win a select in the replay
// that it had lost while it was pending.
//
// A stored failure is such work too, so it reaches the handler first. Every attempt gets the same
// failure, so the handler may act on it and drop the waits beside it, without their outcomes.

import (
	"context"
	"errors"
	"fmt"
	"math"
	"reflect"
	"runtime"
	"strings"
	"time"
)

// errSuspended releases a job until one of its pending waits ends. Never wrap it in an error for
// the handler: like any snooze, it would state that the enclosing work did nothing.
var errSuspended = &snoozeError{Fields{"suspend": true}}

// pendingTurn puts a pending wait after all waits that have ended.
const pendingTurn = math.MaxUint64

// WaitFor returns the value that [JobHandle.Send] gives to this job under this name, even if it has
// arrived earlier. If the timeout passes first, ok is false. Every attempt gets the same outcome.
//
// The timeout counts from the first call, and is at most 366 days. With 0 or less, WaitFor only
// takes a value that has already arrived. The name follows the rules of a [Step].
//
// Until the outcome is known, the job is suspended, which needs no worker and uses no attempt.
// WaitFor then lets every running step and Once finish, and returns ErrAttemptEnded. Return from the
// handler, whose locks are released. It runs again from the start when the job wakes, and repeats
// its code outside of steps.
//
// An outcome is also returned only after the work beside it, and after waits that ended earlier. If
// the program cancels ctx meanwhile, WaitFor returns context.Canceled, and the attempt continues.
//
// After a step beside it has returned a stored failure, a pending wait is dropped if the program
// cancels ctx, as an errgroup does, or if the handler returns. It too returns context.Canceled, and
// the handler's result counts. Cancelling a pending wait for another reason suspends the job,
// unless the handler returns an error of its own.
//
// Every other error ends the attempt too, as in [Step]. The job becomes a dead letter if the value
// is not a T, if the handler has an unconfirmed Reservation, or if WaitFor is called inside a step,
// Once or Settle. The outcome of that work is then unknown.
func WaitFor[T any](ctx context.Context, job *Job, name string, timeout time.Duration) (value T, ok bool, err error) {
	details := Fields{"timeout_ms": max(timeout.Milliseconds(), 0)}
	err = job.wait(ctx, name, details, func(text string) error {
		if err := decodeJSONOrText(text, &value); err != nil {
			return Reject(fmt.Errorf("tenure: the value of the wait `%s` does not have the type %v: %w: "+
				"change its type, and continue with `tenure job retry %s`", name, reflect.TypeFor[T](), err, job.ID))
		}
		ok = true
		return nil
	})
	return value, ok, err
}

// Sleep returns nil once the duration has passed since its first call: at most 366 days. A negative
// duration counts as 0. Until then, it suspends the job, with the rules and errors of [WaitFor].
func Sleep(ctx context.Context, job *Job, name string, duration time.Duration) error {
	return job.wait(ctx, name, Fields{"timeout_ms": max(duration.Milliseconds(), 0), "sleep": true}, nil)
}

// wait runs a wait or a sleep. It calls decode if a value was received.
func (j *Job) wait(ctx context.Context, name string, details Fields, decode func(string) error) error {
	if j.steps == nil {
		return invalid("WaitFor and Sleep need a job that a Worker has delivered")
	}
	caller := j.steps.callerOf(ctx)
	if err := caller.check(fmt.Sprintf("the wait %q", name)); err != nil {
		return err
	}

	endAttempt := func(err error) error {
		if errors.Is(err, ErrAttemptEnded) {
			return err
		}
		caller.endAtStep(ctx, err)
		return fmt.Errorf("tenure: %w at the wait %q: %w", ErrAttemptEnded, name, err)
	}

	if err := j.steps.checkMayWait(caller, name); err != nil {
		return endAttempt(err)
	}
	if err := j.steps.begin(name, runningStep{ctx: unobserved(ctx), caller: caller, isWait: true}); err != nil {
		return endAttempt(err)
	}
	defer j.steps.finish(name)

	reply, err := j.sendWait(name, details)
	switch {
	case err != nil:
		err = j.handleBeginError(name, err)
	case reply.State == "pending":
		err = j.steps.suspendWhenIdle(ctx, name)
	default:
		err = j.steps.holdOutcome(name, reply.EndOrder)
	}
	if j.steps.isDropped(name) {
		return context.Canceled
	}
	if err != nil {
		return endAttempt(err)
	}

	// An errgroup cancels this branch after a stored failure, which the handler may still act on.
	if j.steps.isCancelledByProgram(ctx) && unobserved(ctx).Err() == context.Canceled {
		return context.Canceled
	}

	if reply.State == "received" && decode != nil {
		if err := recovering(func() error { return decode(reply.Value) }); err != nil {
			return endAttempt(err)
		}
	}
	return nil
}

type waitResponse struct {
	State, Value string
	EndOrder     uint64 `json:"end_order,string"`
}

// sendWait makes the call as a supervised task, so that an outage does not stop the handler. The
// program cannot cancel the call, because only a wait that the server knows can wake the job.
func (j *Job) sendWait(name string, details Fields) (reply waitResponse, err error) {
	ctx := j.steps.ctx
	task, err := j.handler.supervisor.enter(ctx, options{})
	if err != nil {
		return reply, err
	}

	body := j.receipt().with(details)
	body["name"] = name
	err = j.client.Change(ctx, "jobs:wait", body, &reply)
	task.leave(ctx, err)
	return reply, err
}

// checkMayWait rejects a job that waits where it could not be suspended.
func (t *stepTracker) checkMayWait(caller *workScope, name string) error {
	t.mu.Lock()
	defer t.mu.Unlock()

	misplaced := Reject(invalid("the wait or sleep `%s` is inside a step or Once, which cannot be suspended: "+
		"move it out, into the handler", name))
	switch {
	case caller.active() != t.root:
		return misplaced
	case isWorkOnStack():
		// The context does not show which work is calling, so none may report an outcome.
		for scope := range t.works {
			scope.endLocked(misplaced)
		}
		return misplaced
	case len(t.works) > 0:
		return nil // a hold may belong to that work, and end with it
	}
	return t.checkNoHold(name)
}

func (t *stepTracker) checkNoHold(name string) error {
	if handlerOf(t.ctx).openHolds.Load() == 0 {
		return nil
	}
	return Reject(invalid("the wait or sleep `%s` would cancel an unconfirmed hold: "+
		"move it out of the reservation, or use the pool's Take", name))
}

// isWorkOnStack reports whether this goroutine is inside a step or Once. A closure can easily use
// the handler's context instead of the work's.
func isWorkOnStack() bool {
	var callers [256]uintptr
	frames := runtime.CallersFrames(callers[:runtime.Callers(0, callers[:])])
	function := reflect.TypeFor[Job]().PkgPath() + ".runOnce["

	for more := true; more; {
		var frame runtime.Frame
		frame, more = frames.Next()
		if strings.HasPrefix(frame.Function, function) {
			return true
		}
	}
	return false
}

// holdOutcome delays a wait that has ended until its turn, unless nothing has run beside it.
func (t *stepTracker) holdOutcome(name string, endOrder uint64) error {
	t.mu.Lock()
	defer t.mu.Unlock()

	if t.running[name].isAlone {
		return nil
	}
	if err := t.awaitTurn(t.ctx, name, endOrder); err != nil {
		return cancelledStepError{err}
	}
	return nil
}

// suspendWhenIdle ends the attempt for a pending wait, once the handler has nothing else in
// progress. It always returns an error.
func (t *stepTracker) suspendWhenIdle(ctx context.Context, name string) error {
	t.mu.Lock()
	defer t.mu.Unlock()

	err := t.awaitTurn(unobserved(ctx), name, pendingTurn)
	switch {
	case t.tryDrop(t.running[name]):
		return context.Canceled
	case t.isCancelledByProgram(ctx):
		// Other work may still be running, so outcome decides later whether the job is suspended.
		t.hasCancelledPendingWait = true
		t.root.endLocked(cancelledWaitError(name))
		return fmt.Errorf("tenure: %w: %w", ErrAttemptEnded, cancelledWaitError(name))
	case err != nil:
		return cancelledStepError{err}
	}

	// If the handler has returned or a step has ended the attempt, that decides about the job.
	if t.root.hasReturned || t.root.err != nil {
		return fmt.Errorf("tenure: %w while the wait %q was pending", ErrAttemptEnded, name)
	}
	if err := t.checkNoHold(name); err != nil {
		return err
	}

	t.root.endLocked(errSuspended)
	return fmt.Errorf("tenure: %w: the job is suspended for %q", ErrAttemptEnded, name)
}

// cancelledWaitError has the name of a wait that the program has cancelled, but may not drop.
type cancelledWaitError string

func (e cancelledWaitError) Error() string {
	return fmt.Sprintf("the wait %q was cancelled before it had an outcome", string(e))
}

func (t *stepTracker) isDropped(name string) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.tryDrop(t.running[name])
}

// tryDrop drops a wait that the handler has given up after a stored failure, and reports whether
// the wait is dropped. That is final. The caller holds the mutex.
func (t *stepTracker) tryDrop(wait *runningStep) bool {
	if wait.isDropped || !wait.isWait || t.root.err != nil {
		return wait.isDropped
	}

	// A deadline does not count, because it may not pass in another attempt.
	isCancelled := t.isCancelledByProgram(wait.ctx) && wait.ctx.Err() == context.Canceled
	if wait.isBesideFailure {
		wait.isDropped = isCancelled || t.root.hasReturned
	} else if isCancelled {
		// The wait may have begun just after the failure, which an errgroup gives as the cause.
		wait.isDropped = uncaughtFailure(readable(context.Cause(wait.ctx))) != nil
	}
	return wait.isDropped
}

// awaitTurn returns nil when it has been the wait's turn for stepGap, or the wait is dropped. If
// ctx or the handler's context ends first, it returns the cause. The caller holds the mutex.
func (t *stepTracker) awaitTurn(ctx context.Context, name string, turn uint64) error {
	t.running[name].turn = turn
	t.announceChange()

	for t.root.err != errSuspended && !t.tryDrop(t.running[name]) {
		var quiet <-chan time.Time
		if t.isTurn(name) {
			quiet = time.After(t.stepGap)
		}
		changed := t.changed

		var stopped error
		t.mu.Unlock()
		select {
		case <-changed:
		case <-quiet:
		case <-ctx.Done():
			stopped = context.Cause(ctx)
		case <-t.ctx.Done():
			stopped = context.Cause(t.ctx)
		}
		t.mu.Lock()

		// The end of the grace period interrupts nothing in a job that is about to be suspended.
		if stopped == errStopping && t.isTurn(name) {
			return nil
		}
		if stopped != nil || changed == t.changed {
			return stopped
		}
	}
	return nil
}

// isTurn reports whether only waits are left, and none of them has ended before this one. Names
// decide between waits that ended at the same moment.
func (t *stepTracker) isTurn(name string) bool {
	turn := t.running[name].turn
	for otherName, other := range t.running {
		winsTie := other.turn == turn && other.hasOutcome() && otherName < name
		if other.turn < turn || winsTie {
			return false
		}
	}
	return len(t.works) == 0
}

func (t *stepTracker) hasRunningWait() bool {
	for _, step := range t.running {
		if step.isWait {
			return true
		}
	}
	return false
}

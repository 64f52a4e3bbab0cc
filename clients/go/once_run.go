package tenure

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"strconv"
	"sync/atomic"
)

// Done is the outcome of work that happens once.
type Done[T any] struct {
	Result T    // what the work returned, now or the first time
	Ran    bool // true if this call ran the work
	// Unconfirmed means that the work's process died or lost contact, and Skip treats it as done.
	// The work may never have happened, and Result is empty.
	Unconfirmed bool
}

// Once does work once, in whichever process calls it first, and stores its result for 30 days, or
// as long as Retention specifies. Later callers get the result. If it has more than 256 KiB, they
// get ErrResultNotRetained. An error that [FailsWith] declares is stored too, and all callers get
// it as a *FailedError.
//
// The option [Scope] names the kind of work. Without it, Once returns ErrInvalid.
//
// If another process is doing the work, Once returns ErrInFlight at once, or waits as long as Wait
// allows.
//
// After any other error, a panic or the death of the process, the outcome is unknown. OnUnknown or
// Settle decides what the next caller gets. Only the work can say that nothing was done, with
// ErrRetryable, RetryableIfRefused or Snooze. The next caller then runs it again.
//
// The context passed to work ends when ctx ends, or when another process may have restarted the
// work. To give up, return an error. Once the context's Err has reported the end, even nil leaves
// the outcome unknown, and Once returns the context's error.
func (c *Client) Once(
	ctx context.Context, key Key, work func(context.Context, Attempt) (string, error), options ...OnceOption,
) (Done[string], error) {
	return OnceJSON(ctx, c, key, work, options...)
}

// OnceJSON is [Client.Once] for results of any type.
//
//	charge := func(context.Context, tenure.Attempt) (Receipt, error) { ... }
//	done, err := tenure.OnceJSON(ctx, client, order.ID, charge, tenure.Scope("charge"))
//
// A string and a []byte are stored unchanged, and other values as JSON, which clients in other
// languages can read. The first caller gets the decoded result too, so all callers get equal ones,
// without unexported fields.
//
// If JSON cannot hold the result, such as NaN or a channel, the work still counts as done. The
// first caller gets its own value, a warning is logged, and later callers get ErrResultNotRetained.
func OnceJSON[T any](
	ctx context.Context, c *Client, key Key, work func(context.Context, Attempt) (T, error), options ...OnceOption,
) (Done[T], error) {
	// readCallStack knows this function by its name.
	o, err := collectWorkOptions(options)
	if err != nil {
		return Done[T]{}, err
	}
	name, err := KeyText(key)
	if err != nil {
		return Done[T]{}, err
	}
	if !o.hasScope {
		return Done[T]{}, errNoScope
	}
	if work == nil {
		return Done[T]{}, invalid("the work of %s is nil", name)
	}

	scope, err := onceScopeOf(ctx).beginOnce(name)
	if err != nil {
		return Done[T]{}, err
	}
	defer scope.finish()
	return tracedOnce(ctx, c, scope, name, o, work)
}

// tracedOnce calls runOnce in its own span and work scope, and in a handler as a supervised task.
func tracedOnce[T any](
	ctx context.Context, c *Client, scope onceScope, name string, o workOptions,
	work func(context.Context, Attempt) (T, error),
) (Done[T], error) {
	// The deferred calls see errPanicked unless runOnce returns.
	failure := errPanicked
	defer observeFailure(ctx, &failure)

	task, err := scope.supervise(ctx, o)
	if err != nil {
		return Done[T]{}, err
	}
	defer func() { task.leave(unobserved(ctx), failure) }()
	o.task = task

	ran := false
	traced, endSpan := c.traceWork(unobserved(ctx), name, o.step)
	defer func() { endSpan(ran, unlessSnooze(failure)) }()
	scoped := withScope(traced, scope)

	done, failure := runOnce(scoped, c, name, o, func(working context.Context, a Attempt) (T, error) {
		ran = true
		defer task.endWork()

		// How the work uses its context shows whether it may have stopped early. That also counts
		// for the enclosing handler, except for a step that has finished undisturbed.
		var use contextUse
		result, err := work(observedContext{working, &use}, a)
		isFinishedStep := o.step != "" && working.Err() == nil
		if use.isListening() && !isFinishedStep {
			observeListening(ctx)
		}

		if err == nil && use.hasSeenError.Load() {
			err = fmt.Errorf("tenure: %s returned after it was asked to stop, and may not have finished: %w",
				workName(name, o.step), working.Err())
		}
		return result, o.withoutForeignCause(working, readable(err))
	})
	return done, failure
}

func (c *Client) traceWork(ctx context.Context, key, step string) (context.Context, func(bool, error)) {
	if step != "" {
		return c.tracer.StartStep(ctx, step, key)
	}
	return c.tracer.StartOnce(ctx, key)
}

// unlessSnooze returns the error for a span. Work that is only put off has not failed.
func unlessSnooze(err error) error {
	if err == nil || isSnooze(err) {
		return nil
	}
	return err
}

// contextUse records how the work of a step or Once has used its context.
type contextUse struct{ hasSeenError, hasListened atomic.Bool }

func (u *contextUse) note(notice stopNotice) {
	if notice == sawError {
		u.hasSeenError.Store(true)
	} else {
		u.hasListened.Store(true)
	}
}

func (u *contextUse) isListening() bool { return u.hasListened.Load() }
func (u *contextUse) beforeLook()       {}

// workName names work in a message. The key of a step would mean nothing to its reader.
func workName(key, step string) string {
	if step != "" {
		return "the step `" + step + "`"
	}
	return key
}

// errPanicked ends the span of work that never returns.
var errPanicked = errors.New("the work has panicked or ended its goroutine")

// runOnce begins the key, and then either runs the work or returns an earlier attempt's outcome.
func runOnce[T any](
	ctx context.Context, c *Client, name string, o workOptions,
	work func(context.Context, Attempt) (T, error),
) (Done[T], error) {
	o.encodeSettled = func(v Verdict) (Fields, error) { return encodeSettledResult[T](v, o.step != "") }
	key := Fields{"key": name}
	if o.scope != "" {
		key["scope"] = o.scope
	}
	a, replay, err := c.begin(ctx, ctx, key, o.fields.with(Fields{"note": processName()}), o)

	// An earlier attempt may have ended with a result or a failure whose content was not stored.
	var refused *RefusedError
	isDropped := errors.As(err, &refused) && refused.Code == ErrResultNotRetained
	switch {
	case isDropped && refused.Facts["failed"] == "true":
		status, _ := strconv.Atoi(refused.Facts["status"])
		return Done[T]{}, &FailedError{Key: name, Step: o.step, Status: status}
	case isDropped && o.step != "":
		return Done[T]{}, errNoValue
	case err != nil:
		return Done[T]{}, withCallName("once", err)
	case replay == nil:
		return runWork(ctx, a, name, o, work)
	case replay.Failed:
		return Done[T]{}, replay.failure(name, o.step)
	case o.step != "":
		return replayedValue[T](workName(name, o.step), replay)
	}
	return replayedResult[T](name, replay)
}

// runWork runs the work of an attempt, and reports its outcome.
func runWork[T any](
	ctx context.Context, a *onceAttempt, name string, o workOptions, work func(context.Context, Attempt) (T, error),
) (Done[T], error) {
	working, returned := a.start(ctx, endWithRecord)
	defer returned()
	defer a.release()

	// If the scope has ended during the begin, the outcome of the work could not be stored.
	scope := onceScopeOf(ctx)
	err := scope.endedBy()
	if err == nil {
		err = a.task.startWork(working, a.lease, a.cancelWork)
	}
	if err != nil {
		a.end(ctx, "fail", Fields{"nothing_ran": true})
		return Done[T]{}, fmt.Errorf("tenure: the work has not begun: %w", err)
	}

	// Every exit that has not reported an outcome gives the attempt up, even a panic or Goexit.
	isReported := false
	reason := "the goroutine has exited"
	didNothing := false
	defer func() {
		if !isReported {
			a.giveUp(ctx, reason, didNothing)
		}
	}()
	defer notePanic(&reason, &didNothing)

	result, err := work(working, a.Attempt)

	// Work that has continued after the refusal of a step inside it proves nothing.
	if ended := scope.endedBy(); ended != nil {
		reason = reasonOf(ended)
		return Done[T]{}, fmt.Errorf("tenure: %w inside %s: %w", ErrAttemptEnded, workName(name, o.step), ended)
	}

	switch {
	case a.client.mustCrash(o.step):
		isReported = true
		return Done[T]{}, a.crash(ctx, o.onUnknown)
	case err == nil:
		isReported = true
		return storeResult(ctx, a, name, result)
	case nothingWasDone(err):
		didNothing = true
		return Done[T]{}, releasedError{o.unstored(err)}
	case !a.client.isFinal(err, name, o): // the outcome is unknown
		reason = reasonOf(err)
		return Done[T]{}, o.unstored(err)
	case a.isAfterUnknown && o.doubtInRepeat(err) != "":
		reason = truncate(reasonOf(err), recordReasonMax-len(unprovenHint)) + unprovenHint
		return Done[T]{}, unprovenError{inconclusiveError{err}}
	default:
		isReported = true
		return Done[T]{}, a.storeFailure(ctx, name, o, err)
	}
}

// giveUp ends an attempt that has neither a result nor a declared failure.
func (a *onceAttempt) giveUp(ctx context.Context, reason string, didNothing bool) {
	outcome := unknownOutcome(reason)
	if didNothing {
		outcome = Fields{"retryable": true}
	}

	ctx, cancel := context.WithTimeout(ctx, a.client.timeout)
	defer cancel()
	if err := a.end(ctx, "fail", outcome); err != nil {
		a.client.log.Warn("tenure: could not store that an attempt failed", "key", a.ref["key"], "error", err)
	}
}

// storeResult completes an attempt, and returns the result as later callers will get it.
func storeResult[T any](ctx context.Context, a *onceAttempt, name string, result T) (Done[T], error) {
	var content Fields
	media, body, decoded, err := encodeResult(result)
	if err != nil {
		a.client.log.Warn("tenure: the work is done, but its result cannot be stored", "key", name, "error", readable(err))
	} else {
		result = decoded
		content = resultContent(media, body)
	}

	digest := sha256.Sum256(body)
	isRetained, err := a.complete(ctx, Fields{}, content, len(body), digest[:])
	if err != nil {
		return Done[T]{}, fmt.Errorf("tenure: %s was done, but this could not be stored: %w", workName(name, a.step), err)
	}
	if a.step != "" && !isRetained {
		return Done[T]{}, errNoValue
	}
	return Done[T]{Result: result, Ran: true}, nil
}

// storeFailure ends an attempt for good, and returns the failure as later callers will get it.
func (a *onceAttempt) storeFailure(ctx context.Context, name string, o workOptions, cause error) error {
	failed := describeFailure(cause)
	isRetained, err := a.store(ctx, "fail", Fields{"final": failed.encode()})
	if err != nil {
		return fmt.Errorf("tenure: %s has failed (%s), but this could not be stored: %w",
			workName(name, o.step), failed.Message, err)
	}
	if o.afterFailure != nil {
		o.afterFailure(cause)
	}

	if !isRetained {
		failed = FailedError{Status: failed.Status}
	}
	failed.Key = name
	failed.Step = o.step
	return &failed
}

package tenure

import (
	"context"
	"errors"
	"fmt"
)

// Step runs one effect of a job once, and returns its result. Later attempts of the job get the
// stored result, encoded as in [OnceJSON]. Each step has its own effect key.
//
// Steps are found by name, so a deployment may add or reorder them. A name has 1 to 128 bytes,
// without commas or control characters, and a job has at most 100. Using a name twice in one
// attempt is ErrInvalid, unless the earlier call has failed.
//
// A result that cannot be stored is returned with a warning, and later attempts get
// ErrResultNotRetained. If the handler returns while a step is running, the attempt fails.
//
// Return the error from the handler, wrapped or not. It decides what happens to the job:
//   - An error of the work fails the attempt. As in [Client.Once], the step's outcome is unknown.
//   - With ErrNeedsReconcile or ErrInFlight, the job waits without losing an attempt, until the
//     outcome is decided or the earlier attempt at the step has ended.
//   - With ErrQuota or ErrRateLimited from a full or busy server, it also waits.
//   - With a *FailedError or ErrResultNotRetained, the job becomes a dead letter.
//   - With ErrCancelled, the job is cancelled, and the handler's context ends.
//   - With ErrLost, this worker no longer has the job, and the handler's context ends.
func Step[T any](
	ctx context.Context, job *Job, name string, work func(context.Context, Attempt) (T, error),
	options ...StepOption,
) (result T, _ error) {
	o, err := collect(options)
	if err != nil {
		return result, err
	}
	if job.handler == nil {
		return result, invalid("Step needs a job that a Worker has delivered")
	}
	if _, isUsed := job.stepNames.LoadOrStore(name, true); isUsed {
		return result, invalid("the step %q is used twice in this attempt: in a loop, add the item's id to the name", name)
	}
	o.scope, o.fields = job.stepScope, Fields{"job_id": job.ID, "job_token": job.Token}
	key, ran := name+"@"+job.EffectKey, false
	job.runningSteps.Add(1)
	defer job.runningSteps.Add(-1)
	done, err := tracedOnce(ctx, job.client, key, o, func(ctx context.Context, a Attempt) (T, error) {
		ran = true
		return work(ctx, a)
	})
	if err == nil {
		return done.Result, nil
	}
	job.stepNames.Delete(name)
	switch refused, _ := err.(*RefusedError); {
	case ran: // the work's own errors say nothing about the job
	case refused != nil && refused.Code == ErrFenced:
		job.lease.end(fmt.Errorf("tenure: %w: %w", ErrLost, err))
		err = job.Check()
	case refused != nil && refused.Code == ErrCancelled:
		job.handler.failedCheck.Store(true)
		job.handler.stop(err)
	case refused != nil && isAny(err, ErrQuota, ErrRateLimited):
		refused.setFact("step", name)
	case refused != nil && refused.Code == ErrResultNotRetained:
		refused.Detail = fmt.Sprintf("the step `%s` is done, but its value was not stored: supply it with "+
			"`tenure once reconcile %s complete --body VALUE`, and continue with `tenure job retry %s`",
			name, key, job.ID)
		err = Reject(err)
	case errors.As(err, new(*FailedError)):
		err = Reject(err)
	}
	return result, err
}

// waitForStep returns the release of a job whose handler cannot continue until a step has ended
// or can begin, an unknown outcome is decided, or the record store is back. For other errors, it
// returns nil.
func waitForStep(err error) error {
	mayEndByItself := errors.Is(err, errUndecided) || errors.Is(err, errStepBlocked) || errors.Is(err, ErrStoreUnavailable)
	if !mayEndByItself && !errors.Is(err, errStepUnknown) {
		return nil
	}
	return &snoozeError{Fields{"reason": shortReason(err), "awaits_decision": !mayEndByItself}}
}

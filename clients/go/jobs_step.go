package tenure

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
)

// Step runs one effect of a job once, and returns its stored value, encoded as in [OnceJSON]. Work
// that has no value returns struct{}. Each step has its own effect key.
//
// Steps are found by name. If a new step would begin although the handler has skipped one that is
// done, the job stops until its code is corrected. So declare a change with [Patched] or [Retire].
//
// Take a lock inside a step, and not around one: see [AroundSteps].
//
// A name has 1 to 128 bytes, without commas or control characters, and a job has at most 100. An
// invalid name or option, or a name that is used twice in one attempt, is ErrInvalid, and makes the
// job a dead letter.
//
// Steps run one at a time. Call Step in the handler's own goroutine, and not inside a step, Once or
// Settle. Otherwise its work does not begin, and the job becomes a dead letter, even if the step
// has a stored outcome. Any work that is running then has an unknown outcome. To work in parallel,
// enqueue a job for each item, or give each item its own Once inside one step.
//
// If the work returns Reject, or an error that [FailsWith] declares, that failure is stored, and
// every attempt gets the same *FailedError. The handler may then continue. If it returns that
// error, wrapped or not, the job becomes a dead letter.
//
// Any other error wraps ErrAttemptEnded. From then on, further steps and changes with the handler's
// context are refused. Whatever the handler returns, the step's error decides about the job:
//   - An error or a panic of the work fails the attempt. As in [Client.Once], the step's outcome is
//     unknown, unless the error is ErrRetryable or Snooze.
//   - With ErrNeedsReconcile or ErrInFlight, the job waits without losing an attempt, until the
//     outcome is decided or the earlier attempt at the step has ended.
//   - With ErrQuota or ErrRateLimited from a full or busy server, it also waits.
//   - With ErrResultNotRetained, the work is done, but its value was not stored, or an operator
//     has given none. The job becomes a dead letter, as it does if the stored value is not a T.
//   - A stopping worker may hand the job over instead of beginning the step. See [Grace].
//   - With ErrCancelled, the job is cancelled, and the handler's context ends once no
//     step or Once is running.
//   - With ErrLost, this worker no longer has the job, and the handler's context ends.
//
// If the job's lease ends during an outage, only work with Retry or Settle is cancelled, because
// another worker could begin it. Other work continues, and so does its handler afterwards.
func Step[T any](
	ctx context.Context, job *Job, name string, work func(context.Context, Attempt) (T, error),
	options ...StepOption,
) (value T, _ error) {
	if job.attempt == nil {
		return value, invalid("Step needs a job that a Worker has delivered")
	}

	err := job.attempt.run(ctx, stepKind, name, func(scope *workScope) (err error) {
		value, err = runStep(ctx, job, scope, work, options)
		return err
	})
	return value, err
}

// Inserted marks a step that a deployment adds before existing ones. It may begin before a job's
// done steps are replayed, and stops no job if a rollback removes it. It also runs for jobs that
// have passed its place. To spare those, use [Patched] instead.
const Inserted = insertedOption(true)

type insertedOption bool

func (insertedOption) forStep() {}

func (i insertedOption) applyToWork(o *workOptions) error {
	o.fields["inserted"] = bool(i)
	return nil
}

// runStep runs or replays a step as a Once that belongs to the job.
func runStep[T any](
	ctx context.Context, job *Job, scope *workScope, work func(context.Context, Attempt) (T, error),
	options []StepOption,
) (value T, _ error) {
	name := scope.name
	o, err := collectWorkOptions(options)
	if err != nil {
		return value, mistake(err)
	}
	if work == nil {
		return value, mistake(invalid("the work of %v is nil", scope))
	}

	o.step = name
	o.scope = job.stepScope
	o.fields["job_id"], o.fields["job_token"] = job.ID, job.Token
	if lock := job.handler.beginStepUnderLocks(); lock != "" {
		o.fields["under_lock"] = lock
	}
	if o.onUnknown == Retry {
		o.afterFailure = func(cause error) { job.warnOfRepeat(o, cause) }
	}
	key := name + "@" + job.EffectKey
	ctx = job.withHandlerWork(ctx)

	hasRun := false
	run := func(ctx context.Context, a Attempt) (_ T, err error) {
		hasRun = true
		defer catchPanic(&err)
		return work(ctx, a)
	}
	done, err := tracedOnce(ctx, job.client, scope, key, o, run)

	if err == errNoValue {
		err = mistake(missingValueError(job, name))
	} else if !hasRun { // the work's own errors say nothing about the job
		err = job.handleBeginError(name, err)
	}
	return done.Result, err
}

// warnedFailures has a key for each queue and error type that warnOfRepeat has reported. Step names
// would have no bound.
var warnedFailures sync.Map

// warnOfRepeat warns if a stored failure would not have counted after an unknown outcome.
func (j *Job) warnOfRepeat(o workOptions, cause error) {
	doubt := o.doubtInRepeat(cause)
	if doubt == "" {
		return
	}

	errorType := cmp.Or(describeFailure(cause).Type, "error")
	if _, hasWarned := warnedFailures.LoadOrStore([2]string{j.Queue, errorType}, nil); hasWarned {
		return
	}

	j.client.log.Warn("tenure: the failure of a step would not count after an unknown outcome: "+
		"after a timeout or a 5xx, the job would use up its attempts. "+
		"Give the step a Settle function instead of Retry, or return your own error for the "+
		"provider's decline code without wrapping the provider's, and declare it with FailsWith",
		j.logFields("step", o.step, "type", errorType, "because", doubt)...)
}

// withHandlerWork lets calls wait out an outage, even if ctx does not come from the handler.
func (j *Job) withHandlerWork(ctx context.Context) context.Context {
	if begunWorkOf(ctx) != nil {
		return ctx
	}

	caller := callContextOf(ctx)
	caller.work = callContextOf(j.attempt.ctx).work
	return caller.attachTo(ctx)
}

func (j *Job) retryCommand() string {
	return j.client.operatorCommand("job retry", []string{j.ID})
}

func missingValueError(job *Job, step string) error {
	reconcile := job.client.operatorCommand("job reconcile", []string{job.ID}, shellFlag("--step", step))
	return &RefusedError{Code: ErrResultNotRetained, Detail: fmt.Sprintf(
		"the step `%s` is done, but its value was not stored: "+
			"make the step return plain data, supply the value with "+
			"`%s complete --body VALUE`, and continue with `%s`",
		step, reconcile, job.retryCommand())}
}

// handleBeginError acts on the error, if any, of a step whose work has not run in this attempt. It
// stops a lost or cancelled job, and returns the error for the handler.
func (j *Job) handleBeginError(step string, err error) error {
	if _, isUndecodable := err.(undecodableError); isUndecodable {
		return mistake(fmt.Errorf("%w: change the step's type, and continue with `%s`", err, j.retryCommand()))
	}

	if isAny(err, ErrInvalid, ErrTooLarge) { // every retry would be refused too
		return mistake(err)
	}

	// A refusal with the fact "step" makes the job wait without using an attempt: see waitForStep.
	refused, _ := err.(*RefusedError)
	switch {
	case errors.Is(err, errUndecided) && errors.As(err, &refused):
		refused.setFact("step", step)
	case refused == nil:
		return err
	case refused.Code == ErrFenced:
		j.lease.end(fmt.Errorf("tenure: %w: %w", ErrLost, err))
		return j.Check()
	case refused.Code == ErrCancelled:
		j.supervisor.requestCancel()
		return errJobCancelled
	case isAny(err, ErrQuota, ErrRateLimited):
		refused.setFact("step", step)
	}
	return err
}

// rejectIfFailed rejects a job with an uncaught failure, which every retry would meet again.
func rejectIfFailed(err error, job *Job) error {
	failed := uncaughtFailure(err)
	if failed == nil {
		return err
	}

	hint := ""
	switch {
	case job.cleanupQueue != "" && !isMistake(err):
		hint = fmt.Sprintf("; the job is final, and gets a cleanup in the queue `%s`", job.cleanupQueue)
	case job.attempt.hasStepsAfterFailure(failed.Step):
		hint = "; later steps have acted on this failure, so enqueue a new job instead of retrying this one"
	case failed.Step != "" && strings.HasSuffix(failed.Key, "@"+job.EffectKey): // not an ended job's
		hint = fmt.Sprintf("; to run the step again under a new effect key, use `%s`, and then `%s`",
			job.client.operatorCommand("once delete", []string{failed.Key}), job.retryCommand())
	}

	rejected := rejection(err)
	rejected.how["reason"] = truncate(err.Error(), max(reasonMax-len(hint), 0)) + hint
	return rejected
}

package tenure

// What the handler of a cleanup can find out about the job that has ended badly (preview).
//
// Reading an outcome is a step without work: it returns only what the server has stored, and
// anything else ends the attempt. docs/guides/cleanups.md has the rules.

import (
	"context"
	"errors"
	"fmt"
)

// Cleanup names the queue that gets a cleanup job for each job that spends its attempts, is
// rejected, expires or is cancelled. Such a job can never be retried. An empty name removes the
// setting. Cleanups are a preview.
func Cleanup(queue string) QueueOption { return Fields{"cleanup": queue} }

// EndedJob is a job that has ended badly, as its cleanup sees it. It is a preview.
type EndedJob struct {
	ID     string   // identifies the job; its key and payload are in the cleanup's own Job
	Queue  string   // the queue in which it has ended
	Cause  string   // "attempts-spent", "rejected", "expired" or "cancelled"
	Reason string   // its last error, or the reason for its cancellation
	Steps  []string // the names of the steps that it has begun: see OutcomeOf

	// MayHaveRun means that its handler may have begun, and had an effect outside of steps.
	MayHaveRun bool `json:"may_have_run"`
	// EffectKey is the job's own, by which to look such an effect up.
	EffectKey string `json:"effect_key"`

	cleanup *jobAttempt // nil if a test of the handler has made this value
}

// Ignore declares that these steps need no undoing, so the cleanup counts as having asked about
// them: see [OutcomeOf]. It makes no call, and an unknown outcome stays unknown.
func (e *EndedJob) Ignore(steps ...string) {
	if e.cleanup == nil {
		return
	}
	for _, step := range steps {
		e.cleanup.noteAsked(step, false)
	}
}

// JobCleanup is the cleanup of a job that has ended badly. It is a preview.
type JobCleanup struct {
	ID    string // identifies the cleanup job
	State string // as in JobStatus
}

// StepOutcome is what a step of an ended job has done. It is a preview.
//
// Its methods panic if [OutcomeOf] has returned an error, so that an ignored error cannot look like
// a step without an effect.
type StepOutcome[T any] struct {
	scope    *workScope // nil after an error
	isDone   bool
	hasValue bool
	value    T
	valueErr error // why a T cannot be returned
	failure  *FailedError
}

// IsDone reports whether the step has had its effect. Otherwise it has failed, it never began, or
// every attempt did nothing.
func (o StepOutcome[T]) IsDone() bool { return o.checked().isDone }

// HasValue reports whether the step is done, and its value is stored.
func (o StepOutcome[T]) HasValue() bool { return o.checked().hasValue }

// Failure returns the step's stored failure, or nil.
func (o StepOutcome[T]) Failure() *FailedError { return o.checked().failure }

// Value returns what the step has returned. If the step is not done, or its value is missing as
// [Step] describes, the attempt ends, and the cleanup becomes a dead letter.
func (o StepOutcome[T]) Value() (T, error) {
	if err := o.checked().valueErr; err != nil {
		return o.value, o.scope.endAttempt(mistake(err))
	}
	return o.value, nil
}

func (o StepOutcome[T]) checked() StepOutcome[T] {
	if o.scope == nil {
		panic("tenure: the outcome of this step is not known: check the error of OutcomeOf")
	}
	return o
}

// OutcomeOf tells a cleanup what a step of job.Ended has done. T is the type that the step returns.
// The cleanup may ask repeatedly, and may use the same name for a step of its own. This is a
// preview.
//
// A misspelt name looks like a step that never began. So after asking about such a step, the
// cleanup must also have asked about all of job.Ended.Steps before its next step, and before it
// returns nil. Otherwise it becomes a dead letter. [EndedJob.Ignore] counts as asking.
//
// An unknown outcome is never guessed. If settle is nil, the cleanup waits for a person's decision.
// Otherwise its verdict is stored, and NotDone means that the step has had no effect.
//
// As with [Step], call it in the handler's own goroutine, outside of other work. Every error ends
// the attempt. A stored failure is an outcome, and not an error.
func OutcomeOf[T any](
	ctx context.Context, job *Job, step string, settle Settle,
) (outcome StepOutcome[T], _ error) {
	if job.attempt == nil {
		return outcome, invalid("OutcomeOf needs a job that a Worker has delivered")
	}

	err := job.attempt.run(ctx, outcomeKind, step, func(scope *workScope) error {
		if job.Ended == nil {
			return mistake(invalid("OutcomeOf needs a cleanup, but this is an ordinary job"))
		}

		reply, err := readOutcome[T](job.withHandlerWork(ctx), scope, Fields{"name": step}, settle)
		if err == nil {
			outcome, err = decodeOutcome[T](scope, reply)
		}
		if err != nil {
			return job.handleBeginError(step, err)
		}

		job.attempt.noteAsked(step, reply.Outcome == "no-effect")
		return nil
	})
	return outcome, err
}

// ReceivedBy tells a cleanup which value was sent to job.Ended under the name of a wait, decoded as
// in [WaitFor]. If there is none, ok is false. This is a preview.
//
// It has the rules and errors of [OutcomeOf]. The cleanup becomes a dead letter if the value is not
// a T, or is no longer stored.
func ReceivedBy[T any](ctx context.Context, job *Job, wait string) (value T, ok bool, _ error) {
	if job.attempt == nil {
		return value, false, invalid("ReceivedBy needs a job that a Worker has delivered")
	}

	err := job.attempt.run(ctx, outcomeKind, wait, func(scope *workScope) error {
		if job.Ended == nil {
			return mistake(invalid("ReceivedBy needs a cleanup, but this is an ordinary job"))
		}

		reply, err := readOutcome[T](job.withHandlerWork(ctx), scope, Fields{"name": wait, "wait": true}, nil)
		switch {
		case errors.Is(err, ErrResultNotRetained):
			return mistake(err)
		case err != nil:
			return job.handleBeginError(wait, err)
		case reply.Outcome == "no-value":
			return nil
		case reply.Outcome != "received":
			return unexpectedOutcomeError(reply.Outcome)
		}

		value, err = decodeWaitValue[T](job, wait, reply.Value)
		ok = err == nil
		return err
	})
	return value, ok, err
}

type outcomeResponse struct {
	replay
	Outcome string
	Value   string // of a wait
	Record  unknownRecord
}

// readOutcome returns a known outcome, or an error. It is a supervised task, so that an outage does
// not stop the handler.
func readOutcome[T any](
	ctx context.Context, scope *workScope, question Fields, settle Settle,
) (reply outcomeResponse, err error) {
	defer observeFailure(ctx, &err)
	task, err := scope.supervise(ctx, workOptions{})
	if err != nil {
		return reply, err
	}
	ctx = withScope(unobserved(ctx), scope)
	defer func() { task.leave(ctx, err) }()

	// The calls need no request id, because a repeat is harmless.
	job := scope.attempt.job
	body := job.receipt().with(question)
	err = job.client.Read(ctx, "jobs:step-outcome", body, &reply)

	if err == nil && reply.Outcome == "unknown" && settle != nil {
		encode := func(v Verdict) (Fields, error) { return encodeSettledResult[T](v, true) }
		decision, settleErr := settle.decide(ctx, reply.Record, encode)
		if settleErr != nil {
			job.client.log.Warn("tenure: could not settle an unknown outcome",
				job.logFields("step", scope.name, "error", settleErr)...)
		} else if decision != nil {
			body["decision"] = decision
			err = job.client.Read(ctx, "jobs:step-outcome", body, &reply)
		}
	}
	if err != nil || reply.Outcome != "unknown" {
		return reply, err
	}

	unknown := &RefusedError{Code: ErrNeedsReconcile, Facts: map[string]string{"step": scope.name},
		Detail: fmt.Sprintf("the outcome of the step `%s` of %s is unknown",
			scope.name, jobName(job.Ended.ID, job.Key))}
	if settle != nil {
		unknown.markUndecided()
	}
	return reply, unknown
}

func decodeOutcome[T any](scope *workScope, reply outcomeResponse) (StepOutcome[T], error) {
	job, step := scope.attempt.job, scope.name
	notDone := StepOutcome[T]{scope: scope,
		valueErr: invalid("the step `%s` is not done, so it has no value: check IsDone first", step)}

	switch reply.Outcome {
	case "done":
		return decodeDone[T](scope, &reply.replay)
	case "failed":
		notDone.failure = reply.failure(step+"@"+job.Ended.EffectKey, step)
		return notDone, nil
	case "no-effect":
		return notDone, nil
	}
	return StepOutcome[T]{}, unexpectedOutcomeError(reply.Outcome)
}

func unexpectedOutcomeError(outcome string) error {
	return fmt.Errorf("tenure: the server has sent the unexpected outcome %q", outcome)
}

func decodeDone[T any](scope *workScope, stored *replay) (StepOutcome[T], error) {
	job, step := scope.attempt.job, scope.name
	withoutValue := StepOutcome[T]{scope: scope, isDone: true, valueErr: &RefusedError{
		Code: ErrResultNotRetained,
		Detail: fmt.Sprintf("the step `%s` is done, but its value was not stored: "+
			"check HasValue first, and continue with `%s`", step, job.retryCommand()),
	}}
	if stored.Result.NotRetained != nil {
		return withoutValue, nil
	}

	done, err := replayedValue[T](workName("", step), stored)
	if errors.Is(err, errNoValue) {
		return withoutValue, nil
	} else if err != nil {
		return StepOutcome[T]{}, err
	}

	hasValue := stored.header(valueHeader) != "none"
	return StepOutcome[T]{scope: scope, isDone: true, hasValue: hasValue, value: done.Result}, nil
}

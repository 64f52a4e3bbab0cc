package tenure

// What a worker does with the job of a handler that is still running after its time limit.
//
// Go cannot stop that goroutine, so it may overlap the job's next attempt. In a group, it could
// also overwrite the work of the next job. Only this worker knows that the handler is alive, so it
// keeps such a job for a while, which holds up the group.

import (
	"context"
	"time"
)

// groupHoldMin is the shortest time for which a worker keeps the job of an abandoned handler.
const groupHoldMin = time.Minute

// abandonedAttempt is an attempt whose handler is alive, and whose job has yet to be reported.
type abandonedAttempt struct {
	*Worker
	job     *Job
	outcome error                // the timeout, or the error of a step that had ended the attempt
	isFinal bool                 // a step has ended the attempt, so the handler's own result is ignored
	late    <-chan handlerResult // gets the result when the handler returns
}

// holdGroup lets the job's heartbeats continue while its handler is alive, and then reports it.
func (a abandonedAttempt) holdGroup(graceCtx context.Context) {
	limit := max(a.jobTimeout, a.groupHoldMin)
	a.warn("is still running after its timeout, so the worker keeps the job to hold up its group",
		"group", a.job.group, "limit", limit)

	select {
	case result := <-a.late:
		a.reportReturn(graceCtx, result.err)
		return
	case <-time.After(limit):
	case <-graceCtx.Done():
	}

	a.warn("is still running, but the worker gives the job up, so the handler may overlap "+
		"the next attempt and later jobs of its group", "group", a.job.group)
	a.giveUp(graceCtx)
}

// release reports a job without a group at once.
func (a abandonedAttempt) release(graceCtx context.Context) {
	a.warn("is still running after its timeout, and may overlap the next attempt")
	a.giveUp(graceCtx)
}

func (a abandonedAttempt) warn(what string, fields ...any) {
	fields = append([]any{"attempt", a.job.Attempt}, fields...)
	a.client.log.Warn("tenure: the handler of a job "+what, a.job.logFields(fields...)...)
}

// reportReturn reports a job whose handler has returned while the worker still had it.
func (a abandonedAttempt) reportReturn(ctx context.Context, returned error) {
	defer a.job.attempt.noteReported()

	if a.isFinal || !a.sendIfItCounts(ctx, returned) {
		a.sendOutcome(ctx, a.job, a.outcome)
	}
}

// giveUp reports the job while its handler is still running.
func (a abandonedAttempt) giveUp(ctx context.Context) {
	defer a.job.attempt.noteReported()

	if a.isFinal {
		a.sendOutcome(ctx, a.job, a.outcome)
		return
	}
	a.sendOutcome(ctx, a.job, verdict{a.outcome, Fields{"abandoned": true}})
	go func() { a.sendIfItCounts(ctx, (<-a.late).err) }()
}

// sendIfItCounts reports a handler that has finished, or may have. Any other result is only a
// second failure of an attempt that has timed out.
func (a abandonedAttempt) sendIfItCounts(ctx context.Context, returned error) (isSent bool) {
	if returned != nil && !isUnconfirmed(returned) {
		return false
	}

	if returned != nil {
		a.report(returned, a.job)
	}
	a.sendOutcome(ctx, a.job, returned)
	return true
}

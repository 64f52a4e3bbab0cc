package tenure

// How a handler declares that a deployment has changed its steps and waits.
//
// The server stops a job whose handler begins something new although it has skipped an earlier step
// or wait. With these calls, the handler says that it means to. docs/guides/steps.md has the rules.

import (
	"context"
	"fmt"
	"strings"
)

// Patched reports whether a job takes the code that a deployment has added at this place. It does,
// unless it has passed the place: an earlier attempt has begun a step or a wait that this attempt
// has yet to reach. The server stores its decision, so every attempt gets the same result.
//
//	isNew, err := tenure.Patched(ctx, job, "identity-check")
//	if err != nil {
//		return err
//	}
//	if isNew {
//		_, ok, err := tenure.WaitFor[string](ctx, job, "identity", 24*time.Hour)
//		...
//	}
//
// To rename a step, use its new name if Patched returns true, and its old name otherwise.
//
// The name follows the rules of a [Step], but may be used repeatedly, and by a step or wait too. As
// with Step, call it in the handler's own goroutine, outside of other work. Every error ends the
// attempt.
func Patched(ctx context.Context, job *Job, name string) (bool, error) {
	if job.attempt == nil {
		return false, invalid("Patched needs a job that a Worker has delivered")
	}

	var reply struct{ Patched bool }
	err := job.attempt.run(ctx, patchKind, name, func(scope *workScope) error {
		return scope.send("jobs:patch", Fields{"name": name}, &reply)
	})
	return err == nil && reply.Patched, err
}

// Retire declares that a deployment has removed these steps, waits or sleeps, so a job that has
// begun them continues without replaying them. Call it anywhere before the next new step or wait,
// and keep it until those jobs have ended.
//
// The value of a retired wait need not be read. A retired step keeps its outcome, even an unknown
// one, and a cleanup still sees it.
//
// As with [Step], call it in the handler's own goroutine, outside of other work. Every error ends
// the attempt.
func Retire(ctx context.Context, job *Job, names ...string) error {
	if job.attempt == nil {
		return invalid("Retire needs a job that a Worker has delivered")
	}

	return job.attempt.run(ctx, retireKind, strings.Join(names, "`, `"), func(scope *workScope) error {
		return scope.send("jobs:retire", Fields{"names": names}, nil)
	})
}

// callRefused ends the attempt if the server has stopped the job at a Once, which may have replaced
// a step. Like any error of a step, the refusal of a step's own begin does that anyway.
func (s *workScope) callRefused(body Fields, refused *RefusedError) error {
	isStop := refused.Code == ErrInFlight && refused.Facts["unreplayed"] != ""
	if !isStop || body["job_id"] != nil {
		return refused
	}

	s.end(refused)
	return fmt.Errorf("tenure: %w: %w", ErrAttemptEnded, refused)
}

package tenure

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"time"
)

func TestAMisplacedPatchOrRetirementMakesTheJobDead(t *testing.T) {
	t.Parallel()
	client := connect(t)
	patch := func(ctx context.Context, job *Job) error { return errorOf(Patched(ctx, job, "identity")) }
	retire := func(ctx context.Context, job *Job) error { return Retire(ctx, job, "text", "call") }

	for name, declare := range map[string]handlerFunc{
		"the patch `identity`": patch, "the retirement of `text`, `call`": retire,
	} {
		wantsDead(t, startJob(t, client, func(ctx context.Context, job *Job) error {
			inGoroutine(func() { declare(ctx, job) })
			return nil
		}), name+" is outside of the handler's own goroutine")

		wantsDead(t, startJob(t, client, func(ctx context.Context, job *Job) error {
			Step(ctx, job, "charge", func(context.Context, Attempt) (string, error) { return "", declare(ctx, job) })
			return nil
		}), name+" is inside the step `charge`")
	}
}

func TestAnInvalidPatchMakesTheJobDeadEvenIfItsErrorIsIgnored(t *testing.T) {
	t.Parallel()
	added := startJobWithAttempts(t, connect(t), 5, func(ctx context.Context, job *Job) error {
		Patched(ctx, job, "a,b")
		return nil
	})
	wantsDead(t, added, "no comma")
}

func TestAOnceThatReplacesAStepStopsTheJobEvenIfItsErrorIsIgnored(t *testing.T) {
	t.Parallel()
	client := connect(t)
	for _, charge := range []func(context.Context) error{
		func(ctx context.Context) error {
			return errorOf(client.Once(ctx, unique(), forbidden(t), Scope("charge"), Forever))
		},
		func(ctx context.Context) error {
			return errorOf(client.Transaction().Then(OpOnce(unique(), "charge", OpPut(unique(), ""))).Commit(ctx))
		},
	} {
		var isDeployed atomic.Bool
		added := startJob(t, client, func(ctx context.Context, job *Job) error {
			if !isDeployed.Swap(true) {
				Step(ctx, job, "charge", returning("paid"))
				return Snooze(time.Millisecond)
			}

			for _, err := range []error{charge(ctx), errorOf(client.Put(ctx, unique(), "compensated"))} {
				if !errors.Is(err, ErrAttemptEnded) {
					t.Errorf("got %v", err)
				}
			}
			return nil
		})

		awaitState(t, client, added.ID, "needs-decision")
	}
}

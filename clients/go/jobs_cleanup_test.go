package tenure

import (
	"context"
	"errors"
	"math"
	"strings"
	"testing"
	"time"
)

type handlerFunc = func(context.Context, *Job) error

// endBadly runs a job until it is dead, and returns its cleanup, or nil.
func endBadly(t *testing.T, client *Client, handle, cleanUp handlerFunc) *JobCleanup {
	queue, cleanups := unique(), unique()
	check(t, client.ConfigureQueue(t.Context(), queue, MaxAttempts(1), Cleanup(cleanups)))
	startWorker(t, client.Worker(queue, handle, Also(cleanups, cleanUp), Visibility(time.Hour)))

	added, err := client.Enqueue(t.Context(), queue, nil, IdempotencyKey("seller-123"))
	check(t, err)
	wantsDead(t, added, "(key `seller-123`) is dead")

	status, err := added.Status(t.Context())
	check(t, err)
	return status.Cleanup
}

func timeOutInTransfer(ctx context.Context, job *Job) error {
	_, err := Step(ctx, job, "transfer", failing(context.DeadlineExceeded), Retry)
	return err
}

func TestARejectionStartsACleanupUnlessItWrapsAMistake(t *testing.T) {
	t.Parallel()
	client, key := connect(t), unique()
	_, err := client.Once(t.Context(), key, returning("text"), Scope("work"))
	check(t, err)

	_, undecodable := OnceJSON(t.Context(), client, key, func(context.Context, Attempt) (int, error) { return 0, nil }, Scope("work"))
	_, badDeclaration := client.Once(t.Context(), key, returning(""), Scope("work"), FailsWith(ErrorType[error]()))
	causes := map[error]bool{nil: true, errors.New("closed"): true, undecodable: false, badDeclaration: false}

	for cause, wantsCleanup := range causes {
		reject := func(context.Context, *Job) error { return Reject(cause) }
		if cleanup := endBadly(t, client, reject, reject); (cleanup != nil) != wantsCleanup {
			t.Errorf("after %v, the cleanup is %v", cause, cleanup)
		}
	}
}

func TestAnIgnoredErrorOfAnOutcomeReachesNoRefund(t *testing.T) {
	t.Parallel()
	client := connect(t)

	cleanup := endBadly(t, client, timeOutInTransfer, func(ctx context.Context, job *Job) error {
		if transfer, _ := OutcomeOf[string](ctx, job, "transfer", nil); !transfer.IsDone() {
			t.Error("the seller is refunded")
		}
		return nil
	})

	eventually(t, "the cleanup needs a decision", func() bool {
		status, _ := client.Job(cleanup.ID).Status(t.Context())
		return status.State == "needs-decision"
	})
}

func TestReadingAMissingValueMakesACleanupDead(t *testing.T) {
	t.Parallel()
	client := connect(t)

	for _, missing := range []any{nil, math.NaN()} {
		settle := func(context.Context, UnknownAttempt) (Verdict, error) { return WasDone(missing), nil }
		cleanup := endBadly(t, client, timeOutInTransfer, func(ctx context.Context, job *Job) error {
			transfer, err := OutcomeOf[float64](ctx, job, "transfer", settle)
			if err == nil && transfer.IsDone() && !transfer.HasValue() {
				transfer.Value()
			}
			return nil
		})

		wantsDead(t, EnqueuedJob{JobHandle: client.Job(cleanup.ID)}, "check HasValue first")
	}
}

func rejectAfterTransfer(ctx context.Context, job *Job) error {
	Step(ctx, job, "transfer", returning("transfer-1"))
	return Reject(errors.New("no booking"))
}

func TestAMissedStepMakesACleanupDeadAtItsNextStepOrItsReturn(t *testing.T) {
	t.Parallel()
	client := connect(t)
	refund := func(context.Context, Attempt) (string, error) {
		t.Error("the seller is refunded")
		return "", nil
	}

	for _, hasStep := range []bool{true, false} {
		cleanUp := func(ctx context.Context, job *Job) error {
			OutcomeOf[string](ctx, job, "pay", nil)
			if hasStep {
				Step(ctx, job, "refund", refund)
			}
			return nil
		}
		cleanup := endBadly(t, client, rejectAfterTransfer, cleanUp)

		wantsDead(t, EnqueuedJob{JobHandle: client.Job(cleanup.ID)},
			"`pay` never began, but the cleanup has not asked about `transfer`, which did")
	}
}

func TestACleanupContinuesUnlessItMissesAStepAndLeavesAnotherOut(t *testing.T) {
	t.Parallel()
	client := connect(t)

	for _, questions := range [][]string{{"fee", "transfer"}, {"transfer", "fee"}, {}} {
		cleanUp := func(ctx context.Context, job *Job) error {
			for _, step := range questions {
				OutcomeOf[string](ctx, job, step, nil)
			}
			_, err := Step(ctx, job, "book", returning(""))
			return err
		}
		cleanup := endBadly(t, client, rejectAfterTransfer, cleanUp)

		awaitDone(t, client, cleanup.ID)
	}
}

func TestAMissedStepListsAtMostTenOthers(t *testing.T) {
	t.Parallel()
	job := &Job{Ended: &EndedJob{Steps: strings.Split("abcdefghijkl", "")}}
	attempt := newJobAttempt(t.Context(), job, nil)
	attempt.noteAsked("transfer", true)

	err := attempt.handlerReturned(nil)

	if err == nil || !strings.Contains(err.Error(), "`i`, `j` and 2 more, which did") {
		t.Errorf("the error is %v", err)
	}
}

func TestACleanupDecodesTheValueOfAWait(t *testing.T) {
	t.Parallel()
	type payment struct{ Cents int }
	client := connect(t)
	handle := func(ctx context.Context, job *Job) error {
		client.Job(job.ID).Send(ctx, "paid", payment{700})
		WaitFor[payment](ctx, job, "paid", 0)
		return Reject(errors.New("no booking"))
	}

	cleanup := endBadly(t, client, handle, func(ctx context.Context, job *Job) error {
		if paid, ok, err := ReceivedBy[payment](ctx, job, "paid"); paid.Cents != 700 || !ok {
			t.Error(paid, ok, err)
		}
		if _, ok, err := ReceivedBy[payment](ctx, job, "tipped"); ok || err != nil {
			t.Error(ok, err)
		}
		ReceivedBy[int](ctx, job, "paid")
		return nil
	})

	wantsDead(t, EnqueuedJob{JobHandle: client.Job(cleanup.ID)}, "the wait `paid` does not have the type int")
}

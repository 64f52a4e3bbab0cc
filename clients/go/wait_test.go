package tenure

import (
	"context"
	"encoding/json"
	"errors"
	"strings"
	"testing"
	"time"
)

// awaitPending waits until a wait is ready to suspend its job.
func awaitPending(t *testing.T, job *Job, name string) {
	eventually(t, "the wait is pending", func() bool {
		job.steps.mu.Lock()
		defer job.steps.mu.Unlock()
		wait := job.steps.running[name]
		return wait != nil && wait.isPending
	})
}

func TestAWaitInsideAStepIsFoundWithTheHandlersContext(t *testing.T) {
	t.Parallel()
	added := workingWithAttempts(t, connect(t), 5, func(ctx context.Context, job *Job) error {
		Step(ctx, job, "charge", func(context.Context, Attempt) (string, error) {
			return "", RetryableAfter(0, Sleep(ctx, job, "pause", 0))
		})
		return nil
	})
	wantsDead(t, added, "move it out")
	wantsSteps(t, added, "[{needs-reconcile}]")
}

func TestAWaitThatAStepHidesInAGoroutineEndsWithTheHandlersContext(t *testing.T) {
	t.Parallel()
	added := working(t, connect(t), func(ctx context.Context, job *Job) error {
		_, err := Step(ctx, job, "charge", func(context.Context, Attempt) (string, error) {
			slept := make(chan error)
			go func() { slept <- Sleep(context.Background(), job, "pause", time.Hour) }()
			awaitPending(t, job, "pause")
			job.handler.stop(jobTimeoutError(time.Minute))
			return "", <-slept
		})
		return err
	})
	awaitState(t, added.client, added.ID, "backoff")
	eventually(t, "the step's outcome is unknown", func() bool {
		var reply struct {
			Job struct{ Steps []struct{ State string } }
		}
		check(t, added.client.Read(t.Context(), "jobs:get", Fields{"id": added.ID}, &reply))
		return reply.Job.Steps[0].State == "needs-reconcile"
	})
}

func TestAWaitWithAnOpenHoldMakesTheJobDead(t *testing.T) {
	t.Parallel()
	client, pool := connect(t), unique()
	check(t, client.Pool(pool).Create(t.Context(), 1))

	added := workingWithAttempts(t, client, 5, func(ctx context.Context, job *Job) error {
		client.Reserve(ctx, pool, 1)
		Sleep(ctx, job, "pause", 0)
		return nil
	})
	wantsDead(t, added, "unconfirmed hold")
}

func TestAValueOfAnotherTypeMakesTheJobDead(t *testing.T) {
	t.Parallel()
	added := workingWithAttempts(t, connect(t), 5, func(ctx context.Context, job *Job) error {
		WaitFor[int](ctx, job, "paid", time.Hour)
		return nil
	})
	_, err := added.Send(t.Context(), "paid", "yes")
	check(t, err)
	wantsDead(t, added, "the wait `paid` does not have the type int")
}

func TestAHandlerThatLeavesAWaitBehindIsNotDone(t *testing.T) {
	t.Parallel()
	added := working(t, connect(t), func(ctx context.Context, job *Job) error {
		Step(ctx, job, "charge", failing(Reject(nil))) // this would excuse a running step
		stepBeside(ctx, job, func(context.Context) error {
			awaitReturn(t, job)
			return nil
		})
		go Sleep(ctx, job, "pause", time.Hour)
		awaitPending(t, job, "pause")
		return nil
	})
	wantsDead(t, added, "the handler returned while")
}

func TestASuspensionCancelsNoOnceBesideIt(t *testing.T) {
	t.Parallel()
	client, key := connect(t), unique()
	added := working(t, client, func(ctx context.Context, job *Job) error {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()

		begun := make(chan struct{})
		go client.Once(ctx, key, func(ctx context.Context, _ Attempt) (string, error) {
			close(begun)
			awaitPending(t, job, "pause")
			return "sent", ctx.Err()
		})
		<-begun
		return Sleep(ctx, job, "pause", time.Hour)
	})

	awaitState(t, client, added.ID, "sleeping")
	if done, err := client.Once(t.Context(), key, returning("again")); done.Result != "sent" {
		t.Fatal(done, err)
	}
}

func TestAnUncaughtFailureOverridesTheSuspensionBesideIt(t *testing.T) {
	t.Parallel()
	added := working(t, connect(t), func(ctx context.Context, job *Job) error {
		slept := make(chan error)
		_, err := Step(ctx, job, "charge", func(context.Context, Attempt) (string, error) {
			go func() { slept <- Sleep(ctx, job, "pause", time.Hour) }()
			awaitPending(t, job, "pause")
			return "", Reject(errors.New("declined"))
		})
		return errors.Join(err, <-slept)
	})
	wantsDead(t, added, "declined")
}

func TestASuspensionReleasesAForgottenLock(t *testing.T) {
	t.Parallel()
	client, name := connect(t), unique()
	added := working(t, client, func(ctx context.Context, job *Job) error {
		client.Lock(ctx, name, TTL(time.Minute))
		return Sleep(ctx, job, "pause", time.Hour)
	})

	awaitState(t, client, added.ID, "sleeping")
	lock, err := client.Lock(t.Context(), name)
	check(t, err)
	check(t, lock.Release(t.Context()))
}

func TestASuspensionReachesNoErrorHook(t *testing.T) {
	t.Parallel()
	added := deliveredOnce(t, connect(t), 1, time.Hour, func(ctx context.Context, job *Job) error {
		return Reject(Sleep(ctx, job, "pause", time.Hour))
	})
	awaitState(t, added.client, added.ID, "sleeping")
}

func TestSendRefusesValuesThatWouldLoseTheirMeaning(t *testing.T) {
	for _, value := range []any{nil, (*int)(nil), json.RawMessage("null"), []byte("paid"), struct{ id int }{7}} {
		_, err := unreachable(t).Job("1-0").Send(t.Context(), "paid", value)
		wants(t, err, ErrInvalid)
	}
}

func TestProgressIsCutToTheServersLimit(t *testing.T) {
	t.Parallel()
	added := working(t, connect(t), func(_ context.Context, job *Job) error {
		job.ReportProgress(strings.Repeat("€", progressMax))
		<-t.Context().Done()
		return nil
	})

	eventually(t, "the progress is shown", func() bool {
		status, err := added.Status(t.Context())
		check(t, err)
		return status.Progress == strings.Repeat("€", progressMax/3)
	})
}

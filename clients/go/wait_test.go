package tenure

import (
	"context"
	"encoding/json"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

// awaitResponse waits until a wait has its response, and only waits for its turn.
func awaitResponse(t *testing.T, job *Job, name string) {
	eventually(t, "the wait has its response", func() bool {
		job.steps.mu.Lock()
		defer job.steps.mu.Unlock()
		wait := job.steps.running[name]
		return wait != nil && wait.turn != 0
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
			awaitResponse(t, job, "pause")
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
		awaitResponse(t, job, "pause")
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
			awaitResponse(t, job, "pause")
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
			awaitResponse(t, job, "pause")
			return "", Reject(errors.New("declined"))
		})
		return errors.Join(err, <-slept)
	})
	wantsDead(t, added, "declined")
}

func TestAStepWinsARaceWithAWaitThatHasEnded(t *testing.T) {
	t.Parallel()
	added := working(t, connect(t), func(ctx context.Context, job *Job) error {
		slept := make(chan error, 1)
		Step(ctx, job, "slow", func(context.Context, Attempt) (string, error) {
			go func() { slept <- Sleep(ctx, job, "pause", 0) }()
			awaitResponse(t, job, "pause")
			if len(slept) > 0 {
				t.Error("the sleep has returned before the step")
			}
			return "", nil
		})
		return <-slept
	})
	awaitState(t, added.client, added.ID, "done")
}

func TestWaitsReturnInTheOrderInWhichTheyEnded(t *testing.T) {
	t.Parallel()
	client, returned := connect(t), make(chan string, 3)
	added := working(t, client, func(ctx context.Context, job *Job) error {
		job.steps.stepGap = 250 * time.Millisecond
		client.Job(job.ID).Send(ctx, "first", true)
		client.Job(job.ID).Send(ctx, "second", true)

		Step(ctx, job, "start", func(context.Context, Attempt) (string, error) {
			for _, name := range []string{"pending", "second", "first"} {
				go func() {
					WaitFor[bool](ctx, job, name, time.Hour)
					returned <- name
				}()
				awaitResponse(t, job, name)
			}
			return "", nil
		})

		if order := <-returned + " " + <-returned + " " + <-returned; order != "first second pending" {
			t.Error(order)
		}
		return nil
	})
	awaitState(t, client, added.ID, "waiting")
}

func TestALoneWaitReturnsWithoutAGap(t *testing.T) {
	t.Parallel()
	added := working(t, connect(t), func(ctx context.Context, job *Job) error {
		job.steps.stepGap = time.Hour
		Step(ctx, job, "charge", returning("paid"))
		return Sleep(ctx, job, "pause", 0)
	})
	awaitState(t, added.client, added.ID, "done")
}

func TestAHandlerCanActOnAFailureThatCancelsAnEndedWait(t *testing.T) {
	t.Parallel()
	added := working(t, connect(t), func(ctx context.Context, job *Job) error {
		group, cancel := context.WithCancel(ctx)
		defer cancel()

		slept := make(chan error)
		Step(ctx, job, "charge", func(context.Context, Attempt) (string, error) {
			go func() { slept <- Sleep(group, job, "pause", 0) }()
			awaitResponse(t, job, "pause")
			cancel()
			return "", Reject(errors.New("declined"))
		})
		wants(t, <-slept, context.Canceled)

		_, err := Step(ctx, job, "undo", returning("undone"))
		return err
	})
	awaitState(t, added.client, added.ID, "done")
}

// sleepBeside starts a sleep of an hour in a goroutine, and returns when it is pending.
func sleepBeside(ctx context.Context, t *testing.T, job *Job) <-chan error {
	slept := make(chan error, 1)
	go func() { slept <- Sleep(ctx, job, "pause", time.Hour) }()
	awaitResponse(t, job, "pause")
	return slept
}

// withoutGaps returns stored failures at once, and keeps pending waits from suspending the job.
func withoutGaps(job *Job) { job.steps.failureWait, job.steps.stepGap = 0, time.Hour }

func TestAFailureDropsTheWaitThatItCancels(t *testing.T) {
	t.Parallel()
	for _, order := range []string{"wait first", "wait before the cancellation", "wait last"} {
		t.Run(order, func(t *testing.T) {
			var runs atomic.Int32
			added := working(t, connect(t), func(ctx context.Context, job *Job) error {
				withoutGaps(job)
				group, cancel := context.WithCancelCause(ctx)
				defer cancel(nil)

				var slept <-chan error
				if order == "wait first" {
					slept = sleepBeside(group, t, job)
				}
				_, declined := Step(group, job, "charge", failing(Reject(errDeclined)))
				if order == "wait before the cancellation" {
					slept = sleepBeside(group, t, job)
					cancel(declined)
				}
				cancel(nil)

				// The handler may continue before the cancelled wait has returned.
				if _, err := Step(ctx, job, "restock", returning("")); err != nil {
					return err
				}
				if slept == nil {
					wants(t, Sleep(group, job, "pause", time.Hour), context.Canceled)
				} else {
					wants(t, <-slept, context.Canceled)
				}

				if runs.Add(1) == 1 {
					return Snooze(0) // the next run replays the failure
				}
				return nil
			})
			check(t, added.Result(t.Context(), nil, Wait(time.Minute)))
			wantsSteps(t, added, "[{failed} {completed}]")
		})
	}
}

func TestAHandlerMayEndWithoutTheWaitBesideAFailure(t *testing.T) {
	t.Parallel()
	client, dropped := connect(t), make(chan (<-chan error), 2)
	declining := func(isCaught bool) EnqueuedJob {
		return workingWithAttempts(t, client, 5, func(ctx context.Context, job *Job) error {
			withoutGaps(job)
			dropped <- sleepBeside(ctx, t, job)
			_, err := Step(ctx, job, "charge", failing(Reject(errDeclined)))
			if isCaught {
				_, err = Step(ctx, job, "restock", returning(""))
			}
			return err
		})
	}

	check(t, declining(true).Result(t.Context(), nil, Wait(time.Minute)))
	wants(t, <-<-dropped, context.Canceled)
	wantsDead(t, declining(false), "under a new effect key")
}

func TestAWaitThatIsAwaitedAfterAFailureSuspendsTheJob(t *testing.T) {
	t.Parallel()
	added := working(t, connect(t), func(ctx context.Context, job *Job) error {
		var slept <-chan error
		Step(ctx, job, "charge", func(context.Context, Attempt) (string, error) {
			slept = sleepBeside(ctx, t, job)
			return "", Reject(errDeclined)
		})
		return <-slept
	})
	awaitState(t, added.client, added.ID, "sleeping")
}

func TestCancellingAPendingWaitSuspendsTheJob(t *testing.T) {
	t.Parallel()
	for _, how := range []string{"before it begins", "and await it", "and continue", "and return"} {
		t.Run(how, func(t *testing.T) {
			added := working(t, connect(t), func(ctx context.Context, job *Job) error {
				withoutGaps(job)
				limited, cancel := context.WithCancel(ctx)
				if how == "before it begins" {
					cancel()
					return Sleep(limited, job, "pause", time.Hour)
				}

				Step(ctx, job, "charge", failing(Reject(errDeclined))) // it is not beside the wait
				slept := sleepBeside(limited, t, job)
				cancel()
				switch how {
				case "and await it":
					return <-slept
				case "and continue":
					_, err := Step(ctx, job, "restock", returning(""))
					wants(t, err, ErrAttemptEnded)
				}
				return nil
			})
			awaitState(t, added.client, added.ID, "sleeping")
		})
	}
}

func TestACancelledWaitDoesNotHideTheHandlersError(t *testing.T) {
	t.Parallel()
	added := working(t, connect(t), func(ctx context.Context, job *Job) error {
		withoutGaps(job)
		group, cancel := context.WithCancel(ctx)
		slept := sleepBeside(group, t, job)
		cancel()
		<-slept
		return errors.New("the database is down")
	})
	wantsDead(t, added, "the database is down")
}

func TestAWaitIgnoresAHoldThatTheStepBesideItConfirms(t *testing.T) {
	t.Parallel()
	client, pool := connect(t), unique()
	check(t, client.Pool(pool).Create(t.Context(), 1))

	added := working(t, client, func(ctx context.Context, job *Job) error {
		var slept <-chan error
		Step(ctx, job, "seat", func(work context.Context, _ Attempt) (string, error) {
			hold, err := client.Reserve(work, pool, 1)
			check(t, err)
			slept = sleepBeside(ctx, t, job)
			return "", hold.Confirm(work)
		})
		return <-slept
	})
	awaitState(t, client, added.ID, "sleeping")
	wantsSteps(t, added, "[{completed}]")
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

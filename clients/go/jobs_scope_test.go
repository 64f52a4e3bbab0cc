package tenure

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

type stepWork = func(context.Context, Attempt) (string, error)

// forbidden returns work that must never begin.
func forbidden(t *testing.T) stepWork {
	return func(context.Context, Attempt) (string, error) {
		t.Error("the work has begun")
		return "", nil
	}
}

// inGoroutine calls a function in another goroutine, and waits for it.
func inGoroutine(call func()) {
	returned := make(chan struct{})
	go func() {
		defer close(returned)
		call()
	}()
	<-returned
}

func atDepth(depth int, call func()) {
	if depth > 0 {
		atDepth(depth-1, call)
	} else {
		call()
	}
}

// onceInBackground begins a Once in another goroutine. Its work runs until finish is called.
func onceInBackground(ctx context.Context, client *Client, key string) (finish func() error) {
	begun, mayReturn, result := make(chan struct{}), make(chan struct{}), make(chan error)
	work := func(context.Context, Attempt) (string, error) {
		close(begun)
		<-mayReturn
		return "paid", nil
	}
	go func() {
		_, err := client.Once(ctx, key, work, Scope("work"))
		result <- err
	}()

	<-begun
	return func() error {
		close(mayReturn)
		return <-result
	}
}

func TestALoneStepInAnotherGoroutineMakesTheJobDead(t *testing.T) {
	t.Parallel()
	added := startJobWithAttempts(t, connect(t), 5, func(ctx context.Context, job *Job) error {
		inGoroutine(func() { Step(ctx, job, "mail", forbidden(t)) })
		return nil
	})

	wantsDead(t, added, "the step `mail` is outside of the handler's own goroutine: "+
		"steps and waits run one at a time")
	wantsSteps(t, added, "[]")
}

func TestAStoredStepIsRefusedInAnotherGoroutineToo(t *testing.T) {
	t.Parallel()
	var isDeployed atomic.Bool
	added := startJobWithAttempts(t, connect(t), 5, func(ctx context.Context, job *Job) error {
		mail := func() { Step(ctx, job, "mail", returning("sent")) }
		if isDeployed.Swap(true) {
			inGoroutine(mail)
			return nil
		}
		mail()
		return Snooze(time.Millisecond)
	})

	wantsDead(t, added, "one at a time")
}

func TestARefusedStepStartsNoCleanup(t *testing.T) {
	t.Parallel()
	handle := func(ctx context.Context, job *Job) error {
		inGoroutine(func() { Step(ctx, job, "mail", forbidden(t)) })
		return Reject(errDeclined)
	}

	if cleanup := endBadly(t, connect(t), handle, handle); cleanup != nil {
		t.Fatal(cleanup)
	}
}

func TestAnOutcomeInAnotherGoroutineMakesTheCleanupDead(t *testing.T) {
	t.Parallel()
	client := connect(t)
	cleanup := endBadly(t, client, timeOutInTransfer, func(ctx context.Context, job *Job) error {
		inGoroutine(func() { OutcomeOf[string](ctx, job, "transfer", nil) })
		return nil
	})

	err := client.Job(cleanup.ID).Result(t.Context(), nil, Wait(time.Minute))
	if !errors.As(err, new(*JobFailedError)) || !strings.Contains(err.Error(), "one at a time") {
		t.Fatal(err)
	}
}

// nestings are the ways in which work can call a step, with the handler's context or its own.
var nestings = map[string]func(handling, working context.Context, step func(context.Context)){
	"directly": func(_, working context.Context, step func(context.Context)) { step(working) },
	"from a deep stack": func(handling, _ context.Context, step func(context.Context)) {
		atDepth(1000, func() { step(handling) })
	},
	"in a goroutine": func(_, working context.Context, step func(context.Context)) {
		inGoroutine(func() { step(working) })
	},
}

func TestAStepThatIgnoresTheRefusalOfANestedStepHasAnUnknownOutcome(t *testing.T) {
	t.Parallel()
	for name, nest := range nestings {
		t.Run(name, func(t *testing.T) {
			for _, workErr := range []error{nil, ErrRetryable} {
				handle := func(handling context.Context, job *Job) error {
					mail := func(ctx context.Context) { Step(ctx, job, "mail", forbidden(t)) }
					charge := func(working context.Context, _ Attempt) (string, error) {
						nest(handling, working, mail)
						return "paid", workErr
					}
					Step(handling, job, "charge", charge)
					return nil
				}

				added := startJobWithAttempts(t, connect(t), 5, handle)

				wantsDead(t, added, "the step `mail` is inside the step `charge`")
				wantsSteps(t, added, "[{needs-reconcile}]")
			}
		})
	}
}

func TestAOnceThatIgnoresTheRefusalOfANestedStepHasAnUnknownOutcome(t *testing.T) {
	t.Parallel()
	for name, nest := range nestings {
		t.Run(name, func(t *testing.T) {
			client, key := connect(t), unique()
			handle := func(handling context.Context, job *Job) error {
				mail := func(ctx context.Context) { Step(ctx, job, "mail", forbidden(t)) }
				charge := func(working context.Context, _ Attempt) (string, error) {
					nest(handling, working, mail)
					return "", ErrRetryable
				}
				client.Once(handling, key, charge, Scope("work"))
				return nil
			}

			added := startJobWithAttempts(t, client, 5, handle)

			wantsDead(t, added, "the step `mail` is inside a Once")
			_, err := client.Once(t.Context(), key, forbidden(t), Scope("work"))
			wants(t, err, ErrNeedsReconcile)
		})
	}
}

func TestARefusalInAnUnknownGoroutineEndsTheRunningStep(t *testing.T) {
	t.Parallel()
	added := startJobWithAttempts(t, connect(t), 5, func(ctx context.Context, job *Job) error {
		Step(ctx, job, "charge", func(context.Context, Attempt) (string, error) {
			inGoroutine(func() { Step(ctx, job, "mail", forbidden(t)) })
			return "", ErrRetryable
		})
		return nil
	})

	wantsDead(t, added, "one at a time")
	wantsSteps(t, added, "[{needs-reconcile}]")
}

func TestARefusalDuringTheBeginOfAStepKeepsItsWorkFromStarting(t *testing.T) {
	t.Parallel()
	var running atomic.Pointer[Job]
	client := connect(t, startRefusingProxy(t, func(call, _ string) Code {
		if call == "idempotency:begin" {
			Step(t.Context(), running.Load(), "mail", forbidden(t))
		}
		return ""
	}))

	added := startJobWithAttempts(t, client, 5, func(ctx context.Context, job *Job) error {
		running.Store(job)
		Step(ctx, job, "charge", forbidden(t))
		return nil
	})

	wantsDead(t, added, "one at a time")
	wantsSteps(t, added, "[]")
}

func TestAStepAfterItsHandlerHasReturnedIsReported(t *testing.T) {
	t.Parallel()
	client, queue := connect(t), unique()
	jobs, reports := make(chan *Job, 1), make(chan error, 1)
	handle := func(_ context.Context, job *Job) error {
		jobs <- job
		return nil
	}
	report := func(err error, _ *Job) { reports <- err }
	startWorker(t, client.Worker(queue, handle, OnError(report)))
	added, err := client.Enqueue(t.Context(), queue, nil)
	check(t, err)
	wantsDone(t, added)

	_, err = Step(t.Context(), <-jobs, "mail", forbidden(t))

	wants(t, err, ErrAttemptEnded)
	wants(t, <-reports, ErrInvalid)
}

func TestAStepMayRunAtAnyDepthOfTheHandlersStack(t *testing.T) {
	t.Parallel()
	wantsDone(t, startJob(t, connect(t), func(ctx context.Context, job *Job) (err error) {
		atDepth(10_000, func() { _, err = Step(ctx, job, "mail", returning("sent")) })
		return err
	}))
}

func TestAStepMayUseTheContextOfWorkThatHasReturned(t *testing.T) {
	t.Parallel()
	wantsDone(t, startJob(t, connect(t), func(ctx context.Context, job *Job) error {
		var inherited context.Context
		Step(ctx, job, "charge", func(working context.Context, _ Attempt) (string, error) {
			inherited = context.WithoutCancel(working)
			return "paid", nil
		})

		_, err := Step(inherited, job, "mail", returning("sent"))
		return err
	}))
}

func TestAOnceThatOutlastsItsStepAndItsAttemptIsStored(t *testing.T) {
	t.Parallel()
	client, key := connect(t), unique()
	finishers := make(chan func() error, 1)
	added := startJob(t, client, func(ctx context.Context, job *Job) error {
		_, err := Step(ctx, job, "payouts", func(ctx context.Context, _ Attempt) (string, error) {
			finishers <- onceInBackground(ctx, client, key)
			return "", errDeclined
		}, Retry)
		return err
	})
	wantsDead(t, added, "declined")

	finish := <-finishers
	check(t, finish())

	done, err := client.Once(t.Context(), key, forbidden(t), Scope("work"))
	if err != nil || done.Result != "paid" {
		t.Fatal(done, err)
	}
}

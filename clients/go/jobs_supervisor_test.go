package tenure

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

// endLocally lets leases end on the worker's clock, long before their next regular renewal.
func endLocally(job *Job, others ...*workLease) {
	for _, lease := range append(others, &job.lease) {
		lease.mu.Lock()
		lease.sent -= lease.ttl
		lease.mu.Unlock()
	}
	job.supervisor.enforce(handlerUnaware)
}

func wantsDone(t *testing.T, added EnqueuedJob) {
	t.Helper()
	check(t, added.Result(t.Context(), nil, Wait(time.Minute)))
}

func TestALocalEndDoesNotCancelProtectedWorkOrWhatIsNestedWithIt(t *testing.T) {
	t.Parallel()
	for _, policies := range [][2]OnUnknown{{Ask, Skip}, {Retry, Ask}, {Ask, Retry}} {
		wantsDone(t, startJob(t, connect(t), func(handling context.Context, job *Job) error {
			handling.Done()
			inner := func(ctx context.Context, a Attempt) (string, error) {
				if policies[1] == Retry { // another caller could begin it if its own lease ended
					endLocally(job)
				} else {
					endLocally(job, a.lease)
				}
				return "", errors.Join(ctx.Err(), handling.Err(), a.Check(), job.Check())
			}
			outer := func(ctx context.Context, _ Attempt) (string, error) {
				done, err := job.client.Once(ctx, unique(), inner, Scope("work"), policies[1], TTL(time.Hour))
				return done.Result, err
			}

			_, err := Step(handling, job, "outer", outer, policies[0], TTL(time.Hour))
			return errors.Join(err, handling.Err(), job.Check())
		}))
	}
}

func TestAHandlerThatHasNotNoticedALocalEndContinues(t *testing.T) {
	t.Parallel()
	wantsDone(t, startJob(t, connect(t), func(ctx context.Context, job *Job) error {
		work := func(ctx context.Context, a Attempt) (string, error) {
			ctx.Done()
			return "", errors.Join(a.Check(), job.Check())
		}
		Step(ctx, job, "charge", work)
		endLocally(job)
		Step(ctx, job, "mail", work, Retry, TTL(time.Hour))
		return ctx.Err()
	}))
}

func TestAHandlerThatHasNoticedALocalEndBeginsNoStep(t *testing.T) {
	t.Parallel()
	for _, notice := range []func(context.Context, *Job){
		func(ctx context.Context, job *Job) { ctx.Done(); endLocally(job) },
		func(ctx context.Context, job *Job) { endLocally(job); ctx.Err() },
		func(_ context.Context, job *Job) { endLocally(job); job.Check() },
	} {
		added := startJob(t, connect(t), func(ctx context.Context, job *Job) error {
			notice(ctx, job)
			job.lease.renew(job.heartbeat(t.Context()), time.Minute)
			_, err := Step(context.Background(), job, "charge", returning("paid"))
			return err
		})
		wantsDead(t, added, "the last renewal was")
		wantsSteps(t, added, "[]")
	}
}

func TestALocalEndDoesNotCancelAStepThatOnlyWaitsForTenure(t *testing.T) {
	t.Parallel()
	var running atomic.Pointer[Job]
	var seen sync.Map
	client := connect(t, startRefusingProxy(t, func(call, _ string) Code {
		_, isRepeat := seen.LoadOrStore(call, true)
		if isRepeat || call != "idempotency:begin" && call != "idempotency:complete" {
			return ""
		}
		endLocally(running.Load())
		return ErrNoQuorum
	}))

	wantsDone(t, startJob(t, client, func(ctx context.Context, job *Job) error {
		ctx.Done()
		running.Store(job)
		_, err := Step(ctx, job, "charge", returning(""), Retry, TTL(time.Hour))
		return errors.Join(err, ctx.Err())
	}))
}

func TestAOnceIsProtectedUntilItsOutcomeIsStored(t *testing.T) {
	t.Parallel()
	var running atomic.Pointer[Job]
	var hasRefused atomic.Bool
	client := connect(t, startRefusingProxy(t, func(call, _ string) Code {
		if call != "idempotency:complete" || hasRefused.Swap(true) {
			return ""
		}
		endLocally(running.Load())
		return ErrNoQuorum
	}))
	payAll := func(ctx context.Context, _ Attempt) (string, error) {
		_, err := client.Once(ctx, unique(), returning(""), Scope("work"), TTL(time.Hour))
		return "", errors.Join(err, ctx.Err())
	}

	wantsDone(t, startJob(t, client, func(ctx context.Context, job *Job) error {
		running.Store(job)
		_, err := Step(ctx, job, "payouts", payAll, Retry, TTL(time.Hour))
		return err
	}))
}

func TestALocalEndCancelsOnlyTheWorkThatMayRepeat(t *testing.T) {
	t.Parallel()
	client := connect(t)
	added := startJob(t, client, func(ctx context.Context, job *Job) error {
		begun, stocked := make(chan struct{}), make(chan error)
		stock := func(ctx context.Context, _ Attempt) (string, error) {
			close(begun)
			<-ctx.Done()
			return "", ctx.Err()
		}
		go func() {
			_, err := client.Once(ctx, unique(), stock, Scope("work"), Retry)
			stocked <- err
		}()
		<-begun

		var interrupted error
		_, err := Step(ctx, job, "charge", func(ctx context.Context, _ Attempt) (string, error) {
			endLocally(job)
			interrupted = <-stocked
			return "", ctx.Err()
		})
		return errors.Join(err, interrupted)
	})

	wantsDead(t, added, "context canceled")
	wantsSteps(t, added, "[{completed}]")
}

func TestARefusedHeartbeatCancelsProtectedWork(t *testing.T) {
	t.Parallel()
	client, causes := connect(t), make(chan error, 1)
	startJob(t, client, Returning(func(ctx context.Context, job *Job) (string, error) {
		return Step(ctx, job, "charge", func(ctx context.Context, _ Attempt) (string, error) {
			client.Change(ctx, "queues:cancel", Fields{"id": job.ID, "force": true}, nil)
			job.lease.renew(job.heartbeat(t.Context()), time.Minute)
			endLocally(job)
			causes <- context.Cause(ctx)
			return "", ctx.Err()
		})
	}))
	wants(t, <-causes, ErrFenced)
}

// runOnStoppingWorker runs a job with a worker that is stopped when the handler starts.
func runOnStoppingWorker(
	t *testing.T, client *Client, attempts int, grace time.Duration, handle func(context.Context, *Job) error,
) EnqueuedJob {
	queue := unique()
	check(t, client.ConfigureQueue(t.Context(), queue, Visibility(time.Hour), Backoff(time.Hour, time.Hour)))
	added, err := client.Enqueue(t.Context(), queue, nil, MaxAttempts(attempts))
	check(t, err)

	running, stop := context.WithCancel(t.Context())
	check(t, client.Worker(queue, func(ctx context.Context, job *Job) error {
		stop()
		return handle(ctx, job)
	}, Grace(grace), OnError(func(err error, _ *Job) { t.Error(err) })).Run(running))
	return added
}

func wantsReady(t *testing.T, added EnqueuedJob, usedAttempts int) {
	t.Helper()
	awaitState(t, added.client, added.ID, "ready")
	if _, attempt := readJob(t, added.client, added.ID); attempt != usedAttempts {
		t.Fatalf("the job has used %d attempts", attempt)
	}
}

func TestAStoppingWorkerHandsOverBetweenSteps(t *testing.T) {
	t.Parallel()
	handle := func(ctx context.Context, job *Job) error {
		job.supervisor.handover.makeDue(time.Hour)
		Step(ctx, job, "charge", returning(""))
		Step(ctx, job, "mail", returning(""))
		return nil
	}

	added := runOnStoppingWorker(t, connect(t), 2, time.Hour, handle)
	wantsReady(t, added, 0)
	wantsSteps(t, added, "[{completed}]")

	wantsDone(t, runOnStoppingWorker(t, connect(t), 1, time.Hour, handle))
}

func TestAJobIsNotHandedOverWhileAOnceRuns(t *testing.T) {
	t.Parallel()
	client := connect(t)
	handle := func(ctx context.Context, job *Job) error {
		job.supervisor.handover.makeDue(time.Hour)
		Step(ctx, job, "charge", returning(""))

		finish := onceInBackground(ctx, client, unique())
		Step(ctx, job, "stock", returning(""))
		if err := finish(); err != nil {
			t.Error(err)
		}

		Step(ctx, job, "mail", returning(""))
		return nil
	}

	added := runOnStoppingWorker(t, client, 2, time.Hour, handle)

	wantsReady(t, added, 0)
	wantsSteps(t, added, "[{completed} {completed}]")
}

func TestAJobWithAnOpenHoldIsNotHandedOver(t *testing.T) {
	t.Parallel()
	client, pool := connect(t), unique()
	check(t, client.Pool(pool).Create(t.Context(), 1))

	for _, end := range []func(*Reservation, context.Context) error{(*Reservation).Cancel, (*Reservation).Confirm} {
		added := runOnStoppingWorker(t, client, 2, time.Hour, func(ctx context.Context, job *Job) error {
			job.supervisor.handover.makeDue(time.Hour)
			hold, err := client.Reserve(ctx, pool, 1)
			check(t, err)

			Step(ctx, job, "charge", returning(""))
			Step(ctx, job, "ticket", returning(""))
			check(t, end(hold, ctx))
			Step(ctx, job, "mail", returning(""))
			return nil
		})

		wantsReady(t, added, 0)
		wantsSteps(t, added, "[{completed} {completed}]")
	}
}

func TestALockPutsOffAHandoverWhileAnotherStepFits(t *testing.T) {
	t.Parallel()
	client, log := connect(t), new(strings.Builder)
	client.log = slog.New(slog.NewTextHandler(log, nil))

	added := runOnStoppingWorker(t, client, 2, time.Hour, func(ctx context.Context, job *Job) error {
		lock, err := client.Lock(ctx, unique(), AroundSteps)
		check(t, err)
		defer lock.Release(ctx)

		job.supervisor.handover.makeDue(time.Hour)
		Step(ctx, job, "balance", returning(""))
		Step(ctx, job, "payout", returning(""))
		job.supervisor.handover.makeDue(time.Microsecond)
		Step(ctx, job, "debit", returning(""))
		return nil
	})

	wantsReady(t, added, 0)
	wantsSteps(t, added, "[{completed} {completed}]")
	if !strings.Contains(log.String(), "the lock is released between two steps") {
		t.Error(log)
	}
}

func TestAStepThatIsGrantedTooLateIsUndone(t *testing.T) {
	t.Parallel()
	var stopping atomic.Pointer[supervisor]
	client := connect(t, startRefusingProxy(t, func(call, _ string) Code {
		if s := stopping.Load(); s != nil && call == "idempotency:begin" {
			s.handover.makeDue(time.Hour)
		}
		return ""
	}))
	handle := Returning(func(ctx context.Context, job *Job) (string, error) {
		Step(ctx, job, "charge", returning(""))
		stopping.CompareAndSwap(nil, job.supervisor)
		return Step(ctx, job, "mail", returning(""))
	})

	added := runOnStoppingWorker(t, client, 2, time.Hour, handle)
	wantsReady(t, added, 0)
	startWorker(t, client.Worker(added.queue, handle))
	wantsDone(t, added)
}

func TestTheEndOfTheGracePeriodUsesAnAttempt(t *testing.T) {
	t.Parallel()
	handle := func(ctx context.Context, _ *Job) error {
		<-ctx.Done()
		return ctx.Err()
	}
	wantsReady(t, runOnStoppingWorker(t, connect(t), 2, 0, handle), 1)
	wantsDead(t, runOnStoppingWorker(t, connect(t), 1, 0, handle), "the worker stopped before the handler had finished")
}

func TestAStoppingWorkerKeepsReportingItsJobs(t *testing.T) {
	t.Parallel()
	var seen sync.Map
	client := connect(t, startRefusingProxy(t, func(call, _ string) Code {
		_, isRepeat := seen.LoadOrStore(call, true)
		if isRepeat || call != "queues:ack" && call != "queues:release" {
			return ""
		}
		return ErrRateLimited // unlike an outage, this ends the call at once
	}))

	wantsDone(t, runOnStoppingWorker(t, client, 2, time.Hour, func(context.Context, *Job) error { return nil }))
	wantsReady(t, runOnStoppingWorker(t, client, 2, time.Hour, func(context.Context, *Job) error { return errHandover }), 0)
}

func TestAContextThatOnlyAFinishedStepHasUsedLeavesNoDoubt(t *testing.T) {
	t.Parallel()
	wantsDone(t, startJob(t, connect(t), func(ctx context.Context, job *Job) error {
		_, err := Step(ctx, job, "charge", func(ctx context.Context, _ Attempt) (string, error) {
			ctx.Done()
			return "", nil
		})
		job.handler.stop(errStopping)
		return err
	}))
}

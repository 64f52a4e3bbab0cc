package tenure

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"os/exec"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

// startJob starts a worker on a new queue, and adds a job.
func startJob(t *testing.T, client *Client, handle func(context.Context, *Job) error) EnqueuedJob {
	return startJobWithAttempts(t, client, 1, handle)
}

func startJobWithAttempts(t *testing.T, client *Client, attempts int, handle func(context.Context, *Job) error) EnqueuedJob {
	queue := unique()
	check(t, client.ConfigureQueue(t.Context(), queue,
		MaxAttempts(attempts), Visibility(time.Hour), Backoff(time.Hour, time.Hour)))
	startWorker(t, client.Worker(queue, handle))

	added, err := client.Enqueue(t.Context(), queue, nil)
	check(t, err)
	return added
}

// wantsDead waits until a job is dead, with this text in its error.
func wantsDead(t *testing.T, added EnqueuedJob, text string) {
	t.Helper()
	err := added.Result(t.Context(), nil, Wait(time.Minute))
	if !errors.As(err, new(*JobFailedError)) || !strings.Contains(err.Error(), text) {
		t.Fatalf("got %v, not a dead job with %q", err, text)
	}
}

func wantsSteps(t *testing.T, added EnqueuedJob, states string) {
	t.Helper()
	var reply struct {
		Job struct{ Steps []struct{ State string } }
	}
	check(t, added.client.Read(t.Context(), "jobs:get", Fields{"id": added.ID}, &reply))

	if got := fmt.Sprint(reply.Job.Steps); got != states {
		t.Fatalf("the steps are %s, not %s", got, states)
	}
}

func TestAfterAStepsErrorAHandlerCanOnlyReadAndRelease(t *testing.T) {
	t.Parallel()
	client, other, name := connect(t), connect(t), unique()
	check(t, client.Pool(name).Create(t.Context(), 1))
	errorOf := func(_ any, err error) error { return err }

	added := startJob(t, client, func(ctx context.Context, job *Job) error {
		hold, _ := client.Reserve(ctx, name, 1)
		lock, _ := client.Lock(ctx, name, AroundSteps)
		for i, err := range []error{
			errorOf(Step(ctx, job, "charge", failing(ErrConflict), Retry)),
			errorOf(Step(context.Background(), job, "restock", returning(""))),
			errorOf(other.Put(context.WithoutCancel(ctx), name, "")),
			errorOf(client.Enqueue(lock.Context(), name, nil)),
			errorOf(client.Once(ctx, name, returning(""), Scope("work"))),
			errorOf(client.Lock(ctx, unique())),
			errorOf(client.Pool(name).Take(ctx, 7, 1)),
			errorOf(client.Transaction().Then(OpPut(name, "")).Commit(ctx)),
			client.Read(ctx, "kv:put", Fields{"key": name}, nil),
			hold.Confirm(ctx),
		} {
			if !errors.Is(err, ErrAttemptEnded) {
				t.Errorf("call %d got %v", i, err)
			}
		}

		released := errors.Join(hold.Cancel(ctx), lock.Release(ctx))
		if free, err := client.Pool(name).Available(ctx); released != nil || free != 1 {
			t.Error(released, free, err)
		}
		return Snooze(time.Hour)
	})
	wantsDead(t, added, "CONFLICT")
}

func TestTheNameOfAFailedStepStaysUsed(t *testing.T) {
	t.Parallel()
	added := startJobWithAttempts(t, connect(t), 5, func(ctx context.Context, job *Job) error {
		Step(ctx, job, "charge", failing(Reject(nil)))
		Step(ctx, job, "charge", returning("paid"))
		return nil
	})
	wantsDead(t, added, "used twice")
}

func TestTheHintOfAFailedStepRunsItAgain(t *testing.T) {
	t.Parallel()
	var runs atomic.Int32
	charge := func(context.Context, Attempt) (string, error) {
		if runs.Add(1) == 1 {
			return "", errDeclined
		}
		return "paid", nil
	}
	added := startJob(t, connect(t), func(ctx context.Context, job *Job) error {
		if _, err := Step(ctx, job, "Ann's card", charge, FailsWith(errDeclined)); err != nil {
			return fmt.Errorf("%s: %w", strings.Repeat("long ", 500), err)
		}
		return nil
	})

	dead := fmt.Sprint(added.Result(t.Context(), nil, Forever))
	for _, hint := range regexp.MustCompile("`tenure (.*?)`").FindAllStringSubmatch(dead, 2) {
		command := exec.Command("sh", "-c", `"$TENURE" `+hint[1]+" --endpoints "+address)
		output, err := command.CombinedOutput()
		t.Logf("%s: %s", hint[0], output)
		check(t, err)
	}
	check(t, added.Result(t.Context(), nil, Forever))
}

func TestTheFailureOfANestedOnceDecidesNothingAboutItsStep(t *testing.T) {
	t.Parallel()
	client := connect(t)
	for _, wrap := range []func(error) error{Reject, func(err error) error { return err }} {
		work := func(ctx context.Context, _ Attempt) (string, error) {
			_, err := client.Once(ctx, unique(), failing(errDeclined), Scope("work"), FailsWith(errDeclined))
			return "", wrap(err)
		}
		wantsUnknownStep(t, client, work)
	}
}

func TestTheRejectionOfANestedOnceDecidesNothingAboutItsStep(t *testing.T) {
	t.Parallel()
	client := connect(t)
	wantsUnknownStep(t, client, func(ctx context.Context, _ Attempt) (string, error) {
		_, err := client.Once(ctx, unique(), failing(Reject(errDeclined)), Scope("work"))
		return "", err
	})
}

// wantsUnknownStep checks that work which fails with errDeclined has no stored failure.
func wantsUnknownStep(t *testing.T, client *Client, work stepWork) {
	added := startJob(t, client, func(ctx context.Context, job *Job) error {
		_, err := Step(ctx, job, "outer", work, Retry)
		if isRejection(err) || errors.As(err, new(*FailedError)) {
			t.Error(err)
		}
		return nil
	})

	wantsDead(t, added, "declined")
	wantsSteps(t, added, "[{needs-reconcile}]")
}

func TestAFailureThatLaterStepsHaveActedOnNeedsANewJob(t *testing.T) {
	t.Parallel()
	added := startJob(t, connect(t), func(ctx context.Context, job *Job) error {
		_, err := Step(ctx, job, "charge", failing(Reject(errDeclined)))
		Step(ctx, job, "restock", returning(""))
		return err
	})
	wantsDead(t, added, "declined; later steps have acted on this failure")
}

func TestAnUncaughtFailureOfOnceMakesTheJobDead(t *testing.T) {
	t.Parallel()
	client := connect(t)
	added := startJobWithAttempts(t, client, 2, func(ctx context.Context, _ *Job) error {
		_, err := client.Once(ctx, unique(), failing(errDeclined), Scope("work"), FailsWith(errDeclined))
		return err
	})
	wantsDead(t, added, "declined")
}

func TestAContextThatOutlivesItsWorkRefusesNoChanges(t *testing.T) {
	t.Parallel()
	client, contexts := connect(t), make(chan context.Context, 1)
	added := startJob(t, client, func(ctx context.Context, job *Job) error {
		Step(ctx, job, "charge", func(ctx context.Context, _ Attempt) (string, error) {
			contexts <- context.WithoutCancel(ctx)
			return "", errDeclined
		}, Retry)
		if _, err := client.Put(<-contexts, unique(), ""); err != nil {
			t.Error(err)
		}

		contexts <- context.WithoutCancel(ctx)
		return nil
	})
	wantsDead(t, added, "declined")

	ofHandler := <-contexts
	eventually(t, "the worker has reported the attempt", func() bool {
		_, err := client.Put(ofHandler, unique(), "")
		return err == nil
	})
}

func TestADelayOutOfRangeStillMeansThatNothingWasDone(t *testing.T) {
	t.Parallel()
	client := connect(t)
	const longest = time.Duration(math.MaxInt64)
	for _, busy := range []error{
		Snooze(longest), RetryableAfter(-longest, nil), RetryableAfter(longest, nil),
	} {
		added := startJobWithAttempts(t, client, 2, func(ctx context.Context, job *Job) error {
			_, err := Step(ctx, job, "charge", failing(busy))
			return err
		})

		state := "backoff"
		if isSnooze(busy) {
			state = "snoozed"
		}
		awaitState(t, client, added.ID, state)
		wantsSteps(t, added, "[{released}]")
	}
}

func TestAStepWhoseRecordIsGoneHasNoOutcome(t *testing.T) {
	t.Parallel()
	client := connect(t)
	for _, workErr := range []error{nil, Reject(errDeclined)} {
		added := startJob(t, client, func(ctx context.Context, job *Job) error {
			Step(ctx, job, "charge", func(ctx context.Context, a Attempt) (string, error) {
				removeRecord(ctx, client, Fields{"scope": job.stepScope, "key": "charge@" + job.EffectKey, "attempt": a.Token})
				return "paid", workErr
			})
			return nil
		})
		wantsDead(t, added, "could not be stored")
	}
}

type panickingValue struct{}

func (panickingValue) MarshalJSON() ([]byte, error) { panic("a bug") }

func TestEvenTheFirstAttemptMissesAValueThatCannotBeStored(t *testing.T) {
	t.Parallel()
	for _, value := range []any{math.NaN(), panickingValue{}} {
		added := startJob(t, connect(t), func(ctx context.Context, job *Job) error {
			Step(ctx, job, "charge", returning(value))
			return nil
		})
		wantsDead(t, added, "return plain data, supply the value with `tenure job reconcile "+added.ID+" --step charge")
		wantsSteps(t, added, "[{completed}]")
	}
}

// settledStep adds a job whose step gets its value from a verdict.
func settledStep[T any](t *testing.T, verdict Verdict) EnqueuedJob {
	client, queue := connect(t), unique()
	check(t, client.ConfigureQueue(t.Context(), queue, Backoff(time.Millisecond, time.Millisecond)))
	work := func(context.Context, Attempt) (value T, _ error) { return value, errProbe }
	startWorker(t, client.Worker(queue, Returning(func(ctx context.Context, job *Job) (T, error) {
		return Step(ctx, job, "stock", work, deciding(verdict, nil))
	})))

	added, err := client.Enqueue(t.Context(), queue, nil)
	check(t, err)
	return added
}

func TestAMissingValueIsNotTheZeroValue(t *testing.T) {
	t.Parallel()
	wantsDead(t, settledStep[bool](t, WasDone(nil)), "--step stock complete")
	for _, added := range []EnqueuedJob{
		settledStep[struct{}](t, WasDone(nil)), settledStep[any](t, WasDone(nil)),
		settledStep[string](t, WasDone("")), settledStep[*limits](t, WasDone((*limits)(nil))),
	} {
		check(t, added.Result(t.Context(), nil, Forever))
	}
}

func TestAStoredValueOfAnotherTypeMakesTheJobDead(t *testing.T) {
	t.Parallel()
	for _, value := range []any{nil, "", "yes"} {
		var isDeployed atomic.Bool
		added := startJob(t, connect(t), func(ctx context.Context, job *Job) error {
			if isDeployed.Swap(true) {
				Step(ctx, job, "stock", returning(true))
				return nil
			}
			Step(ctx, job, "stock", returning(value))
			return Snooze(time.Millisecond)
		})
		wantsDead(t, added, "is not a bool")
	}
}

// refusingSteps returns a client for which every begin is refused.
func refusingSteps(t *testing.T, code Code) *Client {
	return connect(t, startRefusingProxy(t, func(call, _ string) Code {
		if call == "idempotency:begin" {
			return code
		}
		return ""
	}))
}

func TestALimitAtTheBeginOfAStepUsesNoAttempt(t *testing.T) {
	t.Parallel()
	for _, code := range []Code{ErrQuota, ErrRateLimited} {
		client := refusingSteps(t, code)
		added := startJob(t, client, Returning(func(ctx context.Context, job *Job) (string, error) {
			return Step(ctx, job, "charge", returning("paid"))
		}))
		awaitState(t, client, added.ID, "snoozed")
	}
}

func TestAStepThatIsRefusedAsCancelledStopsItsHandler(t *testing.T) {
	t.Parallel()
	causes := make(chan error, 1)
	startJob(t, refusingSteps(t, ErrCancelled), func(ctx context.Context, job *Job) error {
		_, err := Step(ctx, job, "charge", returning("paid"))
		causes <- context.Cause(ctx)
		return err
	})
	wants(t, <-causes, ErrCancelled)
}

func TestALastStepThatSeesACancellationCompletesItsJob(t *testing.T) {
	t.Parallel()
	client := connect(t)
	wantsDone(t, startJob(t, client, func(ctx context.Context, job *Job) error {
		_, err := Step(ctx, job, "charge", func(ctx context.Context, _ Attempt) (string, error) {
			client.Change(ctx, "queues:cancel", Fields{"id": job.ID}, nil)
			job.heartbeat(ctx)(time.Minute)
			if !job.CancelRequested() {
				t.Error("the step cannot see the request")
			}
			return "paid", ctx.Err()
		})
		return err
	}))
}

func TestAFencedStepStopsItsHandler(t *testing.T) {
	t.Parallel()
	client, errs := connect(t), make(chan error, 2)
	startJob(t, client, func(ctx context.Context, job *Job) error {
		client.Change(ctx, "queues:cancel", Fields{"id": job.ID, "force": true}, nil)
		_, err := Step(ctx, job, "charge", returning("paid"))
		errs <- err
		errs <- context.Cause(ctx)
		return err
	})
	wants(t, <-errs, ErrLost)
	wants(t, <-errs, ErrLost)
}

func TestASnoozeClearsOnlyTheInnermostWork(t *testing.T) {
	t.Parallel()
	client, key := connect(t), unique()
	added := startJob(t, client, func(ctx context.Context, job *Job) error {
		_, err := Step(ctx, job, "outer", func(ctx context.Context, _ Attempt) (string, error) {
			busy := fmt.Errorf("busy: %w", Snooze(2*time.Hour))
			_, err := client.Once(ctx, key, failing(busy), Scope("work"))
			return "", err
		})
		return err
	})
	awaitState(t, client, added.ID, "snoozed")
	var reply struct {
		Job struct {
			Remaining int64 `json:"remaining_ms,string"`
			Steps     []struct{ State string }
		}
	}
	check(t, client.Read(t.Context(), "jobs:get", Fields{"id": added.ID}, &reply))
	steps := reply.Job.Steps
	if millis(reply.Job.Remaining) < time.Hour || steps[0].State != "needs-reconcile" {
		t.Fatal(reply)
	}
	_, err := client.Once(t.Context(), key, returning(""), Scope("work"))
	check(t, err)
}

func TestResultsThatCannotBeEncodedAreDroppedWithOneWarning(t *testing.T) {
	t.Parallel()
	client, first, second, log := connect(t), unique(), unique(), new(strings.Builder)
	client.log = slog.New(slog.NewTextHandler(log, nil))
	giving := func(result any) func(context.Context, *Job) error {
		return Returning(func(context.Context, *Job) (any, error) { return result, nil })
	}
	stop := startWorker(t, client.Worker(first, giving(math.NaN()), Also(second, giving(struct{ hidden int }{1}))))
	for _, queue := range []string{first, second} {
		added, err := client.Enqueue(t.Context(), queue, nil)
		check(t, err)
		wants(t, added.Result(t.Context(), nil, Forever), ErrResultNotRetained)
	}
	if stop(); strings.Count(log.String(), "cannot be stored") != 1 {
		t.Fatal(log)
	}
	wants(t, client.Worker(first, giving(1), Also(first, giving(2))).Run(t.Context()), ErrInvalid)
}

func TestAHandleFindsItsJobAfterACancellationHasFreedTheKey(t *testing.T) {
	t.Parallel()
	ctx, client, queue := t.Context(), connect(t), unique()
	check(t, client.ConfigureQueue(ctx, queue,
		Paused(true), InFlight(1), DoneMax(5), DeadBlocksGroup(true),
		Backoff(time.Second, time.Minute), Retention(time.Hour)))
	added, err := client.Enqueue(ctx, queue, nil, IdempotencyKey(7))
	check(t, err)
	check(t, client.Change(ctx, "queues:cancel", Fields{"id": added.ID}, nil))
	var failed *JobFailedError
	if err := added.Result(ctx, nil); !errors.As(err, &failed) || failed.State != "cancelled" {
		t.Fatal(err)
	}
	_, err = client.Enqueue(ctx, queue, []byte("another"), IdempotencyKey(7))
	check(t, err)
	if err := added.Result(ctx, nil); !errors.As(err, &failed) || failed.ID != added.ID {
		t.Fatal(err)
	}
}

func TestCallsThatNeedMemoryNameTheirJob(t *testing.T) {
	t.Parallel()
	var named atomic.Int64
	client := connect(t, startRefusingProxy(t, func(_, body string) Code {
		named.Add(int64(strings.Count(body, `"parent_job"`)))
		return ""
	}))
	name := unique()
	check(t, client.Pool(name).Create(t.Context(), 2))

	checkout := func(ctx context.Context, _ Attempt) (string, error) {
		_, enqueued := client.Enqueue(ctx, name, nil)
		_, taken := client.Pool(name).Take(ctx, 7, 1)
		_, reserved := client.Reserve(ctx, name, 1)
		_, ran := client.Once(ctx, name, returning(""), Scope("work"))
		_, committed := client.Transaction().Then(OpOnce(unique(), Scope("work"), OpEnqueue(name, nil))).Commit(ctx)
		return "", errors.Join(enqueued, taken, reserved, ran, committed)
	}
	wantsDone(t, startJob(t, client, Returning(func(ctx context.Context, job *Job) (string, error) {
		return Step(ctx, job, "checkout", checkout)
	})))
	if named.Load() < 6 { // a slow try may be repeated
		t.Fatalf("only %d operations have named the job", named.Load())
	}
}

type providerStatus int

func (s providerStatus) Error() string   { return "the provider has refused the request" }
func (s providerStatus) StatusCode() int { return int(s) }

var errNoFunds = errors.New("no funds")

const repeatWarning = "would not count after an unknown outcome"

func TestAFailureThatWouldNotCountInARepeatIsWarnedOfOnce(t *testing.T) {
	t.Parallel()
	reasons := map[string]error{
		"it has the status 422": fmt.Errorf("%w: %w", errNoFunds, providerStatus(422)),
		"it is a Reject":        Reject(errors.New("fraud")),
	}

	for reason, cause := range reasons {
		client := connect(t)
		log := recordLog(client)

		added := startJob(t, client, func(ctx context.Context, job *Job) error {
			Step(ctx, job, "charge-1", failing(cause), Retry, FailsWith(errNoFunds))
			Step(ctx, job, "charge-2", failing(cause), Retry, FailsWith(errNoFunds))
			return nil
		})
		awaitDone(t, client, added.ID)

		log.wants(t, repeatWarning, 1)
		log.wants(t, reason, 1)
	}
}

func TestEachRemedyStoresADeclineWithoutAWarning(t *testing.T) {
	t.Parallel()
	notDone := Settle(func(context.Context, UnknownAttempt) (Verdict, error) { return NotDone(), nil })
	remedies := map[error]StepOption{
		fmt.Errorf("%w: %w", errNoFunds, providerStatus(422)): notDone,
		errNoFunds: Retry,
	}

	for decline, option := range remedies {
		for _, responses := range [][]error{{decline}, {providerStatus(503), decline}} {
			client := connect(t)
			log := recordLog(client)

			added := startJobWithAttempts(t, client, 2, func(ctx context.Context, job *Job) error {
				work := failing(responses[job.Attempt-1])
				Step(ctx, job, "charge", work, option, FailsWith(errNoFunds))
				return nil
			})
			eventually(t, "the job is done", func() bool {
				added.RunNow(t.Context()) // skips the backoff
				state, _ := readJob(t, client, added.ID)
				return state == "done"
			})

			log.wants(t, repeatWarning, 0)
		}
	}
}

func TestOnlyAnExclusiveLockOfTheHandlerRefusesAStep(t *testing.T) {
	t.Parallel()
	client := connect(t)
	chargeUnderLock := func(options ...LockOption) EnqueuedJob {
		return startJobWithAttempts(t, client, 5, func(ctx context.Context, job *Job) error {
			lock, err := client.Lock(ctx, unique(), options...)
			if err != nil {
				return err
			}
			defer lock.Release(ctx)
			Step(ctx, job, "charge", returning("paid"))
			return nil
		})
	}

	wantsDead(t, chargeUnderLock(), "inside the step")
	wantsDead(t, chargeUnderLock(Permits(1, 1)), "inside the step")
	for _, option := range []LockOption{AroundSteps, Shared(), Permits(1, 2)} {
		wantsDone(t, chargeUnderLock(option))
	}
}

func TestALockInsideOtherWorkRefusesNoStep(t *testing.T) {
	t.Parallel()
	client, queue := connect(t), unique()
	leader, err := client.Leader(t.Context(), unique())
	check(t, err)
	lockWhile := func(do func()) stepWork {
		return func(ctx context.Context, _ Attempt) (string, error) {
			lock, err := client.Lock(ctx, unique())
			do()
			if err != nil {
				return "", err
			}
			return "", lock.Release(ctx)
		}
	}

	startWorkerUnder(leader.Context(), t, client.Worker(queue, func(ctx context.Context, job *Job) error {
		Step(ctx, job, "debit", lockWhile(func() {}))

		meet := make(chan bool)
		go client.Once(ctx, unique(), lockWhile(func() { meet <- true; meet <- true }), Scope("audit"))
		<-meet
		Step(ctx, job, "mail", returning("sent"))
		<-meet
		return nil
	}))
	added, err := client.Enqueue(t.Context(), queue, nil)
	check(t, err)

	wantsDone(t, added)
}

package tenure

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

func TestAWaitInsideAStepIsFoundWithTheHandlersContext(t *testing.T) {
	t.Parallel()
	added := startJobWithAttempts(t, connect(t), 5, func(ctx context.Context, job *Job) error {
		Step(ctx, job, "charge", func(context.Context, Attempt) (string, error) {
			return "", RetryableAfter(0, Sleep(ctx, job, "pause", 0))
		})
		return nil
	})
	wantsDead(t, added, "move it out")
	wantsSteps(t, added, "[{needs-reconcile}]")
}

func TestAWaitWithAnOpenHoldMakesTheJobDead(t *testing.T) {
	t.Parallel()
	client, pool := connect(t), unique()
	check(t, client.Pool(pool).Create(t.Context(), 1))

	added := startJobWithAttempts(t, client, 5, func(ctx context.Context, job *Job) error {
		client.Reserve(ctx, pool, 1)
		Sleep(ctx, job, "pause", 0)
		return nil
	})
	wantsDead(t, added, "unconfirmed hold")
}

func TestAValueOfAnotherTypeMakesTheJobDead(t *testing.T) {
	t.Parallel()
	added := startJobWithAttempts(t, connect(t), 5, func(ctx context.Context, job *Job) error {
		WaitFor[int](ctx, job, "paid", time.Hour)
		return nil
	})
	_, err := added.Send(t.Context(), "paid", "yes")
	check(t, err)
	wantsDead(t, added, "the wait `paid` does not have the type int")
}

func TestAWaitInAnotherGoroutineMakesTheJobDead(t *testing.T) {
	t.Parallel()
	added := startJobWithAttempts(t, connect(t), 5, func(ctx context.Context, job *Job) error {
		slept := make(chan error)
		go func() { slept <- Sleep(ctx, job, "pause", 0) }()
		<-slept
		return nil
	})
	wantsDead(t, added, "outside of the handler's own goroutine")
}

func TestAOnceThatBeginsDuringAWaitMakesTheJobDead(t *testing.T) {
	t.Parallel()
	var handling atomic.Pointer[context.Context]
	other := connect(t)
	client := connect(t, startRefusingProxy(t, func(call, _ string) Code {
		if call == "jobs:wait" {
			other.Once(*handling.Load(), "charge", returning("paid"), Scope("work"))
		}
		return ""
	}))

	added := startJobWithAttempts(t, client, 5, func(ctx context.Context, job *Job) error {
		handling.Store(&ctx)
		if Sleep(ctx, job, "pause", 0) == nil {
			t.Error("the sleep has succeeded")
		}
		return nil
	})
	wantsDead(t, added, "the wait `pause` runs beside the Once `charge`")
}

func TestAKeyInATransactionMustNotPrecedeAWait(t *testing.T) {
	t.Parallel()
	client := connect(t)
	for call, op := range map[string]Op{
		"`Enqueue`": OpEnqueue(unique(), nil, IdempotencyKey(7)),
		"`Once`":    OpOnce(unique(), Scope("work"), OpPut(unique(), "")),
	} {
		added := startJobWithAttempts(t, client, 5, func(ctx context.Context, job *Job) error {
			client.Transaction().Else(op).Commit(ctx)
			return Sleep(ctx, job, "pause", 0)
		})
		wantsDead(t, added, call+" with a key outside of a step")
	}
}

func TestAChangeWithoutAKeyMustNotPrecedeANewWait(t *testing.T) {
	t.Parallel()
	client, name := connect(t), unique()
	check(t, client.Pool(name).Create(t.Context(), 1))
	add := OpAdd(client.Counter(name), 1)

	for _, it := range []struct {
		description string
		change      func(context.Context)
	}{
		{"an enqueue to", func(ctx context.Context) { client.Enqueue(ctx, name, nil, MergeKey(7)) }},
		{"an enqueue to", func(ctx context.Context) {
			client.Change(ctx, "queues:enqueue", Fields{"queue": name, "jobs": []map[string]string{{}}}, nil)
		}},
		{"a change of the counter", func(ctx context.Context) { client.Transaction().Then(add).Commit(ctx) }},
		{"a change of the sequence", func(ctx context.Context) { client.Next(ctx, name, 1) }},
		{"a change of the pool", func(ctx context.Context) { client.Pool(name).Restock(ctx, 1) }},
		{"a change of the pool", func(ctx context.Context) { client.Pool(name).GiveBack(ctx, 7, 1) }},
		{"a run of the schedule", func(ctx context.Context) { client.Schedule(name).Run(ctx) }},
		{"a change of the pool", func(ctx context.Context) {
			hold, _ := client.Reserve(ctx, name, 1)
			hold.Confirm(ctx)
		}},
	} {
		added := startJobWithAttempts(t, client, 5, func(ctx context.Context, job *Job) error {
			it.change(ctx)
			Sleep(ctx, job, "pause", 0)
			return nil
		})
		wantsDead(t, added, it.description+" `"+name+"` outside of a step")
	}
}

func TestASleepRefusesTheZeroTimeButNoOtherPastTime(t *testing.T) {
	t.Parallel()
	sleepUntil := func(until time.Time) EnqueuedJob {
		return startJobWithAttempts(t, connect(t), 5, func(ctx context.Context, job *Job) error {
			SleepUntil(ctx, job, "arrival", until)
			return nil
		})
	}

	wantsDead(t, sleepUntil(time.Time{}), "the zero time")
	wantsDone(t, sleepUntil(time.Unix(-1, 0)))
}

func TestADroppedValueIsLoggedAndShownInTheStatus(t *testing.T) {
	t.Parallel()
	client := connect(t)
	log := recordLog(client)
	added, err := client.Enqueue(t.Context(), unique(), nil)
	check(t, err)

	for _, value := range []string{"yes", "yes", "a secret"} {
		check(t, errorOf(added.Send(t.Context(), "verdict", value)))
	}

	status, err := added.Status(t.Context())
	check(t, err)
	if got := status.DroppedValues; len(got) != 1 || got[0].Outcome != SendConflict || got[0].Value != `"a secret"` {
		t.Errorf("the dropped values are %v", got)
	}
	log.wants(t, "name=verdict outcome=conflict", 1)
	log.wants(t, "secret", 0)
}

func TestTheResultOfAJobSaysThatARenamedStepHasStoppedIt(t *testing.T) {
	t.Parallel()
	added := startJobWithAttempts(t, connect(t), 5, func(ctx context.Context, job *Job) error {
		Step(ctx, job, fmt.Sprint("charge-", job.Token), returning("paid"))
		return Snooze(time.Millisecond)
	})

	eventually(t, "the job is stopped", func() bool {
		return strings.Contains(added.Result(t.Context(), nil).Error(), "has not replayed `charge-")
	})
}

func TestAWaitMayFollowWorkThatHasEnded(t *testing.T) {
	t.Parallel()
	client, name := connect(t), unique()
	wantsDone(t, startJob(t, client, func(ctx context.Context, job *Job) error {
		session, _ := client.Session(ctx)
		session.Lock(ctx, name)
		session.End(ctx)

		// Either the stack or the context shows that a call is inside a step.
		Step(ctx, job, "mail", func(working context.Context, _ Attempt) (string, error) {
			client.Enqueue(ctx, name, nil, IdempotencyKey(1))
			client.Enqueue(ctx, name, nil)
			return "", recovering(func() error {
				_, err := client.Once(working, name, returning(""), Scope("work"))
				return err
			})
		})

		// An errgroup leaves its context cancelled.
		group, cancel := context.WithCancel(ctx)
		cancel()
		return sleepAtDepth(group, job, 1000)
	}))
}

func sleepAtDepth(ctx context.Context, job *Job, depth int) error {
	if depth > 0 {
		return sleepAtDepth(ctx, job, depth-1)
	}
	return Sleep(ctx, job, "pause", 0)
}

func TestASuspensionReachesNoErrorHook(t *testing.T) {
	t.Parallel()
	added := runOnStoppingWorker(t, connect(t), 1, time.Hour, func(ctx context.Context, job *Job) error {
		defer Step(ctx, job, "clean-up", returning(""))
		return Reject(Sleep(ctx, job, "pause", time.Hour))
	})
	awaitState(t, added.client, added.ID, "sleeping")
}

func TestSendRefusesValuesThatWouldLoseTheirMeaning(t *testing.T) {
	for _, value := range []any{nil, (*int)(nil), json.RawMessage("null"), []byte("paid"), struct{ id int }{7}} {
		_, err := unreachableClient(t).Job("1-0").Send(t.Context(), "paid", value)
		wants(t, err, ErrInvalid)
	}
}

func TestProgressIsCutToTheServersLimit(t *testing.T) {
	t.Parallel()
	added := startJob(t, connect(t), func(_ context.Context, job *Job) error {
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

func TestADeathOfAnUnreadValueIsReported(t *testing.T) {
	t.Parallel()
	waitForPayment := func(ctx context.Context, job *Job) error {
		_, _, err := WaitFor[bool](ctx, job, "paid", time.Hour)
		return err
	}

	for _, isAckAlone := range []bool{true, false} {
		client, queue := connect(t), unique()
		log := recordLog(client)
		added, err := client.Enqueue(t.Context(), queue, nil)
		check(t, err)
		stopWaiting := startWorker(t, client.Worker(queue, waitForPayment))
		awaitState(t, client, added.ID, "waiting")
		stopWaiting()
		_, err = added.Send(t.Context(), "paid", true)
		check(t, err)

		// A worker that is stopping makes no further receive call for the ack to join.
		ctx, stop := context.WithTimeout(t.Context(), time.Minute)
		skipWait := func(context.Context, *Job) error {
			if isAckAlone {
				stop()
			}
			return nil
		}
		var reported error
		onError := OnError(func(err error, _ *Job) {
			reported = err
			stop()
		})
		check(t, client.Worker(queue, skipWait, onError).Run(ctx))
		stop()

		wants(t, reported, ErrInvalid)
		log.wants(t, "without reading", 1)
	}
}

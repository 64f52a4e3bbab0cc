package tenure

// The parts of the three rules that are specific to Go. tests/clients/conformance covers the others.

import (
	"context"
	"errors"
	"log/slog"
	"net/http"
	"reflect"
	"runtime"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

func TestATransactionEnqueuesOneJobForAKey(t *testing.T) {
	t.Parallel()
	ctx, client, queue := t.Context(), connect(t), unique()
	enqueue := func(key Key) error {
		op := OpEnqueue(queue, nil, IdempotencyKey(key), KeyRetention(time.Hour), MaxAttempts(3))
		_, err := client.Transaction().Then(op).Commit(ctx)
		return err
	}
	check(t, enqueue(7))
	check(t, enqueue(7))
	wants(t, enqueue(""), ErrInvalid)
	var reply struct{ Jobs []*Job }
	check(t, client.Change(ctx, "queues:receive", Fields{"queues": []string{queue}, "max": 5}, &reply))
	if jobs := reply.Jobs; len(jobs) != 1 || jobs[0].Key != "7" || jobs[0].MaxAttempts != 3 {
		t.Fatal(jobs)
	}
}

func TestTheFingerprintOfAStructIsSortedJSON(t *testing.T) {
	t.Parallel()
	got, err := fingerprintBytes(reflect.ValueOf(struct {
		To    string
		Cents int64
	}{"<\u2028\\u2028>", 1<<53 + 1}))
	if string(got) != `{"Cents":9007199254740993,"To":"<`+"\u2028"+`\\u2028>"}` {
		t.Error(string(got), err)
	}
	for _, content := range []any{nil, func() {}, struct{ cents int }{10}} {
		_, err := connect(t).Once(t.Context(), unique(), returning(""), Scope("work"), Fingerprint(content))
		wants(t, err, ErrInvalid)
	}
}

func TestALateReturnCountsUnlessTheHandlerMayHaveGivenUp(t *testing.T) {
	t.Parallel()
	client := connect(t)
	for name, c := range map[string]struct {
		use   func(context.Context)
		state string
	}{
		"nothing": {func(context.Context) {}, "done"},
		"cleanup": {func(ctx context.Context) {
			if lock, err := client.Lock(context.WithoutCancel(ctx), unique()); err == nil {
				lock.Release(ctx)
			}
		}, "done"},
		"err":         {func(ctx context.Context) { ctx.Err() }, "backoff"},
		"cause":       {func(ctx context.Context) { context.Cause(ctx) }, "backoff"},
		"failed call": {func(ctx context.Context) { client.Get(ctx, "a") }, "backoff"},
		"done":        {func(ctx context.Context) { <-ctx.Done() }, "dead"},
		"deadline":    {func(ctx context.Context) { ctx.Deadline() }, "dead"},
		"derived":     {func(ctx context.Context) { context.AfterFunc(ctx, func() {}) }, "dead"},
	} {
		t.Run(name, func(t *testing.T) {
			queue := withLongBackoff(t, client)
			worker := client.Worker(queue, func(ctx context.Context, _ *Job) error {
				<-unobserved(ctx).Done()
				c.use(ctx)
				return nil
			}, JobTimeout(time.Millisecond))
			worker.abandonAfter = time.Hour
			startWorker(t, worker)
			added, err := client.Enqueue(t.Context(), queue, nil)
			check(t, err)
			awaitState(t, client, added.ID, c.state)
		})
	}
}

func TestAReturnAfterTheGracePeriodFollowsTheSameRule(t *testing.T) {
	t.Parallel()
	client := connect(t)
	for want, use := range map[string]func(context.Context){
		"done":  func(context.Context) {},
		"ready": func(ctx context.Context) { ctx.Err() },
		"dead":  func(ctx context.Context) { ctx.Done() },
	} {
		queue := unique()
		added, err := client.Enqueue(t.Context(), queue, nil)
		check(t, err)
		running, stop := context.WithCancel(t.Context())
		check(t, client.Worker(queue, func(ctx context.Context, _ *Job) error {
			_, err := client.Once(ctx, queue, func(ctx context.Context, _ Attempt) (string, error) {
				stop()
				<-unobserved(ctx).Done()
				return "", nil
			}, Scope("work"))
			use(ctx)
			return err
		}, Grace(0)).Run(running))
		awaitState(t, client, added.ID, want)
	}
}

func TestAnAbandonedHandlerThatMayHaveGivenUpIsReported(t *testing.T) {
	t.Parallel()
	client, finish := connect(t), make(chan bool)
	queue := withLongBackoff(t, client)
	worker := client.Worker(queue, func(ctx context.Context, _ *Job) error {
		<-ctx.Done()
		<-finish
		return nil
	}, JobTimeout(time.Millisecond))
	worker.abandonAfter = 0
	startWorker(t, worker)
	added, err := client.Enqueue(t.Context(), queue, nil)
	check(t, err)
	awaitState(t, client, added.ID, "backoff")
	close(finish)
	awaitState(t, client, added.ID, "dead")
}

func newPool(t *testing.T, client *Client) (name string, isFree func() bool) {
	name = unique()
	check(t, client.Pool(name).Create(t.Context(), 1))
	return name, func() bool {
		var reply struct{ Pool struct{ Available string } }
		check(t, client.Read(t.Context(), "pools:get", Fields{"name": name}, &reply))
		return reply.Pool.Available == "1"
	}
}

func TestTheLeasesOfAnAbandonedHandlerExpire(t *testing.T) {
	t.Parallel()
	client, handler := connect(t), &handlerState{onLook: func() {}}
	ctx := callContext{scope: noJob{}, handler: handler}.attachTo(t.Context())
	name, isFree := newPool(t, client)
	shared, err := client.Session(t.Context(), TTL(time.Hour))
	check(t, err)
	sharedLock, err := shared.Lock(ctx, unique())
	check(t, err)
	longLock, err := client.Lock(ctx, unique(), TTL(time.Hour))
	check(t, err)
	lock, err := client.Lock(ctx, name, TTL(renewedTTL))
	check(t, err)
	hold, err := client.Reserve(ctx, name, 1, TTL(time.Second))
	check(t, err)
	_, err = client.Once(ctx, name, func(ctx context.Context, attempt Attempt) (string, error) {
		handler.abandon()
		_, newOnce := client.Once(ctx, unique(), returning(""), Scope("work"))
		_, newHold := client.Reserve(ctx, name, 1)
		_, newLock := client.Lock(ctx, unique())
		_, newSession := client.Session(ctx)
		for _, err := range []error{newOnce, newHold, newLock, newSession,
			attempt.Check(), hold.Check(), longLock.Check(), sharedLock.Check()} {
			wants(t, err, errAbandoned)
		}
		eventually(t, "all have expired", func() bool {
			_, outcome := client.Once(t.Context(), name, returning(""), Scope("work"))
			_, _, holder := client.GetLeader(t.Context(), lock.Name())
			return errors.Is(outcome, ErrNeedsReconcile) && errors.Is(holder, ErrNotFound) && isFree()
		})
		return "late", nil
	}, Scope("work"), TTL(renewedTTL))
	check(t, err)
	if done, err := client.Once(t.Context(), name, returning(""), Scope("work")); done.Result != "late" {
		t.Error(done, err)
	}
	_, err = client.Lock(t.Context(), longLock.Name())
	wants(t, err, ErrHeld)
	check(t, sharedLock.Release(ctx))
	check(t, shared.End(t.Context()))
}

func TestAForgottenHoldExpires(t *testing.T) {
	t.Parallel()
	client := connect(t)
	var kept []*Reservation
	var pools []func() bool
	reserve := func(ctx context.Context) *Reservation {
		name, isFree := newPool(t, client)
		hold, err := client.Reserve(ctx, name, 1, TTL(time.Second))
		check(t, err)
		pools = append(pools, isFree)
		return hold
	}
	reserve(t.Context())
	ctx, cancel := context.WithCancel(t.Context())
	kept = append(kept, reserve(ctx))
	cancel()
	client.Once(t.Context(), unique(), func(ctx context.Context, _ Attempt) (string, error) {
		kept = append(kept, reserve(ctx))
		return "", nil
	}, Scope("work"))
	runtime.GC()
	for _, isFree := range pools {
		eventually(t, "the hold expires", isFree)
	}
	runtime.KeepAlive(kept)
}

func TestLeasesAreRenewedUntilTheirResultsArrive(t *testing.T) {
	t.Parallel()
	c, direct := connectWatched(t, nil), connect(t)
	c.batcher.isDisabled.Store(true)
	c.releaseTimeout = 0
	var isOpen atomic.Bool
	c.intercept = func(_ http.ResponseWriter, request string) bool {
		isResult := strings.Contains(request, ":complete") || strings.Contains(request, ":confirm")
		return isResult && !isOpen.Load()
	}
	name, _ := newPool(t, direct)
	handler := &handlerState{onLook: func() {}}
	handling := callContext{scope: noJob{}, handler: handler}.attachTo(t.Context())
	hold, err := c.Reserve(handling, name, 1, TTL(renewedTTL))
	check(t, err)
	confirmed := make(chan error, 1)
	go func() { confirmed <- hold.Confirm(t.Context()) }()
	ctx, cancel := context.WithCancel(handling)
	_, err = c.Once(ctx, name, func(context.Context, Attempt) (string, error) {
		cancel()
		return "", nil
	}, Scope("work"), TTL(renewedTTL))
	wants(t, err, ErrUnknown)
	eventually(t, "Confirm has begun", hold.lease.isReporting.Load)
	handler.abandon()
	awaitServerTTL(t, direct, renewedTTL)
	check(t, hold.Cancel(ctx)) // does nothing, because the units may have been paid for
	_, err = direct.Once(t.Context(), name, returning(""), Scope("work"))
	wants(t, err, ErrInFlight)
	isOpen.Store(true)
	check(t, <-confirmed)
	_, err = direct.Once(t.Context(), name, returning(""), Scope("work"), Forever)
	check(t, err)
}

func TestARepeatedReservationGivesUpAndLeavesTheFirstAlone(t *testing.T) {
	t.Parallel()
	ctx, client := t.Context(), connect(t)
	name, isFree := newPool(t, client)
	first, err := client.Reserve(ctx, name, 1, IdempotencyKey(7), TTL(time.Hour))
	check(t, err)
	_, err = client.Reserve(ctx, name, 1, IdempotencyKey(7), TTL(time.Second))
	wants(t, err, ErrInFlight)
	if isFree() {
		t.Fatal("the repeat has ended the first hold")
	}
	check(t, first.GiveBack(ctx))
	wants(t, first.Check(), ErrLost)
	keyless, err := client.Reserve(ctx, name, 1)
	check(t, err)
	wants(t, keyless.GiveBack(ctx), ErrInvalid)
}

func TestWorkThatGivesUpInOnceDoesNotCompleteItsJob(t *testing.T) {
	t.Parallel()
	client := connect(t)
	for _, c := range []struct {
		use    func(context.Context)
		state  string
		repeat error
	}{
		{func(ctx context.Context) { ctx.Err() }, "ready", ErrNeedsReconcile},
		{func(ctx context.Context) { ctx.Done() }, "dead", nil},
	} {
		queue := unique()
		added, err := client.Enqueue(t.Context(), queue, nil)
		check(t, err)
		running, stop := context.WithCancel(t.Context())
		check(t, client.Worker(queue, func(ctx context.Context, _ *Job) error {
			_, err := client.Once(ctx, queue, func(ctx context.Context, _ Attempt) (string, error) {
				stop()
				<-unobserved(ctx).Done()
				c.use(ctx)
				return "half", nil
			}, Scope("work"))
			return err
		}, Grace(0)).Run(running))
		awaitState(t, client, added.ID, c.state)
		if _, err := client.Once(t.Context(), queue, returning(""), Scope("work"), Forever); !errors.Is(err, c.repeat) {
			t.Error(c.state, err)
		}
	}
}

func TestWhatAStoppedHandlerLeavesBehindIsAbandoned(t *testing.T) {
	t.Parallel()
	client, name := connect(t), unique()
	_, err := client.Enqueue(t.Context(), name, nil)
	check(t, err)
	var lock *Lock
	running, stop := context.WithCancel(t.Context())
	check(t, client.Worker(name, func(ctx context.Context, _ *Job) error {
		lock, err = client.Lock(ctx, name, TTL(time.Hour))
		stop()
		<-ctx.Done()
		return ctx.Err()
	}, Grace(0)).Run(running))
	check(t, err)
	wants(t, lock.Check(), errAbandoned)
}

func TestARepeatThatGetsADeadJobIsLogged(t *testing.T) {
	t.Parallel()
	ctx, client, queue, log := t.Context(), connect(t), unique(), new(strings.Builder)
	client.log = slog.New(slog.NewTextHandler(log, nil))
	startWorker(t, connect(t).Worker(queue, func(context.Context, *Job) error { return Reject(nil) }))
	for _, isRepeat := range []bool{false, true} {
		added, err := client.Enqueue(ctx, queue, nil, IdempotencyKey(7))
		check(t, err)
		awaitState(t, client, added.ID, "dead")
		if strings.Contains(log.String(), "state=dead") != isRepeat {
			t.Error(isRepeat, log)
		}
	}
}

func TestUnitsAreGivenBackAfterAnOutage(t *testing.T) {
	t.Parallel()
	c, direct := connectWatched(t, nil), connect(t)
	name, isFree := newPool(t, direct)
	hold, err := direct.Reserve(t.Context(), name, 1, IdempotencyKey(7), TTL(time.Hour), Renew(false))
	check(t, err)
	check(t, hold.Confirm(t.Context()))
	var isOpen atomic.Bool
	c.intercept = func(http.ResponseWriter, string) bool { return !isOpen.Load() }
	hold.client, c.timeout, c.releaseTimeout = c.Client, 200*time.Millisecond, 0
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	wants(t, hold.GiveBack(ctx), ErrUnknown)
	isOpen.Store(true)
	eventually(t, "the unit is back", isFree)
}

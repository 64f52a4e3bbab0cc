package tenure

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"
	"time"
)

var errNoStore = &RefusedError{Code: ErrStoreUnavailable}

func beginTestWork(t *testing.T, work begunWork) *begunWork {
	ctx, end := beginWork(t.Context(), work)
	t.Cleanup(end)
	return begunWorkOf(ctx)
}

// retrierIn returns the state of a change with the default timeout.
func retrierIn(t *testing.T, work *begunWork, now time.Duration) *retrier {
	r := unreachableClient(t).newRetrier(t.Context(), request{id: &requestID{}}, work, now)
	return &r
}

// failTries lets each try fail after a simulated second. It returns when the call ends, or an hour.
func failTries(r *retrier, sent bool, err error) time.Duration {
	now := r.began
	for now < time.Hour && r.beginTry(now) > 0 {
		now += time.Second
		r.tryFailed(now, sent, err)
	}
	return now
}

func TestOnlyBegunWorkWaitsAndOnlyForAnOutage(t *testing.T) {
	t.Parallel()
	inJob := beginTestWork(t, begunWork{jobID: "1"})
	stopped := *inJob
	ctx, cancel := context.WithCancel(t.Context())
	stopped.ctx = ctx
	cancel()

	for name, c := range map[string]struct {
		work        *begunWork
		sent        bool
		cause, want error
		lasts       time.Duration
	}{
		"new work":      {nil, true, errNoStore, ErrStoreUnavailable, 5 * time.Second},
		"no store":      {inJob, true, errNoStore, ErrStoreUnavailable, time.Hour},
		"no connection": {inJob, false, io.EOF, ErrUnavailable, time.Hour},
		"a proxy's 502": {inJob, true, notFromTenure(502), ErrUnknown, retryMax + time.Second},
		"a proxy's 401": {inJob, true, notFromTenure(401), ErrUnknown, 5 * time.Second},
		"untrusted":     {inJob, false, &tls.CertificateVerificationError{}, ErrUnavailable, 5 * time.Second},
		"stopped job":   {&stopped, false, io.EOF, ErrUnavailable, 5 * time.Second},
		"once":          {beginTestWork(t, begunWork{}), false, io.EOF, ErrUnavailable, onceWaitMax},
	} {
		r := retrierIn(t, c.work, 0)
		end := failTries(r, c.sent, c.cause)
		if err := r.giveUp(end, nil); end != c.lasts || !errors.Is(err, c.want) {
			t.Errorf("%s: ended after %v with %v", name, end, err)
		}
	}
}

func TestAnUnavailableStoreSaysNothingAboutAnEarlierTry(t *testing.T) {
	t.Parallel()
	r := retrierIn(t, nil, 0)
	r.tryFailed(0, true, io.EOF)
	err := r.giveUp(failTries(r, true, errNoStore), nil)
	wants(t, err, ErrUnknown)
	wants(t, err, ErrStoreUnavailable)
}

func TestALeaseCountsFromTheFirstTryThatMayHaveBeenApplied(t *testing.T) {
	t.Parallel()
	r := retrierIn(t, beginTestWork(t, begunWork{jobID: "1"}), 0)
	for i, err := range []error{errNoStore, io.EOF, io.EOF} {
		now := time.Duration(i) * time.Minute
		r.beginTry(now)
		r.tryFailed(now, true, err)
	}
	if start := r.appliedSince(); start != time.Minute {
		t.Fatal(start)
	}
}

func TestASessionThatIsGrantedLateIsRenewedBeforeItsUse(t *testing.T) {
	t.Parallel()
	client := connect(t)
	var created sessionCreated
	check(t, client.Change(t.Context(), "sessions:create", Fields{"ttl_ms": 600_000}, &created))

	now := bootTime()
	if start, err := client.renewIfLate(t.Context(), created, now-time.Hour); err != nil || start < now {
		t.Fatal(start, err)
	}

	check(t, client.Change(t.Context(), "sessions:end", Fields{"id": created.ID}, nil))
	_, err := client.renewIfLate(t.Context(), created, now-time.Hour)
	wants(t, err, ErrLost)
}

func TestTheCallsOfARequestShareOneLimit(t *testing.T) {
	t.Parallel()
	client := connect(t)
	var first, second time.Duration
	handler := client.Idempotent(func(*http.Request) string { return "ada" }, Service("shop"))(
		http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			client.Once(r.Context(), unique(), func(ctx context.Context, _ Attempt) (string, error) {
				first = failTries(retrierIn(t, begunWorkOf(ctx), 0), false, io.EOF)
				return "", nil
			}, Scope("work"))
			second = failTries(retrierIn(t, begunWorkOf(r.Context()), first), false, io.EOF)
			w.WriteHeader(http.StatusOK)
		}))

	r := httptest.NewRequest("POST", "/pay", nil)
	r.Header.Set("Idempotency-Key", unique())
	handler.ServeHTTP(httptest.NewRecorder(), r)
	if first != requestWaitMax || second != first+time.Second {
		t.Fatal(first, second)
	}
}

func TestAnUnavailableStoreIsTriedAtTheNextMember(t *testing.T) {
	t.Parallel()
	cutOff := startRefusingProxy(t, func(string, string) Code { return ErrStoreUnavailable })
	_, err := connect(t, cutOff, address).Enqueue(t.Context(), unique(), nil)
	check(t, err)
}

func TestACallOfAHandlerOutlastsTheDefaultTimeout(t *testing.T) {
	t.Parallel()
	var tries atomic.Int32
	other, err := New(Options{Endpoints: []string{startRefusingProxy(t, func(string, string) Code {
		if tries.Add(1)%4 != 0 {
			return ErrStoreUnavailable
		}
		return ""
	})}})
	check(t, err)
	other.timeout = time.Millisecond

	added := startJob(t, connect(t), func(ctx context.Context, _ *Job) error {
		child, err := other.Enqueue(ctx, unique(), nil)
		check(t, err)
		wants(t, child.Result(ctx, nil, Wait(time.Millisecond)), ErrInFlight)
		return nil
	})
	check(t, added.Result(t.Context(), nil, Wait(time.Minute)))
}

func TestAContextThatOutlivesItsWorkDoesNotWait(t *testing.T) {
	t.Parallel()
	var kept context.Context
	_, err := connect(t).Once(t.Context(), unique(), func(ctx context.Context, _ Attempt) (string, error) {
		kept = context.WithoutCancel(ctx)
		return "", nil
	}, Scope("work"))
	check(t, err)

	other := unreachableClient(t)
	other.timeout = time.Millisecond
	_, err = other.Get(kept, "key")
	wants(t, err, ErrUnavailable)
}

func TestAnUndecidedOnceUsesAnAttemptOfItsJob(t *testing.T) {
	t.Parallel()
	client, key := connect(t), unique()
	client.Once(t.Context(), key, failing(io.EOF), Scope("work"))

	undecided := Settle(func(context.Context, UnknownAttempt) (Verdict, error) { return Undecided(), nil })
	added := startJob(t, client, func(ctx context.Context, _ *Job) error {
		_, err := client.Once(ctx, key, returning("paid"), Scope("work"), undecided)
		return err
	})
	wantsDead(t, added, "NEEDS_RECONCILE")
}

func TestAWriteOfKeysIsRepeatedOnlyUntilItsLockIsLost(t *testing.T) {
	t.Parallel()
	client := connect(t)
	ctx, end := beginWork(t.Context(), begunWork{jobID: "1"})
	defer end()
	nested, endNested := beginWork(ctx, begunWork{})
	defer endNested()

	wantsEndAfter := func(call string, want time.Duration) {
		t.Helper()
		r := client.newRetrier(nested, request{call: call}, begunWorkOf(nested), 0)
		if got := failTries(&r, false, io.EOF); got != want {
			t.Errorf("%s ended after %v", call, got)
		}
	}

	lock, err := client.Lock(ctx, unique(), TTL(10*time.Minute))
	check(t, err)
	wantsEndAfter("kv:put", time.Hour)

	lock.end(ErrLost)
	wantsEndAfter("kv:put", time.Second)
	wantsEndAfter("queues:enqueue", time.Hour)

	lock.Release(ctx)
	wantsEndAfter("kv:put", time.Hour)
}

func TestAWorkerEndsOnlyIfItsLoginIsRefusedTwice(t *testing.T) {
	t.Parallel()
	var tries atomic.Int32
	client := connect(t, startRefusingProxy(t, func(call, _ string) Code {
		if call == "queues:receive" {
			tries.Add(1)
		}
		return ErrUnauthenticated
	}))

	wants(t, client.Worker(unique(), nil).Run(t.Context()), ErrUnauthenticated)
	if tries.Load() < 2 {
		t.Fatal("the worker did not try again")
	}
}

func TestALongPollAddsItsTimeToTheTimeoutAndToEachTry(t *testing.T) {
	t.Parallel()
	client, poll := unreachableClient(t), request{pollTime: 20 * time.Second}
	hurried, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()

	plain := client.newRetrier(t.Context(), request{}, nil, 0)
	long := client.newRetrier(t.Context(), poll, nil, 0)
	limited := client.newRetrier(hurried, poll, nil, 0)

	if long.left(0) != plain.left(0)+poll.pollTime || long.beginTry(0) != plain.beginTry(0)+poll.pollTime {
		t.Error("the call has", long.left(0), "and its try has", long.beginTry(0))
	}
	if limit := limited.beginTry(0); limit > time.Second {
		t.Error("a try outlasts the caller's deadline:", limit)
	}
}

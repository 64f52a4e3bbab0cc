package tenure

import (
	"context"
	"errors"
	"strings"
	"sync"
	"testing"
	"time"

	"tenure/internal/member"
)

// lockAndContext takes a lock, and returns a context from it that outlasts it.
func lockAndContext(t *testing.T, ctx context.Context, client *Client) (*Lock, context.Context) {
	t.Helper()
	recordLog(client)
	lock, err := client.Lock(ctx, unique(), TTL(time.Hour))
	check(t, err)
	return lock, context.WithoutCancel(lock.Context())
}

// writeInEachWay returns the error of each kind of write.
func writeInEachWay(ctx context.Context, client *Client, options ...FenceOption) []error {
	key := unique()
	var putOptions []PutOption
	for _, option := range options {
		putOptions = append(putOptions, option)
	}

	return []error{
		errorOf(client.Put(ctx, key, "put", putOptions...)),
		errorOf(client.Update(ctx, key, func(Record) (string, error) { return "update", nil }, options...)),
		errorOf(client.Transaction().Then(OpPut(key, "transaction")).Commit(ctx, options...)),
		client.Delete(ctx, key, putOptions...),
	}
}

func TestARefusedWriteNamesItsLockAndTheOptOut(t *testing.T) {
	t.Parallel()
	for want, lose := range map[error]func(*Lock){
		ErrFenced: func(lock *Lock) { forceRelease(t, connect(t), lock) },
		ErrLost:   func(lock *Lock) { loseByClock(lock.session) },
	} {
		lock, ctx := lockAndContext(t, t.Context(), connect(t))
		check(t, errors.Join(writeInEachWay(ctx, connect(t))...))

		lose(lock)

		for _, err := range writeInEachWay(ctx, connect(t)) {
			wants(t, err, want)
			if !strings.Contains(err.Error(), lock.name) || !strings.Contains(err.Error(), "tenure.Unfenced()") {
				t.Fatal(err)
			}
		}
		check(t, errors.Join(writeInEachWay(ctx, connect(t), Unfenced())...))
	}
}

func TestCountersAndKeylessJobsAndHoldsAreFenced(t *testing.T) {
	t.Parallel()
	for want, lose := range map[error]func(*Lock){
		ErrFenced: func(lock *Lock) { forceRelease(t, connect(t), lock) },
		ErrLost:   func(lock *Lock) { loseByClock(lock.session) },
	} {
		client, name := connect(t), unique()
		check(t, client.Pool(name).Create(t.Context(), 1))
		lock, ctx := lockAndContext(t, t.Context(), connect(t))

		lose(lock)

		_, manyErr := client.EnqueueMany(ctx, name, append(keyedJobs(100), NewJob{}))
		wantsOutcomes(t, manyErr, 0, 0, 101)
		for _, err := range []error{
			manyErr,
			errorOf(client.Counter(name).Add(ctx, 1, Max(5))),
			client.Counter(name).Set(ctx, 1),
			errorOf(client.Next(ctx, name, 1)),
			errorOf(client.Enqueue(ctx, name, nil)),
			errorOf(client.Reserve(ctx, name, 1, Wait(time.Hour))),
		} {
			wants(t, err, want)
			if !strings.Contains(err.Error(), "tenure.Unfenced()") {
				t.Fatal(err)
			}
		}
	}
}

func TestUnfencedIsRefusedWhereItWouldHaveNoEffect(t *testing.T) {
	t.Parallel()
	client, ctx, name := connect(t), t.Context(), unique()

	for _, err := range []error{
		errorOf(client.EnqueueMany(ctx, name, []NewJob{{Options: []JobOption{Unfenced()}}})),
		errorOf(client.Transaction().Then(OpEnqueue(name, nil, Unfenced())).Commit(ctx)),
		client.Schedule(name).Put(ctx, "@daily", name, nil, Unfenced()),
	} {
		wants(t, err, ErrInvalid)
	}
}

func TestUnfencedKeepsTheLocksThatACallNames(t *testing.T) {
	t.Parallel()
	client := connect(t)
	lock, ctx := lockAndContext(t, t.Context(), client)

	forceRelease(t, client, lock)

	for _, err := range writeInEachWay(ctx, client, Unfenced(), RequireLock(lock)) {
		wants(t, err, ErrFenced)
	}
}

func TestALockThatIsNamedAndEnclosingIsRequiredOnce(t *testing.T) {
	t.Parallel()
	client := connect(t)
	outer, ctx := lockAndContext(t, t.Context(), client)
	inner, ctx := lockAndContext(t, ctx, client)

	fences, err := client.fencesOf(ctx, []*Lock{inner})

	if len(fences) != 1 || fences[0] != outer {
		t.Fatal(fences, err)
	}
}

func TestALockFencesOnlyItsOwnClusterAndNamespace(t *testing.T) {
	t.Parallel()
	otherCluster, stop, err := member.Start()
	check(t, err)
	defer stop()
	lock, ctx := lockAndContext(t, t.Context(), connect(t))
	explicit := connect(t, startProxy(t).Addr().String())
	explicit.namespace = "default"

	forceRelease(t, connect(t), lock)

	check(t, errorOf(connect(t, otherCluster).Put(ctx, unique(), "x")))
	check(t, errorOf(connectToNewNamespace(t).Put(ctx, unique(), "x")))
	wants(t, errorOf(explicit.Put(ctx, unique(), "x")), ErrFenced)
}

func TestOnlyAReleaseInTimeEndsTheFence(t *testing.T) {
	t.Parallel()
	client := connect(t)
	session, err := client.Session(t.Context(), TTL(time.Hour))
	check(t, err)

	for _, take := range []func() (*Lock, error){
		func() (*Lock, error) { return client.Lock(t.Context(), unique(), TTL(time.Hour)) },
		func() (*Lock, error) { return session.Lock(t.Context(), unique()) },
	} {
		recordLog(client)
		kept, err := take()
		check(t, err)
		lost, err := take()
		check(t, err)

		forceRelease(t, client, lost)
		check(t, kept.Release(t.Context()))
		lost.Release(t.Context())

		check(t, errorOf(client.Put(context.WithoutCancel(kept.Context()), unique(), "x")))
		wants(t, errorOf(client.Put(context.WithoutCancel(lost.Context()), unique(), "x")), ErrLost)
	}
}

func TestAWriteThatTheReleaseOvertakesIsSentAgain(t *testing.T) {
	t.Parallel()
	lock, ctx := lockAndContext(t, t.Context(), connect(t))
	release := sync.OnceValue(func() error { return lock.Release(ctx) })
	writer := connect(t, startRefusingProxy(t, func(call, _ string) Code {
		if call == "kv:put" {
			release()
		}
		return ""
	}))
	key := unique()

	check(t, errorOf(writer.Put(ctx, key, "x")))

	check(t, release())
	if record, err := writer.Get(ctx, key); record.Version != 1 {
		t.Fatal(record, err)
	}
}

func TestTheOutcomeOfOnceIsStoredAfterALoss(t *testing.T) {
	t.Parallel()
	client, key := connect(t), unique()
	lock, ctx := lockAndContext(t, t.Context(), client)
	work := func(ctx context.Context, _ Attempt) (string, error) {
		forceRelease(t, client, lock)
		wants(t, errorOf(client.Put(ctx, key, "x")), ErrFenced)
		return "sent", nil
	}

	for range 2 { // the work would fail the test if it ran again
		check(t, errorOf(client.Once(ctx, key, work, Scope("mail"))))
	}
}

func TestAHandlerDoesNotInheritTheLocksOfItsWorker(t *testing.T) {
	t.Parallel()
	client, queue := connect(t), unique()
	lock, ctx := lockAndContext(t, t.Context(), client)
	forceRelease(t, client, lock)
	check(t, errorOf(client.Enqueue(t.Context(), queue, nil)))
	ctx, stop := context.WithCancel(ctx)
	written := errors.New("the handler has not run")

	check(t, client.Worker(queue, func(ctx context.Context, _ *Job) error {
		defer stop()
		_, written = client.Put(ctx, unique(), "x")
		return nil
	}).Run(ctx))

	check(t, written)
}

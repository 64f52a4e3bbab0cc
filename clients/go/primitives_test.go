package tenure

import (
	"context"
	"errors"
	"testing"
	"time"
)

func TestCountersAndSequences(t *testing.T) {
	t.Parallel()
	ctx, client := t.Context(), connect(t)
	seats := client.Counter("seats")
	check(t, seats.Set(ctx, 1))
	left, err := seats.Add(ctx, -1, Min(0), Max(10))
	check(t, err)
	_, err = seats.Add(ctx, -1, Min(0))
	wants(t, err, ErrConflict)
	if now, err := seats.Get(ctx); err != nil || now != 0 || left != 0 {
		t.Fatal(now, left, err)
	}
	first, err := client.Next(ctx, "invoices", 100)
	check(t, err)
	second, err := client.Next(ctx, "invoices", 1)
	check(t, err)
	if second != first+100 {
		t.Fatal(first, second)
	}
}

func TestTheLastSeatIsSoldOnce(t *testing.T) {
	t.Parallel()
	ctx, client := t.Context(), connect(t)
	check(t, client.Pool("concert").Create(ctx, 2))
	hold, err := client.Reserve(ctx, "concert", 2, TTL(time.Hour))
	check(t, err)
	check(t, hold.Check())
	_, err = client.Reserve(ctx, "concert", 1)
	wants(t, err, ErrHeld)
	leaving, cancel := context.WithTimeout(ctx, 200*time.Millisecond)
	defer cancel()
	_, err = client.Reserve(leaving, "concert", 1, Forever)
	wants(t, err, context.DeadlineExceeded)
	ended, cancel := context.WithCancel(ctx)
	cancel()
	check(t, hold.Cancel(ended))
	hold, err = client.Reserve(ctx, "concert", 2, TTL(time.Hour), Wait(time.Minute)) // the caller that gave up is no longer in the queue
	check(t, err)
	check(t, hold.Confirm(ended))
	check(t, hold.Cancel(ctx)) // as a deferred Cancel would
	_, err = client.Reserve(ctx, "concert", 1, Wait(100*time.Millisecond))
	wants(t, err, ErrTimeoutWaiting)
}

func TestATransactionIsWholeOrNothing(t *testing.T) {
	t.Parallel()
	ctx, client := t.Context(), connect(t)
	lock, err := client.Lock(ctx, "txn")
	check(t, err)
	sold := client.Counter("txn/sold")
	buy := func(buyer string) (bool, error) {
		return client.Transaction().Require(lock).
			If(KeyAbsent("txn/seat"), CounterWithin(sold, Max(199))).
			Then(OpPut("txn/seat", buyer), OpAdd(sold, 1), OpEnqueue("txn/tickets", []byte(buyer)), OpOnce(Effect{"txn": buyer}, Scope("work"), OpDelete("txn/wish"))).
			Else(OpPut("txn/late", buyer)).
			Commit(ctx)
	}
	if won, err := buy("ann"); err != nil || !won {
		t.Fatal(won, err)
	}
	if won, err := buy("bob"); err != nil || won {
		t.Fatal(won, err)
	}
	record, err := client.Get(ctx, "txn/late")
	check(t, err)
	held, err := client.Transaction().If(KeyIs("txn/late", "bob"), KeyAt("txn/late", record.Version)).Commit(ctx)
	if err != nil || !held || record.Value != "bob" {
		t.Fatal(record, held, err)
	}
	var delivered Job
	startWorker(t, client.Worker("txn/tickets", func(ctx context.Context, job *Job) error {
		_, err := client.Transaction().Then(OpAck(job), OpPut("txn/printed", string(job.Payload))).Commit(ctx)
		delivered.ID = job.ID
		return err
	}))
	eventually(t, "the ticket is printed", func() bool { _, err := client.Get(ctx, "txn/printed"); return err == nil })
	check(t, lock.Release(ctx))
	_, err = buy("eve")
	wants(t, err, ErrLost)
}

func TestARevisionDetectsAKeyThatWasCreatedAgain(t *testing.T) {
	t.Parallel()
	ctx, client := t.Context(), connect(t)
	old, err := client.Put(ctx, "recreated", "ann", IfRevision(0))
	check(t, err)
	check(t, client.Delete(ctx, "recreated", IfRevision(old)))
	held, err := client.Transaction().If(KeyAtRevision("recreated", 0)).Then(OpPut("recreated", "bob")).Commit(ctx)
	if err != nil || !held {
		t.Fatal(held, err)
	}
	wants(t, client.Delete(ctx, "recreated", IfRevision(old)), ErrConflict)
	record, err := client.Get(ctx, "recreated")
	check(t, err)
	for revision, want := range map[uint64]bool{0: false, old: false, record.Revision: true} {
		if held, err := client.Transaction().If(KeyAtRevision("recreated", revision)).Commit(ctx); err != nil || held != want {
			t.Error(revision, held, err)
		}
	}
}

func TestKeysEndWithTheirSession(t *testing.T) {
	t.Parallel()
	ctx, client := t.Context(), connect(t)
	session, err := client.Session(ctx, TTL(time.Minute))
	check(t, err)
	_, err = client.Put(ctx, "workers/7", "10.0.0.7", EndsWith(session))
	check(t, err)
	a, err := session.Lock(ctx, "session/a", Permits(1, 2))
	check(t, err)
	b, err := session.Lock(ctx, "session/a", Permits(1, 2))
	check(t, err)
	if len(a.Slots()) != 1 || len(b.Slots()) != 1 || a.Slots()[0] == b.Slots()[0] {
		t.Fatal(a.Slots(), b.Slots())
	}
	check(t, a.Release(ctx))
	check(t, b.Check())
	check(t, session.End(ctx))
	wants(t, b.Check(), ErrLost)
	_, err = client.Get(ctx, "workers/7")
	wants(t, err, ErrNotFound)
}

func TestAnArgumentThatWouldBeIgnoredOrMisreadIsRefused(t *testing.T) {
	t.Parallel()
	client, ctx, name := connect(t), t.Context(), unique()

	for index, err := range []error{
		errorOf(client.Put(ctx, name, "1", IfRevision(5), IfVersion(0))),
		errorOf(client.Lock(ctx, name, Shared(), Permits(1, 2))),
		errorOf(client.Enqueue(ctx, name, nil, MergeUntilDone())),
		errorOf(client.Enqueue(ctx, name, nil, OnDuplicateError())),
		errorOf(client.Enqueue(ctx, name, []byte("5"), MergeKey("lamp"))),
		errorOf(client.Transaction().Then(OpEnqueue(name, []byte("5"), MergeKey("lamp"))).Commit(ctx)),
		errorOf(client.Registry().Register(ctx, "shop", "http://10.0.0.1:80", 80)),
		errorOf(client.Enqueue(ctx, name, nil, ExpireAfter(60))),
		errorOf(client.Enqueue(ctx, name, nil, KeyRetention(time.Hour))),
		errorOf(client.Transaction().Then(OpEnqueue(name, nil, OnDuplicateError())).Commit(ctx)),
		client.Schedule(name).Put(ctx, "@daily", name, nil, MergeUntilDone()),
		client.ConfigureQueue(ctx, name, Backoff(5, 60)),
		client.Worker(name, nil, Grace(30)).Run(ctx),
	} {
		if !errors.Is(err, ErrInvalid) {
			t.Errorf("call %d: %v", index, err)
		}
	}
}

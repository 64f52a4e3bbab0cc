package tenure

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

type limits struct{ Rate int }

func publish(t *testing.T, client *Client, key, content string) {
	t.Helper()
	check(t, client.Change(t.Context(), "configs:publish", Fields{"key": key, "content": content}, nil))
}

func TestSettingsFollowChangesAndKeepWhatCanBeRead(t *testing.T) {
	t.Parallel()
	client := connect(t)
	settings := FollowSettings(t.Context(), client, "follow/limits", limits{Rate: 1})
	if settings.Get().Rate != 1 {
		t.Fatal("without a key the initial settings hold")
	}
	changed := settings.Changed()
	publish(t, client, "follow/limits", `{"rate": 100}`)
	<-changed
	publish(t, client, "follow/limits", `{"rate": "many"}`) // cannot be decoded: the rate is not a number
	publish(t, client, "follow/limits", `{"rate": 300}`)
	eventually(t, "the newest one holds", func() bool { return settings.Get().Rate == 300 })
}

func TestAProgramStartsWithTheLastKnownSettings(t *testing.T) {
	t.Parallel()
	client, file := connect(t), filepath.Join(t.TempDir(), "limits.json")
	publish(t, client, "outage/limits", `{"rate": 100}`)
	if rate := FollowSettings(t.Context(), client, "outage/limits", limits{}, LastKnown(file)).Get().Rate; rate != 100 {
		t.Fatal(rate)
	}
	// Log to a file: unlike a buffer, it is safe to share with goroutines left over from earlier
	// starts.
	log, err := os.Create(file + ".log")
	check(t, err)
	defer log.Close()
	away, err := New(Options{Endpoints: []string{nowhere}, Timeout: 200 * time.Millisecond,
		Logger: slog.New(slog.NewTextHandler(log, nil))})
	check(t, err)
	start := func(key string) int {
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		return FollowSettings(ctx, away, key, limits{Rate: 7}, LastKnown(file)).Get().Rate
	}
	if rate := start("outage/limits"); rate != 100 {
		t.Fatalf("the last known settings are not used: %d", rate)
	}
	if rate := start("another/key"); rate != 7 {
		t.Fatalf("the file of another key is used: %d", rate)
	}
	whole, err := os.ReadFile(file)
	check(t, err)
	for _, damaged := range [][]byte{nil, whole[:len(whole)/2], bytes.Replace(whole, []byte("100}"), []byte("900}"), 1)} {
		check(t, os.WriteFile(file, damaged, 0o600))
		before, _ := os.ReadFile(log.Name())
		rate := start("outage/limits")
		after, _ := os.ReadFile(log.Name())
		if warnings := string(after[len(before):]); rate != 7 || !strings.Contains(warnings, "cannot be read") {
			t.Fatalf("%q gives %d, with the warnings %s", damaged, rate, warnings)
		}
	}
}

func TestAnEffectHappensOnceAcrossCallers(t *testing.T) {
	t.Parallel()
	client, runs := connect(t), atomic.Int32{}
	var all sync.WaitGroup
	for range 10 {
		all.Add(1)
		go func() {
			defer all.Done()
			done, err := client.Once(t.Context(), Effect{"type": "welcome", "to": "a,b=c%"}, func(context.Context, Attempt) (string, error) {
				runs.Add(1)
				time.Sleep(50 * time.Millisecond)
				return "message 55", nil
			}, Wait(time.Minute))
			if err != nil || done.Result != "message 55" {
				t.Error(done, err)
			}
		}()
	}
	all.Wait()
	if runs.Load() != 1 {
		t.Fatalf("%d mails", runs.Load())
	}
}

func TestAFailedEffectCanBeRetried(t *testing.T) {
	t.Parallel()
	ctx, client, failed := t.Context(), connect(t), fmt.Errorf("%w: no route", ErrRetryable)
	var attempts []Attempt
	work := func(end func() error) func(context.Context, Attempt) (string, error) {
		return func(_ context.Context, attempt Attempt) (string, error) {
			attempts = append(attempts, attempt)
			return attempt.EffectKey, end()
		}
	}
	dies := func(effect Effect, options ...OnceOption) {
		defer func() { recover() }()
		client.Once(ctx, effect, work(func() error { panic("the process dies") }), options...)
	}
	succeeds := work(func() error { return nil })

	_, err := client.Once(ctx, Effect{"type": "fails"}, work(func() error { return failed }))
	wants(t, err, failed)
	dies(Effect{"type": "fails"})
	_, err = client.Once(ctx, Effect{"type": "fails"}, succeeds)
	wants(t, err, ErrNeedsReconcile)
	first, second := attempts[0], attempts[1]
	if len(attempts) != 2 || first.EffectKey != second.EffectKey || first.Token >= second.Token || second.Number != 2 {
		t.Fatal(attempts)
	}

	dies(Effect{"type": "retried"}, Retry)
	done, err := client.Once(ctx, Effect{"type": "retried"}, succeeds, Retry)
	check(t, err)
	if !done.Ran || done.Result != attempts[2].EffectKey || done.Result == first.EffectKey {
		t.Fatal(done, attempts)
	}
	dies(Effect{"type": "skipped"}, Skip)
	_, err = client.Once(ctx, Effect{"type": "skipped"}, succeeds, Skip)
	wants(t, err, ErrNeedsReconcile) // a panic is reported, unlike a crash
}

func TestAnEffectIsItsFieldsInAnyOrder(t *testing.T) {
	t.Parallel()
	client := connect(t)
	check(t, client.Change(t.Context(), "idempotency:once", Fields{
		"key": "user=4%2C2,type=a%3Db%25", "result": Fields{"body": "sent"}}, nil))
	twice := func(context.Context, Attempt) (string, error) { panic("it was done before") }
	done, err := client.Once(t.Context(), Effect{"type": "a=b%", "user": "4,2"}, twice)
	if err != nil || done != (Done[string]{Result: "sent"}) {
		t.Fatal(done, err)
	}
	for _, effect := range []Effect{{}, {"type": "welcome", "user": ""}} {
		_, err = client.Once(t.Context(), effect, twice)
		wants(t, err, ErrInvalid)
		_, err = client.Transaction().Then(OpOnce(effect, OpPut("effect", "1"))).Commit(t.Context())
		wants(t, err, ErrInvalid)
	}
	if !strings.Contains(err.Error(), `"user" has an empty value`) {
		t.Fatal(err)
	}
}

func TestAnEffectThatMayHaveHappenedIsNotDoneAgain(t *testing.T) {
	t.Parallel()
	client, effect := connect(t), Effect{"type": "unheard"}
	_, err := client.Once(t.Context(), effect, func(context.Context, Attempt) (string, error) {
		return "", fmt.Errorf("paying: %w", ErrUnknown)
	})
	wants(t, err, ErrUnknown)
	_, err = client.Once(t.Context(), effect, func(context.Context, Attempt) (string, error) { panic("twice") })
	wants(t, err, ErrNeedsReconcile)
}

func TestAnEffectThatWasCutOffIsNotRepeated(t *testing.T) {
	t.Parallel()
	client, effect := connect(t), Effect{"type": "cut-off"}
	ctx, cancel := context.WithCancel(t.Context())
	_, err := client.Once(ctx, effect, func(ctx context.Context, _ Attempt) (string, error) {
		cancel() // like SIGTERM while the payment is in flight
		<-ctx.Done()
		return "", ctx.Err()
	})
	wants(t, err, context.Canceled)
	_, err = client.Once(t.Context(), effect, func(context.Context, Attempt) (string, error) { panic("twice") })
	wants(t, err, ErrNeedsReconcile)
}

func TestAResultThatIsTooLargeDoesNotRepeatTheEffect(t *testing.T) {
	t.Parallel()
	client, effect := connect(t), Effect{"type": "large"}
	large := func(context.Context, Attempt) (string, error) { return strings.Repeat("x", resultMax+1), nil }
	done, err := client.Once(t.Context(), effect, large, Retry)
	if err != nil || !done.Ran || len(done.Result) != resultMax+1 {
		t.Fatal(done.Ran, err)
	}
	_, err = client.Once(t.Context(), effect, large, Retry)
	wants(t, err, ErrResultNotRetained)
}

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
			Then(OpPut("txn/seat", buyer), OpAdd(sold, 1), OpEnqueue("txn/tickets", []byte(buyer)), OpOnce(Effect{"txn": buyer}, OpDelete("txn/wish"))).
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
	started(t, client.Worker("txn/tickets", func(ctx context.Context, job *Job) error {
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

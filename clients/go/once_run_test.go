package tenure

import (
	"context"
	"errors"
	"fmt"
	"math"
	"reflect"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

func returning[T any](result T) func(context.Context, Attempt) (T, error) {
	return func(context.Context, Attempt) (T, error) { return result, nil }
}

type uuid [16]byte

func TestKeysAreTextIntegersOrUUIDs(t *testing.T) {
	type userID int32
	id := uuid{0x8f, 0x14, 15: 0x60}
	for text, key := range map[string]Key{
		"order-7": "order-7", "-7": -7, "7": userID(7), "8": 8.0, "18446744073709551615": uint64(math.MaxUint64),
		"8f140000-0000-0000-0000-000000000060":           id,
		"a=8f140000-0000-0000-0000-000000000060,user=42": Effect{"user": 42, "a": id},
		"code=abc%3D": map[string]string{"code": "abc="},
	} {
		if got, err := KeyText(key); got != text {
			t.Errorf("%v is %q, %v", key, got, err)
		}
	}
}

func TestKeysMadeByMistakeAreRefusedBeforeAnyRequest(t *testing.T) {
	var shared struct {
		Keys []struct {
			Key   string
			Valid bool
		} `json:"once_keys"`
	}
	readExamples(t, &shared)
	for _, one := range shared.Keys {
		if _, err := KeyText(one.Key); (err == nil) != one.Valid {
			t.Errorf("%q: %v", one.Key, err)
		}
	}
	client, id := unreachableClient(t), new(int)
	for _, key := range []Key{nil, id, struct{ ID int }{7}, []string{"a"}, 0.5, math.NaN(), true, uuid{}, Effect{},
		map[string]bool{"a": true}, time.Now(), fmt.Sprint("user-", id), fmt.Sprint("user-", nil)} {
		for _, key := range []Key{key, Effect{"type": "welcome", "user": key}} {
			_, err := client.Once(t.Context(), key, returning(""), Scope(""))
			wants(t, err, ErrInvalid)
		}
	}
}

// twice returns the outcomes of the first and of a later caller.
func twice[T any](t *testing.T, key string, result T) (first, later Done[T], err error) {
	t.Helper()
	client := connect(t)
	first, err = OnceJSON(t.Context(), client, "typed/"+key, returning(result), Scope(""))
	check(t, err)
	later, err = OnceJSON(t.Context(), client, "typed/"+key, returning(result), Scope(""))
	if !first.Ran || later.Ran {
		t.Fatal(key, first.Ran, later.Ran)
	}
	return first, later, err
}

func keeps[T any](t *testing.T, key string, result T) {
	t.Helper()
	first, later, err := twice(t, key, result)
	if err != nil || !reflect.DeepEqual(first.Result, result) || !reflect.DeepEqual(later.Result, result) {
		t.Errorf("%s: %#v, then %#v, %v", key, first, later, err)
	}
}

func TestAResultKeepsItsType(t *testing.T) {
	t.Parallel()
	type receipt struct {
		ID   int64
		Paid time.Time
	}
	keeps(t, "struct", receipt{math.MaxInt64, time.Unix(7, 0).UTC()})
	keeps(t, "time", time.Unix(7, 0).UTC())
	keeps(t, "pointer", (*receipt)(nil))
	keeps(t, "nothing", struct{}{})
	keeps(t, "bytes", []byte("42"))
	keeps(t, "binary", "\xff")
	for i, value := range []any{"42", 42.0, "", nil, []byte("42"), map[string]any{"a": []any{true}}} {
		keeps(t, fmt.Sprint(i), value)
	}
	if first, later, _ := twice[any](t, "decoded", 7); first.Result != 7.0 || later.Result != 7.0 {
		t.Error(first, later)
	}
	_, err := OnceJSON(t.Context(), connect(t), "typed/struct", returning(7), Scope(""))
	if err == nil || !strings.Contains(err.Error(), "was done before") {
		t.Error(err)
	}
}

func TestAResultThatJSONWouldLoseIsNotStored(t *testing.T) {
	t.Parallel()
	for i, value := range []any{math.Inf(1), make(chan int), int64(math.MaxInt64), struct{ id int }{7}, errors.New("x")} {
		first, _, err := twice(t, fmt.Sprint("lost-", i), value)
		if first.Result != value || !errors.Is(err, ErrResultNotRetained) {
			t.Error(value, first, err)
		}
	}
}

func TestAStoredFailureIsAnError(t *testing.T) {
	t.Parallel()
	client := connect(t)
	for output, kept := range map[string]string{"no such table": "no such table", strings.Repeat("x", resultMax+1): ""} {
		key := fmt.Sprint("failed-", len(output))
		o := defaultWorkOptions()
		o.ttl = time.Hour
		a, _, err := client.begin(t.Context(), t.Context(), Fields{"key": key}, nil, o)
		check(t, err)
		check(t, a.end(t.Context(), "fail", Fields{"final": Fields{"status": 3, "body": output}}))
		_, err = client.Once(t.Context(), key, returning("done"), Scope(""))
		var failed *FailedError
		if !errors.As(err, &failed) || *failed != (FailedError{Key: key, Status: 3, Message: kept}) {
			t.Error(err)
		}
	}
}

func TestALongerRetentionExtendsARecord(t *testing.T) {
	t.Parallel()
	client := connect(t)
	days := func(key string) int64 {
		var reply struct {
			Record struct {
				Remaining int64 `json:"remaining_ms,string"`
			}
		}
		check(t, client.Read(t.Context(), "idempotency:get", Fields{"key": key}, &reply))
		return int64(millis(reply.Record.Remaining).Round(24*time.Hour) / (24 * time.Hour))
	}
	for _, c := range []struct {
		options []OnceOption
		days    int64
	}{{[]OnceOption{Retention(48 * time.Hour)}, 2}, {nil, 2}, {[]OnceOption{RetainForever}, 36525}} {
		_, err := client.Once(t.Context(), "retained", returning(""), append(c.options, Scope(""))...)
		if err != nil || days("retained") != c.days {
			t.Error(c, err, days("retained"))
		}
	}
	_, err := client.Transaction().Then(OpOnceFor(RetainForever, "retained-op", Scope(""), OpPut("retained", "1"))).Commit(t.Context())
	if err != nil || days("retained-op") != 36525 {
		t.Error(err)
	}
	_, err = client.Once(t.Context(), "retained", returning(""), Scope(""), Retention(30))
	wants(t, err, ErrInvalid)
}

func TestAnEffectHappensOnceAcrossCallers(t *testing.T) {
	t.Parallel()
	client, runs := connect(t), atomic.Int32{}
	var all sync.WaitGroup
	for range 10 {
		all.Go(func() {
			done, err := client.Once(t.Context(), Effect{"type": "welcome", "to": "a,b=c%"}, func(context.Context, Attempt) (string, error) {
				runs.Add(1)
				time.Sleep(50 * time.Millisecond)
				return "message 55", nil
			}, Scope(""), Wait(time.Minute))
			if err != nil || done.Result != "message 55" {
				t.Error(done, err)
			}
		})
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
		client.Once(ctx, effect, work(func() error { panic("the process dies") }), append(options, Scope(""))...)
	}
	succeeds := work(func() error { return nil })

	_, err := client.Once(ctx, Effect{"type": "fails"}, work(func() error { return failed }), Scope(""))
	wants(t, err, failed)
	dies(Effect{"type": "fails"})
	_, err = client.Once(ctx, Effect{"type": "fails"}, succeeds, Scope(""))
	wants(t, err, ErrNeedsReconcile)
	first, second := attempts[0], attempts[1]
	if len(attempts) != 2 || first.EffectKey != second.EffectKey || first.Token >= second.Token || second.Number != 2 {
		t.Fatal(attempts)
	}

	dies(Effect{"type": "retried"}, Retry)
	done, err := client.Once(ctx, Effect{"type": "retried"}, succeeds, Scope(""), Retry)
	check(t, err)
	if !done.Ran || done.Result != attempts[2].EffectKey || done.Result == first.EffectKey {
		t.Fatal(done, attempts)
	}
	dies(Effect{"type": "skipped"}, Skip)
	_, err = client.Once(ctx, Effect{"type": "skipped"}, succeeds, Scope(""), Skip)
	wants(t, err, ErrNeedsReconcile) // a panic is reported, unlike a crash
}

func TestAnEffectIsItsFieldsInAnyOrder(t *testing.T) {
	t.Parallel()
	client := connect(t)
	check(t, client.Change(t.Context(), "idempotency:once", Fields{
		"key": "user=4%2C2,type=a%3Db%25", "result": Fields{"body": "sent"}}, nil))
	twice := func(context.Context, Attempt) (string, error) { panic("it was done before") }
	done, err := client.Once(t.Context(), Effect{"type": "a=b%", "user": "4,2"}, twice, Scope(""))
	if err != nil || done != (Done[string]{Result: "sent"}) {
		t.Fatal(done, err)
	}
	for _, effect := range []Effect{{}, {"type": "welcome", "user": ""}} {
		_, err = client.Once(t.Context(), effect, twice, Scope(""))
		wants(t, err, ErrInvalid)
		_, err = client.Transaction().Then(OpOnce(effect, Scope(""), OpPut("effect", "1"))).Commit(t.Context())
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
	}, Scope(""))
	wants(t, err, ErrUnknown)
	_, err = client.Once(t.Context(), effect, func(context.Context, Attempt) (string, error) { panic("twice") }, Scope(""))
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
	}, Scope(""))
	wants(t, err, context.Canceled)
	_, err = client.Once(t.Context(), effect, func(context.Context, Attempt) (string, error) { panic("twice") }, Scope(""))
	wants(t, err, ErrNeedsReconcile)
}

func TestAResultThatIsTooLargeDoesNotRepeatTheEffect(t *testing.T) {
	t.Parallel()
	client, effect := connect(t), Effect{"type": "large"}
	large := func(context.Context, Attempt) (string, error) { return strings.Repeat("x", resultMax+1), nil }
	done, err := client.Once(t.Context(), effect, large, Scope(""), Retry)
	if err != nil || !done.Ran || len(done.Result) != resultMax+1 {
		t.Fatal(done.Ran, err)
	}
	_, err = client.Once(t.Context(), effect, large, Scope(""), Retry)
	wants(t, err, ErrResultNotRetained)
}

func TestARefundDoesNotGetTheReceiptOfItsCharge(t *testing.T) {
	t.Parallel()
	client, order := connect(t), unique()
	work := func(_ context.Context, attempt Attempt) (string, error) { return attempt.EffectKey, nil }

	charge, err := client.Once(t.Context(), order, work, Scope("charge"))
	check(t, err)
	refund, err := client.Once(t.Context(), order, work, Scope("refund"))
	check(t, err)
	repeat, err := client.Once(t.Context(), order, forbidden(t), Scope("charge"))
	check(t, err)

	if !refund.Ran || refund.Result == charge.Result || repeat.Result != charge.Result {
		t.Fatal(charge, refund, repeat)
	}
}

func TestATransactionRunsOnceInEachScope(t *testing.T) {
	t.Parallel()
	client, order := connect(t), unique()
	runs := client.Counter(order)

	for _, scope := range []Scope{"charge", "refund", "charge"} {
		_, err := client.Transaction().Then(OpOnce(order, scope, OpAdd(runs, 1))).Commit(t.Context())
		check(t, err)
	}

	if count, err := runs.Get(t.Context()); count != 2 {
		t.Fatal(count, err)
	}
}

func TestWorkWithoutAScopeIsRefusedBeforeAnyRequest(t *testing.T) {
	t.Parallel()

	_, err := unreachableClient(t).Once(t.Context(), "order-48", forbidden(t))

	wants(t, err, ErrInvalid)
	if !strings.Contains(err.Error(), `has run before, pass tenure.Scope("")`) {
		t.Fatal(err)
	}
}

func TestTheEmptyScopeFindsWorkThatBeganWithoutAScope(t *testing.T) {
	t.Parallel()
	client, key := connect(t), unique()
	effectKey := abandonRecord(t, Fields{"key": key})
	work := func(_ context.Context, attempt Attempt) (string, error) { return attempt.EffectKey, nil }

	done, err := client.Once(t.Context(), key, work, Scope(""), Retry)

	if done.Result != effectKey {
		t.Fatal(done, effectKey, err)
	}
}

// abandonRecord leaves a record with an unknown outcome that allows a retry, and returns its effect
// key.
func abandonRecord(t *testing.T, name Fields) string {
	t.Helper()
	client := connect(t)

	var reply beginResponse
	check(t, client.Change(t.Context(), "idempotency:begin", name.with(Fields{"on_unknown": Retry}), &reply))
	failure := name.with(Fields{"attempt": reply.Granted.Attempt, "unknown": true})
	check(t, client.Change(t.Context(), "idempotency:fail", failure, nil))
	return reply.Granted.Key
}

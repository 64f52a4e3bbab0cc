package tenure

// What AddToOutbox does without a database. recipes/outbox-postgres has the tests with real drivers.

import (
	"context"
	"database/sql"
	"reflect"
	"strings"
	"testing"
	"time"
)

// recordingTx records the last statement instead of running it.
type recordingTx struct {
	statement string
	values    []any
}

func (r *recordingTx) ExecContext(_ context.Context, statement string, values ...any) (sql.Result, error) {
	r.statement, r.values = statement, values
	return nil, nil
}

func (*recordingTx) Commit() error { panic("AddToOutbox must not commit") }

func TestEachDatabaseGetsItsOwnPlaceholders(t *testing.T) {
	client, tx := unreachableClient(t), new(recordingTx)

	for _, database := range []struct {
		tx           OutboxTx
		placeholders string
	}{{PostgresTx(tx), "$1, $2, $3, $4"}, {MySQLTx(tx), "?, ?, ?, ?"}, {SQLiteTx(tx), "?, ?, ?, ?"}} {
		check(t, client.AddToOutbox(t.Context(), database.tx, "mails", nil, Delay(0)))

		want := "insert into tenure_outbox (queue, payload, job_key, options) values (" + database.placeholders + ")"
		if tx.statement != want || !reflect.DeepEqual(tx.values, []any{"mails", "", nil, nil}) {
			t.Errorf("got %s with %#v", tx.statement, tx.values)
		}
	}
}

func TestTheOutboxRefusesABadJobBeforeItTouchesTheDatabase(t *testing.T) {
	client, tx := unreachableClient(t), new(recordingTx)
	add := func(queue, payload string, options ...JobOption) error {
		return client.AddToOutbox(t.Context(), PostgresTx(tx), queue, []byte(payload), options...)
	}

	for message, errs := range map[string][]error{
		"1 to 255 bytes":    {add("", ""), add(strings.Repeat("ü", 128), ""), add("a\x00", "")},
		"UTF-8 text":        {add("mails", "\xff"), add("mails", "a\x00")},
		"256 KiB":           {add("mails", strings.Repeat("a", 256<<10+1))},
		"At and Delay":      {add("mails", "", At(time.Now()), Delay(time.Hour))},
		"at least 7 days":   {add("mails", "", KeyRetention(7*24*time.Hour-time.Second))},
		"-8 to 7":           {add("mails", "", Priority(-9)), add("mails", "", Priority(8))},
		"1 to 1,000":        {add("mails", "", MaxAttempts(0)), add("mails", "", MaxAttempts(1001))},
		"cannot store":      {add("mails", "", Fields{"colour": "red"}), add("mails", "", Fields{"ttl_ms": "5"})},
		"key":               {add("mails", "", IdempotencyKey(""))},
		"OutboxTx is empty": {client.AddToOutbox(t.Context(), OutboxTx{}, "mails", nil)},
		"use IdempotencyKey": {
			add("mails", "", MergeKey("index")), add("mails", "", IdempotencyKey(7), OnDuplicateError()),
		},
	} {
		for _, err := range errs {
			wants(t, err, ErrInvalid)
			if !strings.Contains(err.Error(), message) {
				t.Errorf("%q is not in: %v", message, err)
			}
		}
	}
	if tx.statement != "" {
		t.Fatalf("a row was inserted: %#v", tx.values)
	}
}

func TestTheOutboxIsRefusedAfterAnAttemptHasEnded(t *testing.T) {
	t.Parallel()
	client, tx, errs := connect(t), new(recordingTx), make(chan error, 1)

	startJob(t, client, func(ctx context.Context, job *Job) error {
		Step(ctx, job, "charge", func(context.Context, Attempt) (string, error) { return "", errDeclined }, Retry)
		errs <- client.AddToOutbox(ctx, PostgresTx(tx), unique(), nil)
		return nil
	})

	err := <-errs
	if err == nil || !strings.Contains(err.Error(), "the attempt has ended") || tx.statement != "" {
		t.Fatalf("got %v, and ran %q", err, tx.statement)
	}
}

func TestAKeyInTheOutboxMustNotPrecedeAWait(t *testing.T) {
	t.Parallel()
	client := connect(t)

	added := startJob(t, client, func(ctx context.Context, job *Job) error {
		client.AddToOutbox(ctx, PostgresTx(new(recordingTx)), "mails", nil, IdempotencyKey(7))
		return Sleep(ctx, job, "pause", 0)
	})

	wantsDead(t, added, "`AddToOutbox` with a key outside of a step")
}

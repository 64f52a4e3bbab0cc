package main

// The tests of AddToOutbox with real drivers. They are in this module because the client's own has
// no dependencies. ../postgres_linux_test.go starts PostgreSQL, Tenure and the relay, and runs them.

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"os"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
	_ "github.com/jackc/pgx/v5/stdlib"

	"tenure"
	"tenure/internal/member"
)

const traceparent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"

// fixedTracer has a trace context only inside the span of a send.
type fixedTracer struct{ tenure.Tracer }

type sendSpan struct{}

func (fixedTracer) StartSend(ctx context.Context, _ string) (context.Context, func(string, error)) {
	return context.WithValue(ctx, sendSpan{}, true), func(string, error) {}
}

func (fixedTracer) TraceContext(ctx context.Context) (string, string) {
	if ctx.Value(sendSpan{}) == nil {
		return "", ""
	}
	return traceparent, "shop=1"
}

// fixture has a client and a database. The queue of a test has the name of the test.
type fixture struct {
	*testing.T
	client *tenure.Client
	db     *sql.DB
}

func start(t *testing.T) fixture {
	if os.Getenv("DATABASE_URL") == "" {
		t.Fatal("run this test with `go test -run OutboxPostgres` in the parent directory")
	}

	client, err := tenure.New(tenure.Options{Timeout: member.Timeout, Tracer: fixedTracer{}})
	check(t, err)
	t.Cleanup(client.Close)

	db, err := sql.Open("pgx", os.Getenv("DATABASE_URL"))
	check(t, err)
	t.Cleanup(func() { db.Close() })
	return fixture{t, client, db}
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// add adds a job in a transaction that it leaves open.
func (f fixture) add(payload string, options ...tenure.JobOption) *sql.Tx {
	f.Helper()
	tx, err := f.db.Begin()
	check(f.T, err)

	check(f.T, f.client.AddToOutbox(f.Context(), tenure.PostgresTx(tx), f.Name(), []byte(payload), options...))
	return tx
}

func (f fixture) number(query string, values ...any) (number int64) {
	f.Helper()
	check(f.T, f.db.QueryRow(query, values...).Scan(&number))
	return number
}

// relayed waits until the relay has sent all rows of a queue, and returns its jobs.
func (f fixture) relayed(queue string) []tenure.Fields {
	f.Helper()
	deadline := time.Now().Add(member.Timeout)
	for f.number("select count(*) from tenure_outbox where queue = $1", queue) > 0 {
		if time.Now().After(deadline) {
			f.Fatalf("the relay has not sent the rows of %s", queue)
		}
		time.Sleep(10 * time.Millisecond)
	}

	var reply struct{ Jobs []tenure.Fields }
	check(f.T, f.client.Change(f.Context(), "queues:receive", tenure.Fields{"queues": []string{queue}, "max": 10}, &reply))
	return reply.Jobs
}

func (f fixture) wantsOneJob(want tenure.Fields) {
	f.Helper()
	jobs := f.relayed(f.Name())
	if len(jobs) != 1 {
		f.Fatalf("expected one job, found %v", jobs)
	}

	for name, value := range want {
		if fmt.Sprint(jobs[0][name]) != fmt.Sprint(value) {
			f.Errorf("%s is not %v in %v", name, value, jobs[0])
		}
	}
}

// wantsShipment ignores other jobs, because the recipe and the guide share their queue.
func (f fixture) wantsShipment(order string) {
	f.Helper()
	jobs := f.relayed("shipments")

	if !slices.ContainsFunc(jobs, func(job tenure.Fields) bool { return job["payload"] == order }) {
		f.Fatalf("the order %s has no job in %v", order, jobs)
	}
}

func TestOnlyACommittedRowBecomesAJob(t *testing.T) {
	f := start(t)

	check(t, f.add("rolled back").Rollback())
	check(t, f.add("committed ✓").Commit())

	f.wantsOneJob(tenure.Fields{"payload": "committed ✓"})
}

func TestTwoRowsWithOneKeyBecomeOneJob(t *testing.T) {
	f := start(t)

	check(t, f.add("43", tenure.IdempotencyKey(43)).Commit())
	check(t, f.add("43", tenure.IdempotencyKey(43)).Commit())

	f.wantsOneJob(tenure.Fields{"key": "43"})
}

func TestEveryOptionAndTheTraceReachTheJob(t *testing.T) {
	f := start(t)
	const day = 24 * time.Hour

	tx := f.add("43", tenure.IdempotencyKey("order-43"), tenure.KeyRetention(8*day), tenure.At(time.Now()),
		tenure.Priority(-8), tenure.Group("ada"), tenure.Tenant("shop"), tenure.MaxAttempts(1000),
		tenure.Visibility(time.Hour), tenure.Retention(2*day), tenure.ExpireAfter(3*day),
		tenure.Headers(map[string]string{"language": "de"}))
	var options string
	check(t, tx.QueryRow("select options from tenure_outbox where queue = $1", t.Name()).Scan(&options))
	check(t, tx.Commit())

	f.wantsOneJob(tenure.Fields{
		"key": "order-43", "priority": -8, "group": "ada", "tenant": "shop", "max_attempts": 1000,
		"visibility_ms": 3600000,
		"headers":       map[string]string{"language": "de"}, "traceparent": traceparent, "tracestate": "shop=1",
	})
	// The API does not show these three on a job.
	if !strings.Contains(options, `"retention_ms":172800000,"key_retention_ms":691200000,"ttl_ms":259200000`) {
		t.Fatal(options)
	}
}

func TestARowIsDueAtItsTimeOrAfterItsDelay(t *testing.T) {
	f := start(t)
	const twoYears = 730 * 24 * time.Hour

	earliest := time.Now().Add(twoYears)
	check(t, f.add("at", tenure.At(earliest)).Commit())
	check(t, f.add("delay", tenure.Delay(twoYears)).Commit())
	latest := time.Now().Add(twoYears)

	const query = "select send_at_unix_ms from tenure_outbox where queue = $1 and payload = $2"
	at, delayed := f.number(query, t.Name(), "at"), f.number(query, t.Name(), "delay")
	if at != earliest.UnixMilli() || delayed < at || delayed > latest.UnixMilli() {
		t.Fatalf("the rows are due at %d and %d, instead of %d", at, delayed, earliest.UnixMilli())
	}
}

func TestATransactionThatHasEndedIsRefused(t *testing.T) {
	f := start(t)
	tx := f.add("")
	check(t, tx.Rollback())

	err := f.client.AddToOutbox(t.Context(), tenure.PostgresTx(tx), t.Name(), nil)

	if !errors.Is(err, sql.ErrTxDone) {
		t.Fatal(err)
	}
}

func TestAPoolOrAConnectionDoesNotCompile(t *testing.T) {
	for _, adapter := range []any{tenure.PostgresTx, tenure.MySQLTx, tenure.SQLiteTx, tenure.PgxTx[pgconn.CommandTag]} {
		parameter := reflect.TypeOf(adapter).In(0)

		for _, handle := range []any{new(sql.DB), new(sql.Conn), new(pgx.Conn), new(pgxpool.Pool), new(pgxpool.Conn)} {
			if reflect.TypeOf(handle).AssignableTo(parameter) {
				t.Errorf("%T passes for %v", handle, parameter)
			}
		}
	}
}

func TestTheGuideShowsTheTestedCode(t *testing.T) {
	guide, err := os.ReadFile("../../../../docs/guides/outbox.md")
	check(t, err)
	source, err := os.ReadFile("outbox_test.go")
	check(t, err)

	snippets := regexp.MustCompile("(?s)```go\n(.*?)```").FindAllStringSubmatch(string(guide), -1)

	if len(snippets) == 0 {
		t.Fatal("the guide has no Go code")
	}
	for _, snippet := range snippets {
		if !strings.Contains(string(source), snippet[1]) {
			t.Errorf("no test runs this code:\n%s", snippet[1])
		}
	}
}

func TestTheGuideWithDatabaseSQL(t *testing.T) {
	f := start(t)

	check(t, placeOrder(t.Context(), f.client, f.db, "sql-1"))

	f.wantsShipment("sql-1")
}

func TestAnOrderWithPgxIsShipped(t *testing.T) {
	f := start(t)
	pool, err := pgxpool.New(t.Context(), os.Getenv("DATABASE_URL"))
	check(t, err)
	defer pool.Close()

	check(t, placeOrderWithPgx(t.Context(), f.client, pool, "pgx-1"))

	f.wantsShipment("pgx-1")
}

func placeOrder(ctx context.Context, client *tenure.Client, db *sql.DB, order string) error {
	tx, err := db.BeginTx(ctx, nil)
	if err != nil {
		return err
	}
	defer tx.Rollback()

	if _, err := tx.ExecContext(ctx, "insert into orders values ($1)", order); err != nil {
		return err
	}
	err = client.AddToOutbox(ctx, tenure.PostgresTx(tx), "shipments", []byte(order))
	if err != nil {
		return err
	}
	return tx.Commit()
}

func placeOrderWithPgx(ctx context.Context, client *tenure.Client, pool *pgxpool.Pool, order string) error {
	return pgx.BeginFunc(ctx, pool, func(tx pgx.Tx) error {
		if _, err := tx.Exec(ctx, "insert into orders values ($1)", order); err != nil {
			return err
		}
		return client.AddToOutbox(ctx, tenure.PgxTx(tx), "shipments", []byte(order))
	})
}

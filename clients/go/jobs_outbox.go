package tenure

// The outbox: a table in the caller's database. `tenure relay` turns its committed rows into jobs.
//
// No server sees a row while the caller can still roll back, so this file checks the likely
// mistakes itself. The relay marks any other bad row as refused.

import (
	"bytes"
	"context"
	"database/sql"
	"encoding/json"
	"fmt"
	"strings"
	"time"
	"unicode/utf8"
)

const (
	// outboxCall is the name by which a handler's scope knows AddToOutbox.
	outboxCall = "outbox:add"

	queueNameMax = 255
	// outboxKeyRetentionMin is how long a key must catch a row that the relay sends again.
	outboxKeyRetentionMin = 7 * 24 * time.Hour
)

// OutboxTx is a transaction in your database. Make one with PostgresTx, MySQLTx, SQLiteTx or PgxTx.
type OutboxTx struct {
	exec       func(ctx context.Context, statement string, values ...any) error
	isNumbered bool // its placeholders are $1, $2 and so on, instead of ?
}

// SQLTx is a *sql.Tx, or a wrapper such as *sqlx.Tx. A *sql.DB has no Commit, so it is not an SQLTx.
type SQLTx interface {
	// ExecContext inserts the row.
	ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error)
	// Commit is never called. It only shows that this is a transaction.
	Commit() error
}

// PostgresTx passes a database/sql transaction in PostgreSQL to AddToOutbox.
func PostgresTx(tx SQLTx) OutboxTx {
	return OutboxTx{exec: withoutResult(tx.ExecContext), isNumbered: true}
}

// MySQLTx passes a database/sql transaction in MySQL or MariaDB to AddToOutbox.
func MySQLTx(tx SQLTx) OutboxTx { return OutboxTx{exec: withoutResult(tx.ExecContext)} }

// SQLiteTx passes a database/sql transaction in SQLite to AddToOutbox.
func SQLiteTx(tx SQLTx) OutboxTx { return OutboxTx{exec: withoutResult(tx.ExecContext)} }

// PgxTx passes a pgx.Tx to AddToOutbox. A connection or a pool does not compile.
func PgxTx[CommandTag any](tx interface {
	Exec(ctx context.Context, sql string, args ...any) (CommandTag, error)
	Commit(ctx context.Context) error
}) OutboxTx {
	return OutboxTx{exec: withoutResult(tx.Exec), isNumbered: true}
}

// AddToOutbox adds a job to the table tenure_outbox, inside your transaction. If you commit,
// `tenure relay` enqueues the job. The call makes no request to Tenure: it uses only the client's
// Tracer.
//
// The payload must be UTF-8 text without NUL. The options are those of Enqueue, but Delay and At
// may be more than 366 days ahead, and ExpireAfter counts from that time. MergeKey, MergeUntilDone,
// the OnDuplicate options and a KeyRetention under 7 days are ErrInvalid.
func (c *Client) AddToOutbox(
	ctx context.Context, tx OutboxTx, queue string, payload []byte, options ...JobOption,
) (err error) {
	if tx.exec == nil {
		return invalid("the OutboxTx is empty: make it with PostgresTx, MySQLTx, SQLiteTx or PgxTx")
	}
	o, err := collect(options)
	if err != nil {
		return err
	}
	job, err := o.job(payload)
	if err != nil {
		return err
	}

	defer observeFailure(ctx, &err)
	ctx, endSpan := c.tracer.StartSend(unobserved(ctx), queue)
	defer func() { endSpan("", err) }()

	row, err := newOutboxRow(queue, payload, c.traceContext(ctx).addToJob(job))
	if err != nil {
		return err
	}
	if err := callContextOf(ctx).scope.admitCall(outboxCall, Fields{"queue": queue, "key": job["key"]}); err != nil {
		return err
	}
	return tx.insert(ctx, row)
}

// outboxRow holds the columns of a row.
type outboxRow struct {
	queue, payload  string
	jobKey, options any   // a string, or nil for NULL
	sendAtUnixMs    int64 // 0 selects the database's clock
}

// outboxJob holds the fields of a new job that a row can carry.
type outboxJob struct {
	Payload     string `json:"payload"`
	Key         string `json:"key"`
	DelayMs     *int64 `json:"delay_ms"`
	RunAtUnixMs *int64 `json:"run_at_unix_ms"`
	outboxOptions
}

// outboxOptions is the column `options`. The relay refuses a row with any other field.
type outboxOptions struct {
	Priority       int               `json:"priority,omitempty"`
	Group          string            `json:"group,omitempty"`
	Tenant         string            `json:"tenant,omitempty"`
	MaxAttempts    *int              `json:"max_attempts,omitempty"`
	VisibilityMs   *uint64           `json:"visibility_ms,omitempty"`
	RetentionMs    *uint64           `json:"retention_ms,omitempty"`
	KeyRetentionMs *int64            `json:"key_retention_ms,omitempty"`
	TTLMs          *uint64           `json:"ttl_ms,omitempty"`
	Headers        map[string]string `json:"headers,omitempty"`
	Traceparent    string            `json:"traceparent,omitempty"`
	Tracestate     string            `json:"tracestate,omitempty"`
}

func newOutboxRow(queue string, payload []byte, fields Fields) (row outboxRow, err error) {
	switch {
	case queue == "" || len(queue) > queueNameMax || strings.ContainsRune(queue, 0):
		return row, invalid("queue names must be 1 to %d bytes long and cannot contain NUL", queueNameMax)
	case len(payload) > payloadMax:
		return row, payloadTooLarge(payload)
	case !utf8.Valid(payload) || bytes.ContainsRune(payload, 0):
		return row, invalid("a payload in the outbox must be UTF-8 text without NUL: encode it, as with base64")
	}

	job, err := parseOutboxJob(fields)
	if err != nil {
		return row, err
	}
	if err := job.check(); err != nil {
		return row, err
	}

	row = outboxRow{queue: queue, payload: job.Payload, sendAtUnixMs: job.sendAtUnixMs()}
	if job.Key != "" {
		row.jobKey = job.Key
	}

	options, err := json.Marshal(job.outboxOptions)
	if string(options) != "{}" {
		row.options = string(options)
	}
	return row, err
}

// parseOutboxJob goes through JSON, because the option Fields can set any field to any type.
func parseOutboxJob(fields Fields) (job outboxJob, err error) {
	if fields["merge_key"] != nil || fields["merge_scope"] != nil || fields["on_duplicate"] != nil {
		return job, invalid("the outbox does not support MergeKey, MergeUntilDone or the OnDuplicate options, " +
			"because the relay may send a row twice: use IdempotencyKey")
	}

	text, err := json.Marshal(fields)
	if err == nil {
		decoder := json.NewDecoder(bytes.NewReader(text))
		decoder.DisallowUnknownFields()
		err = decoder.Decode(&job)
	}
	if err != nil {
		return job, invalid("the outbox cannot store an option: %v", err)
	}
	return job, nil
}

func (j outboxJob) check() error {
	switch {
	case j.DelayMs != nil && j.RunAtUnixMs != nil:
		return invalid("a job cannot have both At and Delay: remove one of them")
	case j.KeyRetentionMs != nil && *j.KeyRetentionMs < outboxKeyRetentionMin.Milliseconds():
		return invalid("a KeyRetention in the outbox must be at least 7 days, because the relay may send a row twice")
	case j.Priority < -8 || j.Priority > 7:
		return invalid("a Priority must be from -8 to 7, not %d", j.Priority)
	case j.MaxAttempts != nil && (*j.MaxAttempts < 1 || *j.MaxAttempts > 1000):
		return invalid("MaxAttempts must be from 1 to 1,000, not %d", *j.MaxAttempts)
	}
	return nil
}

func (j outboxJob) sendAtUnixMs() int64 {
	if j.RunAtUnixMs != nil {
		return *j.RunAtUnixMs
	}
	if j.DelayMs != nil && *j.DelayMs > 0 {
		return time.Now().UnixMilli() + *j.DelayMs
	}
	return 0
}

func (tx OutboxTx) insert(ctx context.Context, row outboxRow) error {
	columns := "queue, payload, job_key, options"
	values := []any{row.queue, row.payload, row.jobKey, row.options}
	if row.sendAtUnixMs != 0 {
		columns += ", send_at_unix_ms"
		values = append(values, row.sendAtUnixMs)
	}

	placeholders := make([]string, len(values))
	for i := range placeholders {
		placeholders[i] = "?"
		if tx.isNumbered {
			placeholders[i] = fmt.Sprint("$", i+1)
		}
	}

	statement := fmt.Sprintf("insert into tenure_outbox (%s) values (%s)", columns, strings.Join(placeholders, ", "))
	if err := tx.exec(ctx, statement, values...); err != nil {
		return fmt.Errorf("tenure: cannot insert into tenure_outbox: %w", err)
	}
	return nil
}

func withoutResult[R any](
	exec func(context.Context, string, ...any) (R, error),
) func(context.Context, string, ...any) error {
	return func(ctx context.Context, statement string, values ...any) error {
		_, err := exec(ctx, statement, values...)
		return err
	}
}

package tenure

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"time"
)

func (f Fields) apply(o *options) error {
	maps.Copy(o.fields, f)
	return nil
}

func (Fields) forJob()      {}
func (Fields) forQueue()    {}
func (Fields) forSchedule() {}

// checkedFields are fields that their call refuses if err is set.
type checkedFields struct {
	Fields
	err error
}

func (c checkedFields) apply(o *options) error { return cmp.Or(c.err, c.Fields.apply(o)) }

// Delay delivers the job after this time. A negative delay counts as 0.
func Delay[D Duration](delay D) JobOption {
	return checkedFields{Fields{"delay_ms": max(wholeMillis(delay), 0)}, checkUnit("Delay", delay)}
}

// At delivers the job at this time or later: at most 366 days ahead. With Delay, it is ErrInvalid.
func At(at time.Time) JobOption { return Fields{"run_at_unix_ms": max(at.UnixMilli(), 0)} }

// IdempotencyKey identifies a job in its queue, or a reservation in its pool, so that a repeat does
// not add another. It has at most 512 bytes, and stays used for the KeyRetention. A repeat with
// another payload or quantity gets ErrMismatch, unless a job has OnDuplicateFirst.
func IdempotencyKey(key Key) KeyOption { return keyOption{"key", key} }

type keyOption struct {
	field string
	key   Key
}

func (k keyOption) apply(o *options) (err error) {
	o.fields[k.field], err = KeyText(k.key)
	return err
}

func (keyOption) forSchedule() {}
func (keyOption) forJob()      {}
func (keyOption) forReserve()  {}

// MergeKey merges requests for recurring work, such as rebuilding an index: while a job with this
// key waits for its first delivery, no other is added. With IdempotencyKey, it is ErrInvalid.
// With a payload, Enqueue requires one of the OnDuplicate options, which says which payload wins.
func MergeKey(key Key) JobOption { return keyOption{"merge_key", key} }

// MergeUntilDone makes MergeKey also merge with a job that has started, until that job has ended.
func MergeUntilDone() JobOption { return Fields{"merge_scope": "UNTIL_DONE"} }

// OnDuplicateReplace gives the new payload to the job that has the same MergeKey. The call is
// refused if that job has started.
func OnDuplicateReplace() JobOption { return Fields{"on_duplicate": "REPLACE_PAYLOAD"} }

// OnDuplicateReturn returns the earlier job, which keeps its payload.
func OnDuplicateReturn() JobOption { return Fields{"on_duplicate": "RETURN_EXISTING"} }

// OnDuplicateFirst is like OnDuplicateReturn, even if the job with this IdempotencyKey has another
// payload. Use it if a retry may build a different payload, such as one with the current time.
func OnDuplicateFirst() JobOption { return Fields{"on_duplicate": "KEEP_FIRST"} }

// OnDuplicateError returns ErrDuplicate if the IdempotencyKey or MergeKey is taken, instead of the
// earlier job.
func OnDuplicateError() JobOption { return Fields{"on_duplicate": "ERROR"} }

// Tenant is the customer or team that the job belongs to. The queue serves tenants round robin.
func Tenant(tenant string) JobOption { return Fields{"tenant": tenant} }

// MaxAttempts is the number of attempts before the job becomes a dead letter, from 1 to 1,000. The
// default is the queue's setting, initially 20. An attempt that completes a new step does not
// count, unless the limit is 1.
type MaxAttempts int

func (m MaxAttempts) apply(o *options) error { return Fields{"max_attempts": int(m)}.apply(o) }

func (MaxAttempts) forJob()      {}
func (MaxAttempts) forQueue()    {}
func (MaxAttempts) forSchedule() {}

// Headers are passed to the handler in Job.Headers: at most 64, and 8 KiB in total.
func Headers(headers map[string]string) JobOption { return Fields{"headers": headers} }

// ExpireAfter makes the job a dead letter if it is not delivered within this time of its enqueue:
// at most 366 days. By default, there is no limit. It does not apply once a step is done or may be,
// or a wait has begun.
func ExpireAfter[D Duration](limit D) JobOption {
	return checkedFields{Fields{"ttl_ms": wholeMillis(limit)}, checkUnit("ExpireAfter", limit)}
}

// Group runs the jobs of a group one after the other, in order.
func Group(group string) JobOption { return Fields{"group": group} }

func newJob(payload []byte, options []JobOption) (Fields, error) {
	o, err := collect(options)
	if err != nil {
		return nil, err
	}
	return o.mergeableJob(payload)
}

// mergeableJob is like job, but refuses a merge that would drop a payload in silence.
func (o options) mergeableJob(payload []byte) (Fields, error) {
	if len(payload) > 0 && o.fields["merge_key"] != nil && o.fields["on_duplicate"] == nil {
		return nil, invalid("a MergeKey keeps only one payload, so say which: add tenure.OnDuplicateReplace() " +
			"to keep the newer one, or tenure.OnDuplicateReturn() to keep the first")
	}
	return o.job(payload)
}

func (o options) job(payload []byte) (Fields, error) {
	isMerged := o.fields["merge_key"] != nil
	switch {
	case o.isUnfenced:
		return nil, invalid("Unfenced has no effect on this job: pass it to EnqueueMany or Commit, or remove it")
	case !isMerged && o.fields["merge_scope"] != nil:
		return nil, invalid("MergeUntilDone has no effect without MergeKey")
	case !isMerged && o.fields["key"] == nil && o.fields["on_duplicate"] != nil:
		return nil, invalid("the OnDuplicate options have no effect without IdempotencyKey or MergeKey")
	}

	if o.retention > 0 {
		o.fields["retention_ms"] = o.retention.Milliseconds()
	}
	if isMerged && o.fields["merge_scope"] == nil {
		o.fields["merge_scope"] = "UNTIL_STARTED"
	}
	return o.fields.set("payload", payload), nil
}

// Enqueue adds a job to a queue. If the queue does not exist, it is created. With IdempotencyKey or
// MergeKey, it may return an earlier job. If that job is dead or cancelled, nothing will run, and a
// warning is logged. Without an IdempotencyKey, it is fenced like a Put.
func (c *Client) Enqueue(
	ctx context.Context, queue string, payload []byte, options ...JobOption,
) (EnqueuedJob, error) {
	o, err := collect(options)
	if err != nil {
		return EnqueuedJob{}, err
	}
	isUnfenced := o.isUnfenced || !lacksKey(o.fields)
	o.isUnfenced = false // it belongs to the call, and a job would refuse it
	job, err := o.mergeableJob(payload)
	if err != nil {
		return EnqueuedJob{}, err
	}

	added, err := c.enqueuePiece(ctx, queue, []Fields{job}, isUnfenced)
	if err != nil {
		return EnqueuedJob{}, err
	}
	return added[0], nil
}

// enqueuePiece adds jobs in one request: all of them, or none.
func (c *Client) enqueuePiece(
	ctx context.Context, queue string, jobs []Fields, isUnfenced bool,
) (_ []EnqueuedJob, err error) {
	defer observeFailure(ctx, &err)
	ctx, endSpan := c.tracer.StartSend(unobserved(ctx), queue)
	onlyID := ""
	defer func() { endSpan(onlyID, err) }()

	trace := c.traceContext(ctx)
	traced := make([]Fields, len(jobs))
	for i, job := range jobs {
		traced[i] = trace.addToJob(job)
	}

	var reply struct{ Jobs []EnqueuedJob }
	w := write{body: Fields{"queue": queue, "jobs": traced}, isUnfenced: isUnfenced}
	if err := w.change(ctx, c, "queues:enqueue", &reply); err != nil {
		return nil, err
	}

	all := make([]EnqueuedJob, len(jobs))
	copy(all, reply.Jobs)
	for i := range all {
		added := &all[i]
		added.client, added.queue = c, queue
		added.key, _ = jobs[i]["key"].(string)
		if willNotRun(added.State) {
			c.log.Warn("tenure: nothing was enqueued, because the key belongs to a job that will not run",
				"queue", queue, "job", added.ID, "key", added.key, "state", added.State)
		}
	}
	if len(all) == 1 {
		onlyID = all[0].ID
	}
	return all, nil
}

const (
	// The server's limits.
	payloadMax   = 256 << 10
	pieceJobsMax = 100

	// The size of the largest payload, so that a server whose request limit is lowered accepts every
	// piece as long as it accepts every single job.
	pieceBytesMax = payloadMax
)

func payloadTooLarge(payload []byte) error {
	return invalid("the payload has %d bytes, but the limit is 256 KiB: "+
		"store the data elsewhere, and pass its id", len(payload))
}

// NewJob is a job for EnqueueMany, with the arguments of Enqueue.
type NewJob struct {
	Payload []byte      // what the handler gets
	Options []JobOption // such as an IdempotencyKey
}

// EnqueueMany adds any number of jobs to a queue, and returns what Enqueue would for each. It checks
// all jobs first, and then sends them in order, in pieces of up to 100.
//
// The call is not atomic. If a piece fails, it stops and returns an [*EnqueueManyError]. Give each
// job an IdempotencyKey, so that you can repeat the whole call. Otherwise each piece is fenced like
// a Put.
func (c *Client) EnqueueMany(
	ctx context.Context, queue string, jobs []NewJob, options ...WriteOption,
) ([]EnqueuedJob, error) {
	o, err := collect(options)
	if err != nil {
		return nil, err
	}
	pieces, err := piecesOf(jobs)
	if err != nil {
		return nil, err
	}
	isUnfenced := o.isUnfenced || !slices.ContainsFunc(slices.Concat(pieces...), lacksKey)

	all := make([]EnqueuedJob, 0, len(jobs))
	for _, piece := range pieces {
		added, err := c.enqueuePiece(ctx, queue, piece, isUnfenced)
		if err != nil {
			return nil, newEnqueueManyError(err, all, len(piece), len(jobs))
		}
		all = append(all, added...)
	}
	return all, nil
}

// piecesOf checks jobs, and divides them into requests.
func piecesOf(jobs []NewJob) ([][]Fields, error) {
	var pieces [][]Fields
	pieceBytes := 0

	for i, given := range jobs {
		job, size, err := given.check()
		if err != nil {
			return nil, fmt.Errorf("jobs[%d]: %w", i, err)
		}

		last := len(pieces) - 1
		if last >= 0 && len(pieces[last]) < pieceJobsMax && pieceBytes+size <= pieceBytesMax {
			pieces[last] = append(pieces[last], job)
			pieceBytes += size
		} else {
			pieces = append(pieces, []Fields{job})
			pieceBytes = size
		}
	}
	return pieces, nil
}

// check returns a job's fields, and their size in a request.
func (j NewJob) check() (job Fields, size int, err error) {
	// The server would refuse the payload too, but only after the earlier pieces.
	if len(j.Payload) > payloadMax {
		return nil, 0, payloadTooLarge(j.Payload)
	}
	if job, err = newJob(j.Payload, j.Options); err != nil {
		return nil, 0, err
	}

	text, err := json.Marshal(job)
	if err != nil {
		return nil, 0, invalid("%v", err)
	}
	return job, len(text), nil
}

// EnqueueStatus says what has become of a job in a failed EnqueueMany.
type EnqueueStatus string

// The values of EnqueueStatus.
const (
	Enqueued       EnqueueStatus = "enqueued"     // it was added, or is a duplicate
	EnqueueUnknown EnqueueStatus = "unknown"      // it was sent, and may have been added
	NotEnqueued    EnqueueStatus = "not-enqueued" // it was certainly not added
)

// EnqueueOutcome is the outcome of one job in a failed EnqueueMany.
type EnqueueOutcome struct {
	Status EnqueueStatus // what has become of the job
	Job    EnqueuedJob   // set if the status is Enqueued
}

// EnqueueManyError means that EnqueueMany has stopped at a piece that failed.
type EnqueueManyError struct {
	Outcomes []EnqueueOutcome // one for each job, in order
	// Err is the error of that piece. Even if it is a refusal or ErrUnavailable, the earlier pieces
	// stay enqueued.
	Err error
}

func newEnqueueManyError(cause error, added []EnqueuedJob, pieceJobs, allJobs int) *EnqueueManyError {
	isUnknown := mayHaveAdded(cause)
	outcomes := make([]EnqueueOutcome, allJobs)
	for i := range outcomes {
		switch {
		case i < len(added):
			outcomes[i] = EnqueueOutcome{Enqueued, added[i]}
		case isUnknown && i < len(added)+pieceJobs:
			outcomes[i].Status = EnqueueUnknown
		default:
			outcomes[i].Status = NotEnqueued
		}
	}
	return &EnqueueManyError{outcomes, cause}
}

// mayHaveAdded reports whether a piece may be in its queue despite this error.
func mayHaveAdded(err error) bool {
	// errors.Is could also find the unknown outcome of a step that has ended the caller's attempt.
	switch err := err.(type) {
	case *failure:
		return err.kind == ErrUnknown
	case *RefusedError:
		return err.WasApplied() || err.followsLostTry
	}
	return false
}

// Error counts the outcomes, and names the cause.
func (e *EnqueueManyError) Error() string {
	counts := map[EnqueueStatus]int{}
	for _, outcome := range e.Outcomes {
		counts[outcome.Status]++
	}
	return fmt.Sprintf("enqueued %d of %d jobs (%d unknown): %v",
		counts[Enqueued], len(e.Outcomes), counts[EnqueueUnknown], e.Err)
}

// Unwrap returns Err.
func (e *EnqueueManyError) Unwrap() error { return e.Err }

// RateLimit limits a queue to this many deliveries in any period, over all workers and including
// retries. They are spread evenly. With 0 deliveries, which is the default, there is no limit. The
// period is from 100 ms to a day.
func RateLimit[D Duration](deliveries int, period D) QueueOption {
	return checkedFields{rateFields("rate", deliveries, period), checkUnit("RateLimit", period)}
}

// TenantRateLimit is like RateLimit, but applies to each Tenant of a queue. A tenant at its limit
// delays no other, and jobs without a tenant have no such limit.
func TenantRateLimit[D Duration](deliveries int, period D) QueueOption {
	return checkedFields{rateFields("tenant_rate", deliveries, period), checkUnit("TenantRateLimit", period)}
}

func rateFields[D Duration](prefix string, deliveries int, period D) Fields {
	if deliveries == 0 {
		return Fields{prefix + "_limit": 0}
	}
	return Fields{prefix + "_limit": deliveries, prefix + "_period_ms": wholeMillis(period)}
}

// InFlight is how many jobs of a queue can run at once. With 0, the default, there is no limit.
func InFlight(jobs int) QueueOption { return Fields{"in_flight": jobs} }

// TenantInFlight is like InFlight, but applies to each Tenant of a queue.
func TenantInFlight(jobs int) QueueOption { return Fields{"tenant_in_flight": jobs} }

// Backoff is the pause after a job's first failure, by default 5 s. It doubles after each further
// failure, up to longest: by default an hour, and at most a day.
func Backoff[F, L Duration](first F, longest L) QueueOption {
	return checkedFields{
		Fields{"backoff_first_ms": wholeMillis(first), "backoff_max_ms": wholeMillis(longest)},
		cmp.Or(checkUnit("Backoff", first), checkUnit("Backoff", longest)),
	}
}

// DoneMax is how many done jobs and their results are kept: by default 10,000, at most 1,000,000.
func DoneMax(jobs int) QueueOption { return Fields{"done_max": jobs} }

// DeadBlocksGroup makes a dead job hold up its group until it is retried, cancelled or deleted. By
// default, it does not.
func DeadBlocksGroup(blocks bool) QueueOption { return Fields{"dead_blocks_group": blocks} }

// Paused stops or resumes the deliveries of a queue.
func Paused(isPaused bool) QueueOption { return Fields{"paused": isPaused} }

// ConfigureQueue changes the given settings of a queue, and creates it if necessary. MaxAttempts,
// Visibility and Retention set the defaults for its jobs, and Fields sets any other setting of the
// HTTP API. A value that is out of range is ErrInvalid.
func (c *Client) ConfigureQueue(ctx context.Context, queue string, options ...QueueOption) error {
	o, err := collect(options)
	if err != nil {
		return err
	}
	if o.retention > 0 {
		o.fields["retention_ms"] = o.retention.Milliseconds()
	}
	return c.Change(ctx, "queues:configure", Fields{"queue": queue, "settings": o.fields}, nil)
}

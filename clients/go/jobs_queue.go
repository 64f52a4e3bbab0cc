package tenure

import (
	"context"
	"maps"
	"time"
)

func (f Fields) apply(o *options) error {
	maps.Copy(o.fields, f)
	return nil
}

func (Fields) forJob()      {}
func (Fields) forQueue()    {}
func (Fields) forSchedule() {}

// Delay delivers the job after this time. A negative delay counts as 0.
func Delay(delay time.Duration) JobOption { return Fields{"delay_ms": max(delay.Milliseconds(), 0)} }

// At delivers the job at this time or later: at most 366 days ahead. With Delay, it is ErrInvalid.
func At(at time.Time) JobOption { return Fields{"run_at_unix_ms": max(at.UnixMilli(), 0)} }

// IdempotencyKey identifies a job in its queue, or a reservation in its pool, so that a repeat does
// not add another. It has at most 512 bytes, and stays used for the KeyRetention. A repeat with
// another payload or quantity gets ErrMismatch.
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

// OnDuplicateError returns ErrDuplicate if the IdempotencyKey or MergeKey is taken, instead of the
// earlier job.
func OnDuplicateError() JobOption { return Fields{"on_duplicate": "ERROR"} }

// Tenant is the customer or team that the job belongs to. The queue serves tenants round robin.
func Tenant(tenant string) JobOption { return Fields{"tenant": tenant} }

// MaxAttempts is the number of attempts before the job becomes a dead letter, from 1 to 1,000. The
// default is the queue's setting, initially 20.
type MaxAttempts int

func (m MaxAttempts) apply(o *options) error { return Fields{"max_attempts": int(m)}.apply(o) }

func (MaxAttempts) forJob()      {}
func (MaxAttempts) forQueue()    {}
func (MaxAttempts) forSchedule() {}

// Headers are passed to the handler in Job.Headers: at most 64, and 8 KiB in total.
func Headers(headers map[string]string) JobOption { return Fields{"headers": headers} }

// ExpireAfter makes the job a dead letter if it is not delivered within this time of its enqueue:
// at most 366 days. By default, there is no limit.
func ExpireAfter(limit time.Duration) JobOption { return Fields{"ttl_ms": limit.Milliseconds()} }

// Group runs the jobs of a group one after the other, in order.
func Group(group string) JobOption { return Fields{"group": group} }

func newJob(payload []byte, options []JobOption) (Fields, error) {
	o, err := collect(options)
	if err != nil {
		return nil, err
	}
	if len(payload) > 0 && o.fields["merge_key"] != nil && o.fields["on_duplicate"] == nil {
		return nil, invalid("a MergeKey keeps only one payload, so say which: add tenure.OnDuplicateReplace() " +
			"to keep the newer one, or tenure.OnDuplicateReturn() to keep the first")
	}
	return o.job(payload)
}

func (o options) job(payload []byte) (Fields, error) {
	isMerged := o.fields["merge_key"] != nil
	switch {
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
// warning is logged.
func (c *Client) Enqueue(
	ctx context.Context, queue string, payload []byte, options ...JobOption,
) (added EnqueuedJob, err error) {
	job, err := newJob(payload, options)
	if err != nil {
		return added, err
	}
	defer observeFailure(ctx, &err)
	ctx, endSpan := c.tracer.StartSend(unobserved(ctx), queue)
	defer func() { endSpan(added.ID, err) }()
	job = c.traceContext(ctx).addToJob(job)
	var reply struct{ Jobs []EnqueuedJob }
	err = c.Change(ctx, "queues:enqueue", Fields{"queue": queue, "jobs": []Fields{job}}, &reply)
	if err != nil || len(reply.Jobs) == 0 {
		return added, err
	}
	added = reply.Jobs[0]
	added.client, added.queue = c, queue
	added.key, _ = job["key"].(string)
	if willNotRun(added.State) {
		c.log.Warn("tenure: nothing was enqueued, because the key belongs to a job that will not run",
			"queue", queue, "job", added.ID, "key", added.key, "state", added.State)
	}
	return added, nil
}

// RateLimit limits a queue to this many deliveries in any period, over all workers and including
// retries. They are spread evenly. With 0 deliveries, which is the default, there is no limit. The
// period is from 100 ms to a day.
func RateLimit(deliveries int, period time.Duration) QueueOption {
	if deliveries == 0 {
		return Fields{"rate_limit": 0}
	}
	return Fields{"rate_limit": deliveries, "rate_period_ms": period.Milliseconds()}
}

// InFlight is how many jobs of a queue can run at once. With 0, the default, there is no limit.
func InFlight(jobs int) QueueOption { return Fields{"in_flight": jobs} }

// TenantInFlight is like InFlight, but applies to each Tenant of a queue.
func TenantInFlight(jobs int) QueueOption { return Fields{"tenant_in_flight": jobs} }

// Backoff is the pause after a job's first failure, by default 5 s. It doubles after each further
// failure, up to longest: by default an hour, and at most a day.
func Backoff(first, longest time.Duration) QueueOption { return backoff{first, longest} }

type backoff struct{ first, longest time.Duration }

func (b backoff) apply(o *options) error {
	if lacksUnit(b.first) || lacksUnit(b.longest) {
		return invalid("a Backoff of %v to %v is too short: write tenure.Backoff(5*time.Second, time.Hour)",
			b.first, b.longest)
	}
	return Fields{"backoff_first_ms": b.first.Milliseconds(), "backoff_max_ms": b.longest.Milliseconds()}.apply(o)
}

func (backoff) forQueue() {}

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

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
func (Fields) forSchedule() {}

// Delay delivers the job after this time. A negative delay counts as 0.
func Delay(delay time.Duration) JobOption { return Fields{"delay_ms": max(delay.Milliseconds(), 0)} }

// At delivers the job at this time or later: at most 366 days ahead. With Delay, it is ErrInvalid.
func At(at time.Time) JobOption { return Fields{"run_at_unix_ms": max(at.UnixMilli(), 0)} }

// MergeKey merges requests for recurring work, such as rebuilding an index: while a job with this
// key waits for its first delivery, no other is added. With IdempotencyKey, it is ErrInvalid.
func MergeKey(key Key) JobOption { return keyOption{"merge_key", key} }

// MergeUntilDone makes MergeKey also merge with a job that has started, until that job has ended.
func MergeUntilDone() JobOption { return Fields{"merge_scope": "UNTIL_DONE"} }

// OnDuplicateReplace gives the new payload to the job that has the same MergeKey. The call is
// refused if that job has started. By default, the job keeps its payload.
func OnDuplicateReplace() JobOption { return Fields{"on_duplicate": "REPLACE_PAYLOAD"} }

// OnDuplicateError returns ErrDuplicate if the IdempotencyKey or MergeKey is taken, instead of the
// earlier job's id.
func OnDuplicateError() JobOption { return Fields{"on_duplicate": "ERROR"} }

// Tenant is the customer or team that the job belongs to. The queue serves tenants round robin.
func Tenant(tenant string) JobOption { return Fields{"tenant": tenant} }

// MaxAttempts is the number of attempts before the job becomes a dead letter, from 1 to 1,000. The
// default is the queue's setting, initially 20.
func MaxAttempts(attempts int) JobOption { return Fields{"max_attempts": attempts} }

// Headers are passed to the handler in Job.Headers: at most 64, and 8 KiB in total.
func Headers(headers map[string]string) JobOption { return Fields{"headers": headers} }

// ExpireAfter makes the job a dead letter if it is not delivered within this time of its enqueue:
// at most 366 days. By default, there is no limit.
func ExpireAfter(limit time.Duration) JobOption { return Fields{"ttl_ms": limit.Milliseconds()} }

// Group runs the jobs of a group one after the other, in order.
func Group(group string) JobOption { return Fields{"group": group} }

// Priority is from -8 to 7, by default 0. Jobs with a higher priority are delivered first.
func Priority(priority int) JobOption { return Fields{"priority": priority} }

func newJob(payload []byte, options []JobOption) (Fields, error) {
	o, err := collect(options)
	return o.job(payload), err
}

func (o options) job(payload []byte) Fields {
	if o.retention > 0 {
		o.fields["retention_ms"] = o.retention.Milliseconds()
	}
	if o.fields["merge_key"] != nil && o.fields["merge_scope"] == nil {
		o.fields["merge_scope"] = "UNTIL_STARTED"
	}
	return o.fields.set("payload", payload)
}

// Enqueue adds a job to a queue and returns its id. If the queue does not exist, it is created.
// With IdempotencyKey or MergeKey, the id may be that of an earlier job. If that job is dead or
// cancelled, nothing will run, and a warning is logged.
func (c *Client) Enqueue(
	ctx context.Context, queue string, payload []byte, options ...JobOption,
) (id string, err error) {
	job, err := newJob(payload, options)
	if err != nil {
		return "", err
	}
	defer observeFailure(ctx, &err)
	ctx, endSpan := c.tracer.StartSend(unobserved(ctx), queue)
	defer func() { endSpan(id, err) }()
	job = c.traceContext(ctx).addToJob(job)
	var reply struct{ Jobs []struct{ ID, State string } }
	err = c.Change(ctx, "queues:enqueue", Fields{"queue": queue, "jobs": []Fields{job}}, &reply)
	if err != nil || len(reply.Jobs) == 0 {
		return "", err
	}
	added := reply.Jobs[0]
	if added.State == "dead" || added.State == "cancelled" {
		c.log.Warn("tenure: nothing was enqueued, because the key belongs to a job that will not run",
			"queue", queue, "job", added.ID, "state", added.State)
	}
	return added.ID, nil
}

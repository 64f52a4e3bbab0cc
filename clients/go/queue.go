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

func (Fields) forJob() {}

// Delay delivers the job after this time. A negative delay counts as 0.
func Delay(delay time.Duration) JobOption { return Fields{"delay_ms": max(delay.Milliseconds(), 0)} }

// MergeKey merges requests for recurring work, such as rebuilding an index: while a job with this
// key waits for its first delivery, no other is added. With IdempotencyKey, it is ErrInvalid.
func MergeKey(key Key) JobOption { return keyOption{"merge_key", key} }

// Group runs the jobs of a group one after the other, in order.
func Group(group string) JobOption { return Fields{"group": group} }

// Priority is from -8 to 7. Jobs with a higher priority are delivered first.
func Priority(priority int) JobOption { return Fields{"priority": priority} }

func newJob(payload []byte, options []JobOption) (Fields, error) {
	o, err := collect(options)
	if o.fields["merge_key"] != nil {
		o.fields["merge_scope"] = "UNTIL_STARTED"
	}
	return o.fields.set("payload", payload), err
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

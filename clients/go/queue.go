package tenure

import (
	"context"
	"time"
)

// JobOption is a setting of a job.
type JobOption func(Fields)

// Delay delivers the job after this time. A negative delay counts as 0.
func Delay(delay time.Duration) JobOption {
	return func(job Fields) { job["delay_ms"] = max(delay.Milliseconds(), 0) }
}

// Unique deduplicates jobs: no job with the same key is added until this one is done. As in Once, a
// key that looks like a mistake is refused with ErrInvalid.
func Unique(key string) JobOption { return func(job Fields) { job["dedup_key"] = key } }

// Group runs the jobs of a group one after the other, in order.
func Group(group string) JobOption { return func(job Fields) { job["group"] = group } }

// Priority is from -8 to 7. Jobs with a higher priority are delivered first.
func Priority(priority int) JobOption { return func(job Fields) { job["priority"] = priority } }

// Enqueue adds a job to a queue and returns its id. If the queue does not exist, it is created.
// With Unique, the id may be that of an existing job.
func (c *Client) Enqueue(
	ctx context.Context, queue string, payload []byte, options ...JobOption,
) (id string, err error) {
	job := Fields{}.set("payload", payload)
	for _, option := range options {
		option(job)
	}
	if key, ok := job["dedup_key"]; ok {
		if _, err := KeyText(key); err != nil {
			return "", err
		}
	}
	ctx, endSpan := c.tracer.StartSend(ctx, queue)
	defer func() { endSpan(id, err) }()
	job = c.traceContext(ctx).addToJob(job)
	var reply struct{ Jobs []struct{ ID string } }
	err = c.Change(ctx, "queues:enqueue", Fields{"queue": queue, "jobs": []Fields{job}}, &reply)
	if err != nil || len(reply.Jobs) == 0 {
		return "", err
	}
	return reply.Jobs[0].ID, nil
}

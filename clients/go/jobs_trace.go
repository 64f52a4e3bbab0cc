package tenure

import (
	"context"
	"encoding/json"
	"maps"
)

// headersMax is the server's limit in bytes for a job's headers and trace context together.
const headersMax = 8192

// Tracer records the client's spans. The module tenure/oteltenure implements it with OpenTelemetry,
// so that this module needs no dependency.
//
// Each Start method starts a span, and returns a function that the client calls once to end it.
// A snooze is not a failure, so that function gets nil for it.
type Tracer interface {
	// StartSend is called by Enqueue and AddToOutbox, and for each piece of EnqueueMany. The jobs
	// carry the returned context. The id is empty for several jobs, and for a job in the outbox.
	StartSend(ctx context.Context, queue string) (context.Context, func(id string, err error))
	// StartProcess is called for each attempt of a job. The handler gets the returned context.
	StartProcess(ctx context.Context, job *Job) (context.Context, func(err error))
	// StartOnce is called by Once. The work gets the returned context.
	StartOnce(ctx context.Context, key string) (context.Context, func(ran bool, err error))
	// StartStep is like StartOnce, but is called by Step. key is that of the step's record.
	StartStep(ctx context.Context, name, key string) (context.Context, func(ran bool, err error))
	// StartLock is called for the wait for a lock. It returns no context, because the lock and its
	// renewals outlive the span.
	StartLock(ctx context.Context, name string) func(token uint64, err error)
	// TraceContext returns the current span in W3C format, or empty strings if there is none.
	TraceContext(ctx context.Context) (traceparent, tracestate string)
}

// traceAttempt starts the span of a job's attempt, if the program has set a Tracer.
func (c *Client) traceAttempt(ctx context.Context, job *Job) (context.Context, func(error)) {
	if tracer, isSet := c.tracer.(Tracer); isSet {
		return tracer.StartProcess(ctx, job)
	}
	return ctx, func(error) {}
}

// traceContext is the W3C trace context that a job carries.
type traceContext struct{ parent, state string }

func (c *Client) traceContext(ctx context.Context) traceContext {
	parent, state := c.tracer.TraceContext(ctx)
	return traceContext{parent, state}
}

// addToJob returns the job with the trace context, unless it has its own. It leaves out what does
// not fit, because the server would refuse the job.
func (t traceContext) addToJob(job Fields) Fields {
	if t.parent == "" || job["traceparent"] != nil {
		return job
	}
	headers, _ := json.Marshal(job["headers"]) // slightly more than the server counts
	free := headersMax - len(headers) - len(t.parent)
	if free < 0 {
		return job
	}
	job = job.with(Fields{"traceparent": t.parent})
	if t.state != "" && len(t.state) <= free {
		job["tracestate"] = t.state
	}
	return job
}

// addToTxn returns a transaction, or a part of one, with the trace context in all of its jobs. It
// changes only copies, because the caller may use an Op again in another trace.
func (t traceContext) addToTxn(part Fields) Fields {
	if t.parent == "" {
		return part
	}
	part = maps.Clone(part)
	for _, name := range []string{"once", "job_enqueue"} {
		if inner, ok := part[name].(Fields); ok {
			part[name] = t.addToTxn(inner)
		}
	}
	for _, name := range []string{"then", "otherwise", "ops", "jobs"} {
		all, ok := part[name].([]Fields)
		if !ok {
			continue
		}
		traced := make([]Fields, len(all))
		for i, one := range all {
			if name == "jobs" {
				traced[i] = t.addToJob(one)
			} else {
				traced[i] = t.addToTxn(one)
			}
		}
		part[name] = traced
	}
	return part
}

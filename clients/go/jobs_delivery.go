package tenure

// A delivered job as its handler sees it, and the heartbeats that carry its lease and progress.

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// progressMax is the size in bytes of the longest progress report that the server accepts.
	progressMax = 16 << 10
	// progressInterval is the least time between two extra heartbeats, and the timeout of each.
	progressInterval = time.Second
)

// Job is a job that was delivered to this process.
type Job struct {
	ID  string // as in JobHandle
	Key string // the IdempotencyKey that the job was enqueued with, or empty
	// EffectKey is the same for all attempts of this job, even after a redrive or a restore. If you
	// send it to a provider that supports idempotency keys, the effect happens once even if the job
	// runs again. A later job that reuses the Key has the same EffectKey.
	EffectKey   string
	Token       uint64            // fencing token: it grows with each delivery of this job
	Queue       string            // the queue that has delivered the job
	Payload     []byte            // at most 256 KiB
	Attempt     int               // 1 for the first attempt
	MaxAttempts int               // the number of its last attempt, which completed steps raise
	LastError   string            // the error of the previous attempt
	Headers     map[string]string // what the producer has set with Headers
	ScheduledAt time.Time         // the tick of the schedule that has made it, or the zero time
	// Traceparent and Tracestate are the producer's W3C trace context, or empty.
	Traceparent, Tracestate string
	// Ended is the job that this one cleans up after, or nil for an ordinary job. See [Cleanup].
	Ended *EndedJob

	client       *Client
	lease        workLease
	progress     progressReporter
	group        string
	stepScope    string
	cleanupQueue string // gets a cleanup if this job ends badly; may be empty
	result       []byte // JSON, or nil if there is none
	resultErr    error  // why the result cannot be stored
	// These are nil until the attempt starts.
	handler       *handlerState
	attempt       *jobAttempt
	supervisor    *supervisor
	stopHeartbeat func()
}

func (j *Job) receipt() Fields { return Fields{"id": j.ID, "token": j.Token} }

// logFields returns the attributes that identify the job in a log, followed by the given ones.
func (j *Job) logFields(more ...any) []any {
	fields := []any{"queue", j.Queue, "job", j.ID}
	if j.Key != "" {
		fields = append(fields, "key", j.Key)
	}
	return append(fields, more...)
}

// UnmarshalJSON decodes a job in the format of the server.
func (j *Job) UnmarshalJSON(text []byte) error {
	var wire struct {
		ID, Queue    string
		Key, Group   string
		EffectKey    string `json:"effect_key"`
		StepScope    string `json:"step_scope"`
		Token        uint64 `json:"token,string"`
		Payload      string
		PayloadBytes []byte `json:"payload_bytes"`
		Attempt      int
		MaxAttempts  int    `json:"max_attempts"`
		LastError    string `json:"last_error"`
		Headers      map[string]string
		Visibility   int64 `json:"visibility_ms,string"`
		Traceparent  string
		Tracestate   string
		Ended        *EndedJob
		CleanupQueue string `json:"cleanup_queue"`
	}
	if err := json.Unmarshal(text, &wire); err != nil {
		return err
	}

	j.ID = wire.ID
	j.Key = wire.Key
	j.EffectKey = wire.EffectKey
	j.Token = wire.Token
	j.Queue = wire.Queue
	j.Payload = []byte(either(wire.Payload, wire.PayloadBytes))
	j.Attempt = wire.Attempt
	j.MaxAttempts = wire.MaxAttempts
	j.LastError = wire.LastError
	j.Headers = wire.Headers
	j.ScheduledAt = tickOf(wire.Headers)
	j.Traceparent = wire.Traceparent
	j.Tracestate = wire.Tracestate
	j.Ended = wire.Ended
	j.cleanupQueue = wire.CleanupQueue
	j.group = wire.Group
	j.stepScope = wire.StepScope
	j.lease.ttl = millis(wire.Visibility)
	return nil
}

// Check returns ErrLost if another worker may have the job. It reads the clock, so call it before
// each effect on other systems. After an error, returning nil no longer completes the job.
//
// While the work of a step or Once without Retry or Settle runs in any goroutine, Check does not
// fail merely because no server has responded. So if Once runs in parallel, use [Attempt.Check].
func (j *Job) Check() error {
	if j.handler == nil {
		return j.lease.check()
	}

	err := cmp.Or(j.handler.check(), j.supervisor.check())
	if err != nil {
		j.handler.note(failedCheck)
		j.handler.stop(err)
	}
	return err
}

// CancelRequested reports whether the worker has learned that the job was cancelled. That ends the
// handler's context only once no step or Once is running, so long work can use this to end early.
func (j *Job) CancelRequested() bool {
	return j.handler != nil && j.supervisor.isCancelRequested.Load()
}

// renewIfStale waits for a successful heartbeat if more than half of the lease is used, for example
// because the response was late. Another worker may have the job by then. It returns the server's
// refusal, or errHandover if ctx ends first.
func (j *Job) renewIfStale(ctx context.Context) error {
	sent, ttl := j.lease.period()
	if bootTime()-sent <= ttl/2 {
		return nil
	}

	for {
		err := j.lease.renew(j.heartbeat(ctx), tryMax)
		if err == nil || errors.Is(err, ErrFenced) || isPermanent(err) {
			return err
		}
		if !sleep(ctx, pauseMax) {
			return errHandover
		}
	}
}

// heartbeat returns a function that extends the job's visibility once, and passes on a request to
// cancel the job.
func (j *Job) heartbeat(ctx context.Context) func(timeout time.Duration) (time.Duration, error) {
	return func(timeout time.Duration) (time.Duration, error) {
		var reply struct {
			Remaining       int64 `json:"remaining_ms,string"`
			CancelRequested bool  `json:"cancel_requested"`
		}
		body := j.receipt()
		if text := j.progress.text.Load(); text != nil {
			body["progress"] = *text
		}

		c := j.client
		err := c.once(ctx, timeout, c.renewals, "queues:heartbeat", body, &reply)
		if reply.CancelRequested {
			j.supervisor.requestCancel()
		}
		return millis(reply.Remaining), err
	}
}

// ReportProgress shows a text on the dashboard and in [JobHandle.Status] while this attempt runs.
// It never blocks or fails. The newest text is sent at most about once a second, cut to 16 KiB.
func (j *Job) ReportProgress(text string) {
	if j.handler == nil { // a test of the handler has made this job
		return
	}

	heartbeat := func() { j.heartbeat(context.Background())(progressInterval) }
	j.progress.report(truncate(text, progressMax), heartbeat)
}

// progressReporter holds the text for a job's heartbeats, and sends an extra one when it changes.
// If that is lost, the next regular heartbeat carries the text.
type progressReporter struct {
	text        atomic.Pointer[string]
	isScheduled atomic.Bool // an extra heartbeat will read the text

	mu       sync.Mutex // held during an extra heartbeat
	next     time.Time  // the earliest time for another one
	isClosed bool
}

func (p *progressReporter) report(text string, heartbeat func()) {
	p.text.Store(&text)
	if !p.isScheduled.Swap(true) {
		go p.send(heartbeat)
	}
}

func (p *progressReporter) send(heartbeat func()) {
	p.mu.Lock()
	defer p.mu.Unlock()

	if p.isClosed {
		return
	}
	if pause := time.Until(p.next); pause > 0 {
		time.AfterFunc(pause, func() { p.send(heartbeat) })
		return
	}

	p.next = time.Now().Add(progressInterval)
	p.isScheduled.Store(false)
	heartbeat()
}

// close waits for an extra heartbeat, which the server would count as stale after the job's outcome.
func (p *progressReporter) close() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.isClosed = true
}

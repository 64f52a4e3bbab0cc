package tenure

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync/atomic"
	"time"
)

const (
	// abandonAfter is how long a handler may take to return after its attempt has timed out.
	abandonAfter = 5 * time.Second
)

// Worker runs a handler for each job of one or more queues.
//
//   - While the handler runs, no other worker gets the job. JobTimeout limits that time.
//   - When its context ends, Run takes no new jobs, and finishes the running ones.
//   - One call at a time asks for as many jobs as the worker can start. Nothing is prefetched.
//   - The outcome of a job is sent repeatedly until a server responds. Acks travel with the call
//     that receives the next jobs, unless they would have to wait for a long poll.
//   - Errors and panics of the handler are logged with the Logger of the client. So is an outage.
//
// If a worker dies, its job is delivered again, so a handler may run twice for one job. For effects
// that must not happen twice, use Step, the job's EffectKey, Once or OpOnce.
type Worker struct {
	client      *Client
	queues      []string
	handlers    map[string]func(context.Context, *Job) error // by queue
	concurrency int
	visibility  time.Duration
	grace       time.Duration
	jobTimeout  time.Duration
	onError     func(error, *Job)
	optionErr   error // why Run refuses an option

	abandonAfter     time.Duration // equal to the constant abandonAfter, except in tests
	groupHoldMin     time.Duration // likewise
	receiveTimeout   time.Duration // likewise
	hasDroppedResult atomic.Bool
}

// WorkerOption is a setting of a Worker.
type WorkerOption interface{ configure(*Worker) }

type workerOption func(*Worker)

func (o workerOption) configure(w *Worker) { o(w) }

// Concurrency is how many jobs run at the same time, by default 1.
func Concurrency(jobs int) WorkerOption {
	return workerOption(func(w *Worker) { w.concurrency = jobs })
}

// Also makes a worker serve another queue, up to 64 in total. The queues share its Concurrency, and
// take turns.
func Also(queue string, handle func(context.Context, *Job) error) WorkerOption {
	return workerOption(func(w *Worker) {
		w.queues = append(w.queues, queue)
		w.handlers[queue] = handle
	})
}

// Visibility is how soon another worker gets a job if its worker has died, from 1 s to 12 hours. It
// is an option of both workers and jobs. The default is the queue's setting, initially 30 s.
type Visibility time.Duration

func (v Visibility) configure(w *Worker) {
	w.visibility = time.Duration(v)
	w.optionErr = cmp.Or(w.optionErr, v.check())
}

func (v Visibility) apply(o *options) error {
	if v != 0 {
		o.fields["visibility_ms"] = time.Duration(v).Milliseconds()
	}
	return v.check()
}

func (v Visibility) check() error {
	if v != 0 && v < Visibility(time.Second) {
		return invalid("Visibility must be at least 1s, not %v: write tenure.Visibility(30 * time.Second)",
			time.Duration(v))
	}
	return nil
}

func (Visibility) forJob()      {}
func (Visibility) forQueue()    {}
func (Visibility) forSchedule() {}

// Grace of a Worker is how long running jobs may continue after the context of Run has ended, by
// default 30 s. Then their own context ends, and a handler that does not succeed uses an attempt.
// In the second half of that time, a job is handed over to another worker between two steps. That
// uses no attempt, and never happens with MaxAttempts(1). While the handler holds a lock, the
// handover is put off as long as the remaining time exceeds the longest step of this attempt.
//
// Grace of a Schedule is how late a tick may be before it is skipped: at most a day. By default, it
// runs however late it is.
func Grace[D Duration](period D) GraceOption { return GraceOption{newDurationOption("Grace", period)} }

// GraceOption is an option of a Worker and of a Schedule.
type GraceOption struct{ period durationOption }

func (g GraceOption) configure(w *Worker) {
	w.grace = g.period.value
	w.optionErr = cmp.Or(w.optionErr, g.period.err)
}

func (g GraceOption) apply(o *options) error {
	return cmp.Or(g.period.err, scheduleOption{"grace_ms": g.period.value.Milliseconds()}.apply(o))
}

func (GraceOption) forSchedule() {}

// JobTimeout is the time limit of each attempt, by default 30 minutes. With 0, only the server's
// limit of 12 hours applies.
//
// The limit is the deadline of the handler's context. When it passes, the handler has 5 more
// seconds to return, during which no other worker gets the job:
//   - Reject, RetryableAfter and Snooze apply as usual.
//   - After any other error, the attempt fails with ErrJobTimeout.
//   - For nil, see [Client.Worker].
//
// A handler that is still running then is abandoned. The attempt fails with ErrJobTimeout, and the
// worker takes the next job. The handler's leases are no longer renewed, each Check returns
// ErrLost, and so do Once, Reserve, Lock and Session with its context. Go cannot stop a goroutine,
// so the handler may overlap the next attempt. If it returns nil after all, that still counts.
// The goroutines that a stopped handler leaves behind are abandoned too.
//
// If the job has a Group, the worker keeps it while the abandoned handler runs, so that the group's
// next job does not begin: for one more time limit or a minute, whichever is longer.
func JobTimeout[D Duration](limit D) WorkerOption {
	given := newDurationOption("JobTimeout", limit)
	return workerOption(func(w *Worker) {
		w.jobTimeout = given.value
		w.optionErr = cmp.Or(w.optionErr, given.err)
	})
}

type jobTimeoutError time.Duration

func (e jobTimeoutError) Error() string {
	return fmt.Sprintf("%v after %v", ErrJobTimeout, time.Duration(e))
}

// Unwrap includes DeadlineExceeded, because net/http returns a context's cause instead of its
// error.
func (jobTimeoutError) Unwrap() []error { return []error{ErrJobTimeout, context.DeadlineExceeded} }

// OnError calls report for each error of the handler and for each timeout, for example to send it
// to an error tracker. After a panic, the error is a *PanicError. A panic of report is only logged.
// It also gets the error of a step or wait that a goroutine calls after the handler has returned,
// and ErrInvalid if a job dies because its handler has not read a value that it had waited for.
func OnError(report func(err error, job *Job)) WorkerOption {
	return workerOption(func(w *Worker) { w.onError = report })
}

// Worker creates a worker, which Run starts.
//
// If handle returns nil, the job is done. If it returns an error, the job is retried after a pause.
// To decide otherwise, return Reject, RetryableAfter or Snooze. To store a result, use [Returning].
// A *FailedError counts as Reject. The other errors of a [Step] override what handle returns.
//
// If it returns nil after its context has ended, it may have given up. The first match decides:
//   - The job's Check has failed: the job is retried.
//   - It has used the context's Done or Deadline, as most libraries do: the job becomes a dead
//     letter that is marked as unconfirmed. This includes the work of Once, but not steps that had
//     already finished. Calls of this client count only if they get a derived context.
//   - The context's Err or a call of this client has reported the end: the job is retried.
//   - Otherwise, the job is done.
func (c *Client) Worker(
	queue string, handle func(context.Context, *Job) error, options ...WorkerOption,
) *Worker {
	w := &Worker{
		client:         c,
		queues:         []string{queue},
		handlers:       map[string]func(context.Context, *Job) error{queue: handle},
		concurrency:    1,
		grace:          30 * time.Second,
		jobTimeout:     30 * time.Minute,
		abandonAfter:   abandonAfter,
		groupHoldMin:   groupHoldMin,
		receiveTimeout: receiveTimeout,
	}
	for _, option := range options {
		option.configure(w)
	}
	return w
}

// Run runs until ctx has ended and all handlers have returned or were abandoned. The context of a
// handler does not end with ctx. Run returns an error only if no later call could succeed, for
// example if the name of the queue is invalid.
func (w *Worker) Run(ctx context.Context) error {
	if err := w.validate(); err != nil {
		return err
	}

	// Receiving ends with ctx. Handlers continue until graceCtx ends.
	ctx, stop := context.WithCancel(outsideLocks(unscoped(ctx)))
	defer stop()
	graceCtx, endGrace := context.WithCancelCause(context.WithoutCancel(ctx))
	defer endGrace(nil)

	var handover handover
	unregister := context.AfterFunc(ctx, func() {
		time.AfterFunc(w.grace/2, func() { handover.makeDue(w.grace / 2) })
		time.AfterFunc(w.grace, func() { endGrace(errStopping) })
	})
	defer unregister()

	loop := newReceiveLoop(w, graceCtx, &handover)
	err := loop.run(ctx)

	stop() // begins the grace period if the loop has failed
	loop.slots.awaitIdle()
	loop.groupHolds.Wait()
	return err
}

func (w *Worker) validate() error {
	if w.optionErr != nil {
		return w.optionErr
	}
	if w.concurrency < 1 {
		return invalid("Concurrency must be at least 1, not %d", w.concurrency)
	}
	if len(w.handlers) < len(w.queues) {
		return invalid("a worker can have only one handler for each queue, but has the queues %q", w.queues)
	}
	return nil
}

// stopLimit limits the calls of a worker that is stopping. A job that the worker cannot return
// stays leased until its visibility timeout, so a longer client timeout extends the limit.
func (w *Worker) stopLimit() time.Duration {
	return max(w.client.releaseTimeout, w.client.timeout/10)
}

// process runs an attempt, and reports whether the job is done and needs an ack. It sends any other
// outcome itself. The heartbeats continue until the outcome is stored. ctx ends when the worker
// begins to stop.
func (l *receiveLoop) process(ctx context.Context, job *Job) (isDone bool) {
	w, graceCtx := l.Worker, l.graceCtx
	traced, endSpan := w.client.traceAttempt(graceCtx, job)
	working, stop := context.WithCancelCause(traced)
	defer stop(nil)

	// The supervisor decides whether a lease that may have ended stops the handler.
	job.handler = &handlerState{stop: stop, onLook: func() { job.supervisor.enforce(handlerWillNotice) }}
	job.supervisor = newSupervisor(job, l.handover)

	if err := job.renewIfStale(ctx); err == errHandover {
		endSpan(nil)
		w.sendOutcome(ctx, job, err)
		return false
	} else if err != nil {
		endSpan(err)
		w.client.log.Warn("tenure: a job was lost before its handler started",
			job.logFields("error", err)...)
		return false
	}

	warn := func(error) { job.supervisor.enforce(handlerUnaware) }
	job.stopHeartbeat = job.lease.keep(context.Background(), job.heartbeat(context.Background()), warn)

	unwatch := context.AfterFunc(graceCtx, func() {
		w.client.log.Warn("tenure: a job is cut off, because the grace period of its worker is over",
			job.logFields()...)
	})
	result, abandoned := w.runHandler(working, job)
	unwatch()
	job.progress.close()

	report := result.toReport()
	if report.awaitsStep {
		w.client.log.Warn("tenure: a job returns to its queue without using an attempt",
			job.logFields("error", result.err)...)
	}
	if report.failure != nil {
		w.report(report.failure, job)
	}

	err := report.outcome
	endSpan(unlessSnooze(err))

	if abandoned != nil {
		abandoned.outcome = err
		if job.group == "" {
			abandoned.release(graceCtx)
		} else {
			l.groupHolds.Go(func() { abandoned.holdGroup(graceCtx) })
		}
		return false
	}

	defer job.attempt.noteReported()
	switch {
	case report.isLost:
		w.client.log.Warn("tenure: a job was lost while it ran, and may run again",
			job.logFields("error", err)...)
		job.stopHeartbeat()
	case err != nil:
		w.sendOutcome(graceCtx, job, err)
	}
	return err == nil
}

// runHandler runs the handler under the time limit. If it abandons the handler, its second result
// is not nil.
func (w *Worker) runHandler(ctx context.Context, job *Job) (handlerResult, *abandonedAttempt) {
	caller := callContextOf(ctx)
	caller.handler = job.handler

	// The context ends at the time limit, and the handler is abandoned a little later.
	deadline := time.Now().Add(w.jobTimeout)
	timeout := jobTimeoutError(w.jobTimeout)
	var abandon <-chan time.Time
	if w.jobTimeout > 0 {
		var cancel context.CancelFunc
		caller.jobDeadline = deadline
		ctx, cancel = context.WithDeadlineCause(ctx, deadline, timeout)
		defer cancel()
		abandon = time.After(time.Until(deadline.Add(w.abandonAfter)))
	}

	// Calls and steps find their job through the context.
	ctx, endWork := beginWork(caller.attachTo(ctx), begunWork{client: w.client, jobID: job.ID})
	defer endWork()
	job.attempt = newJobAttempt(ctx, job, func(err error) { w.report(err, job) })
	ctx = withScope(ctx, job.attempt.root)

	returned := make(chan handlerResult, 1)
	go func() {
		err := recovering(func() error { return callHandler(ctx, job, w.handlers[job.Queue]) })
		err = job.attempt.handlerReturned(err)

		// A socket with the same deadline may time out just before the context does.
		if w.jobTimeout > 0 && !time.Now().Before(deadline) {
			<-ctx.Done()
		}
		returned <- job.attempt.result(err)
	}()

	select {
	case result := <-returned:
		return result, nil
	case <-abandon:
		result, isFinal := job.attempt.abandon(timeout)
		return result, &abandonedAttempt{Worker: w, job: job, isFinal: isFinal, late: returned}
	}
}

// callHandler marks the handler's own goroutine for readCallStack.
func callHandler(ctx context.Context, job *Job, handle func(context.Context, *Job) error) error {
	err := handle(job.handler.observe(ctx), job)
	return rejectIfFailed(readable(err), job)
}

// report logs an error of the handler, and passes it to the hook.
func (w *Worker) report(err error, job *Job) {
	log := func(message string, err error) {
		details := job.logFields("attempt", job.Attempt, "error", err)
		if panicked, ok := errors.AsType[*PanicError](err); ok && panicked != nil {
			details = append(details, "stack", panicked.Stack)
		}
		w.client.log.Error(message, details...)
	}

	log("tenure: the handler of a job failed", err)
	if w.onError == nil {
		return
	}

	hookErr := recovering(func() error {
		w.onError(err, job)
		return nil
	})
	if hookErr != nil {
		log("tenure: the OnError hook failed", hookErr)
	}
}

// recovering runs a function and returns its panic as an error, so that other jobs are not
// affected. The function runs in its own goroutine, because it may call runtime.Goexit, as tests
// do.
func recovering(run func() error) error {
	ended := make(chan error)
	go func() {
		err := errors.New("the function has ended its goroutine")
		defer func() { ended <- err }()
		defer catchPanic(&err)
		err = readable(run())
	}()
	return <-ended
}

// sendOutcome retries sending a job's outcome until a server responds. Once ctx has ended, it tries
// only briefly. If the handler has run, ctx must last for the grace period, or the job runs again.
func (w *Worker) sendOutcome(ctx context.Context, job *Job, outcome error) {
	if job.stopHeartbeat != nil {
		defer job.stopHeartbeat()
	}

	call, body := w.outcomeCall(job, outcome)
	var reply struct{ Settled []settledReceipt }
	err := retryUntilResponse(ctx, func() error {
		releasing, cancel := w.client.releaseContextAfter(ctx, w.stopLimit())
		defer cancel()
		return w.client.Change(releasing, call, body, &reply)
	})
	if err != nil {
		w.client.log.Warn("tenure: could not store the outcome of a job, which may run again",
			job.logFields("error", err)...)
		return
	}
	w.reportUnreadValue(job, reply.Settled)
}

// settledReceipt is the server's response to the ack of one job.
type settledReceipt struct {
	ID          string
	ValueUnread bool `json:"value_unread"`
}

// reportUnreadValue reports a job whose ack has made it dead instead of done.
func (w *Worker) reportUnreadValue(job *Job, settled []settledReceipt) {
	if !slices.Contains(settled, settledReceipt{ID: job.ID, ValueUnread: true}) {
		return
	}

	err := invalid("%s is dead: its handler has returned without reading a value that it had "+
		"waited for. Correct the handler and run `%s`, or see `%s`", jobName(job.ID, job.Key),
		job.client.operatorCommand("queue redrive", []string{job.Queue}),
		job.client.operatorCommand("job get", []string{job.ID}))
	w.report(err, job)
}

// outcomeCall returns the ack, release or nack for an attempt that has ended with err.
func (w *Worker) outcomeCall(job *Job, err error) (call string, body Fields) {
	var snooze *snoozeError
	switch {
	case err == nil:
		return "queues:ack", Fields{"receipts": []Fields{w.ackReceipt(job)}}
	case err == errStopping:
		return "queues:nack", job.receipt().with(Fields{"reason": err.Error(), "delay_ms": 0})
	case errors.As(err, &snooze):
		return "queues:release", job.receipt().with(snooze.how)
	}

	body = job.receipt()
	body["reason"] = shortReason(err)
	if decision, ok := errors.AsType[verdict](err); ok {
		maps.Copy(body, decision.how)
	}

	// A death starts a cleanup only if its verdict says so.
	if body["dead"] != nil && body["mistake"] == nil {
		body["mistake"] = true
	}
	return "queues:nack", body
}

func shortReason(err error) string { return truncate(messageOf(err), reasonMax) }

// ackReceipt returns the receipt for an ack, with the job's result.
func (w *Worker) ackReceipt(job *Job) Fields {
	receipt := job.receipt()
	if job.resultErr != nil {
		receipt["result_dropped"] = true
		if !w.hasDroppedResult.Swap(true) {
			w.client.log.Warn("tenure: a job is done, but its result cannot be stored",
				job.logFields("error", job.resultErr)...)
		}
	} else if job.result != nil {
		receipt.set("result", job.result)
	}
	return receipt
}

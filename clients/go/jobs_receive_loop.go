package tenure

// How a worker gets its jobs.
//
// A worker has one receive loop, which makes one call at a time. The call acknowledges the jobs
// that have finished, and asks for one job for each free slot. So a busy worker needs few calls for
// many jobs, an idle one holds a single long poll, and no job waits in the worker for a slot.
//
// An ack never waits for a long poll. While one may be open, a finished job is acknowledged alone.
// To keep acks together under load, a worker with a backlog does not poll while other jobs run.

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"
)

const (
	// receiveWait is how long one call waits for a job.
	receiveWait = 5 * time.Second
	// receiveTimeout is when a receive is given up, and so the most that a frozen member can cost.
	receiveTimeout = 8 * time.Second
)

// receiveLoop is the state of one Run of a worker.
type receiveLoop struct {
	*Worker
	graceCtx context.Context // handlers and their outcomes continue until it ends
	handover *handover
	slots    *slots
	receiver receiver
	// groupHolds keep the jobs of abandoned handlers, which have no slots.
	groupHolds sync.WaitGroup

	failures       int  // how many receives in a row have failed
	isDisconnected bool // no server is reachable, and the outage has been logged
	hasBacklog     bool // the last call got all the jobs that it asked for, without waiting
}

func newReceiveLoop(w *Worker, graceCtx context.Context, handover *handover) *receiveLoop {
	ackAlone := func(job *Job) { w.sendOutcome(graceCtx, job, nil) }
	return &receiveLoop{
		Worker:   w,
		graceCtx: graceCtx,
		handover: handover,
		slots:    newSlots(w.concurrency, ackAlone),
		receiver: receiver{name: fmt.Sprintf("%x", randomID())},
	}
}

// run receives and starts jobs until ctx ends, or a receive is refused for good. It does not wait
// for the running jobs.
func (l *receiveLoop) run(ctx context.Context) error {
	defer l.slots.stopCollecting()

	for l.slots.awaitFree(ctx) {
		call := l.slots.planCall(l.hasBacklog)
		reply, err := l.receive(ctx, call)

		switch {
		case err == nil:
			l.noteSuccess()
			l.start(ctx, reply.Jobs)
			for _, job := range call.finished {
				job.stopHeartbeat()
				l.reportUnreadValue(job, reply.Settled)
			}
		case len(call.finished) > 0:
			// One stale receipt refuses the whole call. If the receive was the cause instead, the
			// next one fails too.
			l.slots.retryAlone(call.finished)
		case l.isFatal(err):
			return err
		default:
			l.noteFailure(ctx, err)
		}
	}

	// No further receive will reveal a lost response.
	if l.receiver.lastReceived < l.receiver.sequence {
		l.releaseUnreceived(ctx)
	}
	return nil
}

// start runs each job in a goroutine that holds a slot.
func (l *receiveLoop) start(ctx context.Context, jobs []*Job) {
	l.slots.take(len(jobs))
	for _, job := range jobs {
		go func() {
			if ctx.Err() != nil {
				l.sendOutcome(ctx, job, errHandover)
				l.slots.release()
			} else if isDone := l.process(ctx, job); isDone {
				l.slots.finish(job)
			} else {
				l.slots.release()
			}
		}()
	}
}

func (l *receiveLoop) isFatal(err error) bool {
	// Enabling access control ends an open receive, even if it has a valid login.
	mayLogIn := l.failures == 0 && errors.Is(err, ErrUnauthenticated)
	return isPermanent(err) && !mayLogIn
}

func (l *receiveLoop) noteSuccess() {
	l.failures = 0
	if l.isDisconnected {
		l.isDisconnected = false
		l.client.log.Info("tenure: the worker can receive jobs again", "queue", strings.Join(l.queues, ","))
	}
}

// noteFailure logs the start of an outage, and pauses in it unless the last try has timed out anyway.
func (l *receiveLoop) noteFailure(ctx context.Context, err error) {
	// A single failure may only be a closed connection.
	l.failures++
	haveAllEndpointsFailed := l.failures > 1 && l.failures%len(l.client.endpoints) == 0
	if !haveAllEndpointsFailed || ctx.Err() != nil {
		return
	}

	if !l.isDisconnected {
		l.isDisconnected = true
		l.client.log.Warn("tenure: the worker cannot receive jobs from any server, and keeps trying",
			"queue", strings.Join(l.queues, ","), "error", err)
	}

	if l.receiver.timeouts == 0 {
		l.slots.stopCollecting()
		sleep(ctx, pauseMax)
	}
}

type receiveResponse struct {
	Jobs    []*Job
	Waited  int64            `json:"waited_ms,string"`
	Settled []settledReceipt // one for each ack in the call
}

// receive makes a call. When ctx ends, it ends the wait, but still returns the jobs that were being
// delivered: no other worker would get them before their visibility ends.
func (l *receiveLoop) receive(ctx context.Context, call receiveCall) (receiveResponse, error) {
	// The call does not end with ctx, because its response may contain jobs.
	open, endCall := context.WithCancel(context.WithoutCancel(ctx))
	cancelled := make(chan struct{})
	unregister := context.AfterFunc(ctx, func() {
		l.slots.stopCollecting()
		l.cancelWait(ctx, open)
		endCall() // if that has not worked in time, closing the connection ends the wait too
		close(cancelled)
	})

	reply, err := l.receiveOnce(open, call)
	endCall()
	if !unregister() {
		<-cancelled
	}
	return reply, err
}

// cancelWait asks the server to end the wait of a stopping worker, for as long as its call is open.
func (l *receiveLoop) cancelWait(ctx, open context.Context) {
	stopping, done := l.client.releaseContextAfter(ctx, l.stopLimit())
	defer done()

	for stopping.Err() == nil && open.Err() == nil {
		l.client.Change(stopping, "queues:cancel-wait", Fields{"receiver": l.receiver.name}, nil)
		select {
		case <-open.Done():
		case <-stopping.Done():
		case <-time.After(pauseMax): // repeat: the wait may have started after this cancellation
		}
	}
}

// receiveOnce makes one try of a call. It has no request id, so the wait ends with its connection,
// and a killed process gets no job.
func (l *receiveLoop) receiveOnce(ctx context.Context, call receiveCall) (receiveResponse, error) {
	name := "queues:receive"
	body := l.nextReceive(call)
	if len(call.finished) > 0 {
		receipts := make([]Fields, len(call.finished))
		for i, job := range call.finished {
			receipts[i] = l.ackReceipt(job)
		}
		name = "queues:ack"
		body = Fields{"receipts": receipts, "receive": body}
	}

	timeout := l.receiveTimeout
	if l.receiver.timeouts >= 2 { // the cluster or the network may just be slow
		timeout = 2*receiveWait + l.client.timeout
	}

	var reply receiveResponse
	sent := bootTime()
	err := l.client.once(ctx, timeout, l.client.waits, name, body, &reply)
	l.receiver.endTry(err)
	l.hasBacklog = err == nil && len(reply.Jobs) == call.max && reply.Waited == 0
	if err != nil {
		return receiveResponse{}, err
	}

	// A lease counts from the earliest time at which its job can have been delivered.
	for _, job := range reply.Jobs {
		job.client = l.client
		job.lease.sent = sent + millis(reply.Waited)
	}
	return reply, nil
}

// nextReceive begins a try of the receiver, and returns its request.
func (l *receiveLoop) nextReceive(call receiveCall) Fields {
	body := l.receiver.beginTry()
	body["worker"] = hostname() + "/" + pid
	body["max"] = call.max
	if l.visibility > 0 {
		body["visibility_ms"] = l.visibility.Milliseconds()
	}

	// Queues take turns within a call. A call may be too small for all, so the first one changes too.
	first := (l.receiver.sequence - 1) % uint64(len(l.queues))
	body["queues"] = slices.Concat(l.queues[first:], l.queues[:first])
	if len(l.queues) > 1 {
		body["round_robin"] = true
	}

	// During an outage, do not wait for a job, so that the reply shows the recovery at once.
	if call.mayWait && !l.isDisconnected {
		body["wait_ms"] = receiveWait.Milliseconds()
	}
	return body
}

// releaseUnreceived tries to return the jobs of lost responses when no further receive will.
func (l *receiveLoop) releaseUnreceived(ctx context.Context) {
	limit := l.stopLimit()
	if l.receiver.wasCancelled {
		limit /= 3 // the worker has already waited once, and must still stop within a second
	}
	body := l.receiver.beginTry()
	l.client.once(context.WithoutCancel(ctx), limit, l.client.calls, "queues:cancel-wait", body, nil)
}

// receiver numbers the tries of a loop. From these numbers, the server learns which responses were
// lost, and returns their jobs to the queue without counting an attempt.
type receiver struct {
	name         string
	sequence     uint64 // the number of the last try
	lastReceived uint64 // the number of the last successful try
	timeouts     int    // how many tries in a row have timed out
	wasCancelled bool   // the last try was still open at the worker's stop limit
}

// beginTry returns the fields of the next try.
func (r *receiver) beginTry() Fields {
	r.sequence++
	return Fields{"receiver": r.name, "sequence": r.sequence, "last_received": r.lastReceived}
}

func (r *receiver) endTry(err error) {
	if err == nil {
		r.lastReceived = r.sequence
	}
	if errors.Is(err, context.DeadlineExceeded) {
		r.timeouts++
	} else {
		r.timeouts = 0
	}
	r.wasCancelled = errors.Is(err, context.Canceled)
}

package tenure

// The call context: how running work influences the calls that it makes.
//
// Such work is a job's handler, the work or the Settle function of a step or Once, or a request
// that Idempotent protects. It puts one callContext into its context.Context. Calls and leases know
// nothing else about it. The part jobs implements the two interfaces in that value.
//
// A call that fails in the middle of begun work repeats it, or leaves its outcome to a person. So
// the call waits out an outage, within the limits of transport_retry.go.

import (
	"context"
	"maps"
	"sync"
	"time"
)

const (
	// onceWaitMax limits each call in a Once outside of jobs, which has no time limit of its own.
	onceWaitMax = 30 * time.Minute
	// requestWaitMax limits all calls of a web request together.
	requestWaitMax = 20 * time.Second
)

// callContext describes the work that makes a call. Nested work attaches a changed copy.
type callContext struct {
	work        *begunWork  // how long the call may wait, and its parent job; may be nil
	scope       callScope   // whether the call may be sent
	handler     leaseHolder // the owner of the leases that the call acquires
	jobDeadline time.Time   // set by JobTimeout; unlike other deadlines, it is not a call's timeout
}

// callScope is the position of a call in a job's attempt: the handler itself, a step or a Once.
type callScope interface {
	// admitCall returns why a call must not be sent, or nil.
	admitCall(call string, body Fields) error
	// callRefused returns the caller's error for a call that the server has refused.
	callRefused(body Fields, refused *RefusedError) error
	// outageEnded is called before a call returns that has waited out an outage.
	outageEnded(ctx context.Context)
}

// leaseHolder is a job's handler, as its locks, holds and other leases see it.
type leaseHolder interface {
	// abandoned reports whether the worker has given up on the handler, which ends all renewals.
	abandoned() bool
	// check returns errAbandoned in that case. The error must be returned to the handler.
	check() error
	// observe returns a context whose use counts like that of the handler's own.
	observe(ctx context.Context) context.Context

	noteLock(lock heldLock)
	forgetLock(lock heldLock)
	// openHold counts a hold as open until the first call of closeHold.
	openHold() (closeHold func())
}

// heldLock is a lock that running work has taken.
type heldLock interface {
	wasLost() bool
	// nameIfRefusesSteps returns the lock's name if no new step may begin under it, or else "".
	nameIfRefusesSteps() string
}

// noJob is the scope and the lease holder of a call outside of jobs.
type noJob struct{}

func (noJob) admitCall(string, Fields) error              { return nil }
func (noJob) callRefused(_ Fields, r *RefusedError) error { return r }
func (noJob) outageEnded(context.Context)                 {}
func (noJob) abandoned() bool                             { return false }
func (noJob) check() error                                { return nil }
func (noJob) observe(ctx context.Context) context.Context { return ctx }
func (noJob) noteLock(heldLock)                           {}
func (noJob) forgetLock(heldLock)                         {}
func (noJob) openHold() func()                            { return func() {} }

type callContextKey struct{}

func callContextOf(ctx context.Context) callContext {
	if caller, ok := ctx.Value(callContextKey{}).(*callContext); ok {
		return *caller
	}
	return callContext{scope: noJob{}, handler: noJob{}}
}

func (c callContext) attachTo(ctx context.Context) context.Context {
	return context.WithValue(ctx, callContextKey{}, &c)
}

func handlerOf(ctx context.Context) leaseHolder { return callContextOf(ctx).handler }

func withScope(ctx context.Context, scope callScope) context.Context {
	caller := callContextOf(ctx)
	caller.scope = scope
	return caller.attachTo(ctx)
}

// unscoped returns a context for the client's own calls. They are sent even after the attempt has
// ended, and do not wait out an outage.
func unscoped(ctx context.Context) context.Context {
	caller := callContextOf(ctx)
	caller.work = nil
	caller.scope = noJob{}
	return caller.attachTo(ctx)
}

// begunWork is work whose calls wait out an outage.
type begunWork struct {
	client *Client     // the client that has begun it
	jobID  string      // empty outside of jobs
	budget *waitBudget // nil outside of web requests

	parent  *begunWork
	ctx     context.Context // ends when the work is asked to stop
	running context.Context // ends when it returns, which may be much later
	locks   *sync.Map       // has a key for each heldLock that it has taken, and not released
}

// beginWork returns a context for work, which inherits the job and the budget of enclosing work.
func beginWork(ctx context.Context, w begunWork) (_ context.Context, end func()) {
	w.parent = begunWorkOf(ctx)
	if w.parent != nil {
		w.jobID = or(w.jobID, w.parent.jobID)
		if w.parent.budget != nil {
			w.budget = w.parent.budget
		}
	}

	w.ctx = ctx
	w.locks = new(sync.Map)
	w.running, end = context.WithCancel(context.Background())

	caller := callContextOf(ctx)
	caller.work = &w
	return caller.attachTo(ctx), end
}

// begunWorkOf returns the work of a context, or nil if there is none or it has returned.
func begunWorkOf(ctx context.Context) *begunWork {
	if w := callContextOf(ctx).work; w != nil && w.running.Err() == nil {
		return w
	}
	return nil
}

// workLifetime returns a context that ends with the enclosing work, or ctx if there is none.
func workLifetime(ctx context.Context) context.Context {
	if w := begunWorkOf(ctx); w != nil {
		return w.running
	}
	return ctx
}

// overridesTimeoutOf reports whether calls of this client wait past its timeout. A program that
// gives a second client a Timeout means it.
func (w *begunWork) overridesTimeoutOf(c *Client) bool {
	if w == nil {
		return false
	}
	return !c.hasExplicitTimeout || w.client == c || w.parent.overridesTimeoutOf(c)
}

// allowsWaiting reports whether a call that has already taken this long may continue.
func (w *begunWork) allowsWaiting(waited time.Duration) bool {
	if w == nil || w.ctx.Err() != nil || w.running.Err() != nil {
		return false
	}
	return w.jobID != "" || waited < onceWaitMax
}

// locksGuarding returns the locks of this and the enclosing work, if the call writes keys.
func (w *begunWork) locksGuarding(call string) (locks []heldLock) {
	if call != "kv:put" && call != "kv:delete" && call != "txn:run" {
		return nil
	}

	for ; w != nil; w = w.parent {
		for lock := range w.locks.Range {
			locks = append(locks, lock.(heldLock))
		}
	}
	return locks
}

// waitBudget counts the time for which any call of a request has waited for a server.
type waitBudget struct {
	mu           sync.Mutex
	spent        time.Duration
	countedUntil time.Duration // a bootTime value
}

// spend counts a wait, but not its overlap with those of other goroutines.
func (b *waitBudget) spend(from, until time.Duration) (left time.Duration) {
	b.mu.Lock()
	defer b.mu.Unlock()

	if until > max(from, b.countedUntil) {
		b.spent += until - max(from, b.countedUntil)
		b.countedUntil = until
	}
	return requestWaitMax - b.spent
}

// withParentJob names the running job in a call that needs memory. A full server lets such a call
// use its reserve, so that a backlog can drain. All tries with one id must have the same body.
func withParentJob(ctx context.Context, call string, body Fields) Fields {
	work := begunWorkOf(ctx)
	if work == nil || work.jobID == "" {
		return body
	}

	switch call {
	case "queues:enqueue", "reservations:reserve", "idempotency:once", "idempotency:begin":
		return addParentJob(body, work.jobID)
	case "txn:run":
		return addParentJobToTxn(body, work.jobID)
	}
	return body
}

func addParentJob(body Fields, id string) Fields {
	if body["job_id"] != nil { // the begin of a step already names its job
		return body
	}
	return Fields{"parent_job": id}.with(body)
}

// addParentJobToTxn changes only copies, because the caller may use an Op again in another job.
func addParentJobToTxn(part Fields, id string) Fields {
	part = maps.Clone(part)
	for _, name := range []string{"job_enqueue", "reserve", "idempotency_begin", "record"} {
		if body, ok := part[name].(Fields); ok {
			part[name] = addParentJob(body, id)
		}
	}
	if once, ok := part["once"].(Fields); ok {
		part["once"] = addParentJobToTxn(once, id)
	}

	for _, name := range []string{"then", "otherwise", "ops"} {
		if operations, ok := part[name].([]Fields); ok {
			copies := make([]Fields, len(operations))
			for i, operation := range operations {
				copies[i] = addParentJobToTxn(operation, id)
			}
			part[name] = copies
		}
	}
	return part
}

package tenure

// What a worker and its handler know about each other. Both directions use the handler's context.
//
// A handler that returns nil after it was asked to stop has either finished or given up. It can
// only have given up if it has noticed the request, so its context records how it was used. Calls
// of this client bypass that record unless they fail, because a success reveals nothing.
//
// Leases find their handler in the context too, and are not renewed after it has been abandoned.

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"
)

var errAbandoned = fmt.Errorf("tenure: %w: the worker has abandoned this handler", ErrLost)

// handlerRun is one call of a worker's handler. Its methods accept nil, for work outside a worker.
type handlerRun struct {
	stop        context.CancelCauseFunc // ends the handler's context
	isAbandoned atomic.Bool
	failedCheck atomic.Bool  // a Check has reported the loss of the job, or the abandonment
	openHolds   atomic.Int32 // reservations that are neither confirmed nor cancelled
	locks       sync.Map     // has a key for each *Lock that it or its steps have taken, and not released
	contextUse
}

// contextUse records how a handler, or the work of Once, has used its context.
type contextUse struct {
	readErr      atomic.Bool // the context's Err has returned an error
	isListening  atomic.Bool // the handler can notice the end of its context without a trace
	hasTakenDone atomic.Bool // unlike isListening, this ignores the contexts of nested work

	supervisor *supervisor // ends a handler's context just before it looks; nil for other work
}

type handlerKey struct{}

func handlerOf(ctx context.Context) *handlerRun {
	h, _ := ctx.Value(handlerKey{}).(*handlerRun)
	return h
}

func (h *handlerRun) abandoned() bool { return h != nil && h.isAbandoned.Load() }

// check returns ErrLost if the handler was abandoned. The error must be returned to the handler.
func (h *handlerRun) check() error {
	if !h.abandoned() {
		return nil
	}
	h.failedCheck.Store(true)
	return errAbandoned
}

// openHold counts a hold as open until the first call of closeHold.
func (h *handlerRun) openHold() (closeHold func()) {
	if h == nil {
		return func() {}
	}
	h.openHolds.Add(1)
	return sync.OnceFunc(func() { h.openHolds.Add(-1) })
}

// holdsLock reports whether the handler has taken a lock and not released it, even if that is lost.
func (h *handlerRun) holdsLock() bool {
	for range h.locks.Range {
		return true
	}
	return false
}

// lateOutcome returns the outcome of a handler that has returned nil after its context had ended.
func (h *handlerRun) lateOutcome(cause error) error {
	switch {
	case h.failedCheck.Load():
		return cause
	case h.isListening.Load(): // readErr proves nothing then: deriving a context calls Err too
		reason := fmt.Errorf("the handler returned after it was asked to stop, "+
			"and may not have finished: %w", cause)
		return verdict{reason, Fields{"unconfirmed": true}}
	case h.readErr.Load():
		return cause
	}
	return nil
}

// observedContext is the context that a handler, or the work of Once, gets.
type observedContext struct {
	context.Context
	use *contextUse
}

func (o observedContext) Done() <-chan struct{} {
	o.use.isListening.Store(true)
	o.use.hasTakenDone.Store(true)
	o.use.supervisor.enforce(handlerWillNotice)
	return o.Context.Done()
}

func (o observedContext) Deadline() (time.Time, bool) {
	o.use.isListening.Store(true)
	return o.Context.Deadline()
}

func (o observedContext) Err() error {
	o.use.supervisor.enforce(handlerWillNotice)
	err := o.Context.Err()
	if err != nil {
		o.use.readErr.Store(true)
	}
	return err
}

// Value detects context.Cause, which may look up the inner context without calling Err.
// Cancelling a derived context makes the same lookup, but only after a call of Done.
func (o observedContext) Value(key any) any {
	value := o.Context.Value(key)
	if _, isContext := value.(context.Context); isContext && !o.use.isListening.Load() {
		o.Err()
	}
	return value
}

// unobserved returns a context that this client can use without that counting for the handler. If
// the end of ctx can make the call fail, defer observeFailure first.
func unobserved(ctx context.Context) context.Context {
	if observed, ok := ctx.(observedContext); ok {
		return observed.Context
	}
	return ctx
}

// observeListening records that nested work, which has returned, could notice the end of ctx.
func observeListening(ctx context.Context) {
	if observed, ok := ctx.(observedContext); ok {
		observed.use.isListening.Store(true)
	} else {
		ctx.Done()
	}
}

// observeFailure counts an error after the end of a handler's context as having seen that end.
func observeFailure(ctx context.Context, err *error) {
	if *err != nil && unobserved(ctx).Err() != nil {
		ctx.Err()
	}
}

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

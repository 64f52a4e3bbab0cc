package tenure

// A handler as its worker and its leases see it.

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
)

// handlerState is how far a handler has been stopped, and what it holds. It implements leaseHolder
// and contextObserver. It has no mutex, because a context may report its use from anywhere.
type handlerState struct {
	stop   context.CancelCauseFunc // asks it to stop; its context keeps the reason
	onLook func()                  // may call stop just before the handler looks

	notice      atomic.Int32 // the highest stopNotice so far
	isAbandoned atomic.Bool

	openHolds atomic.Int32 // reservations that are neither confirmed nor cancelled
	locks     sync.Map     // has a key for each heldLock of the handler or its steps
}

func (h *handlerState) observe(ctx context.Context) context.Context { return observedContext{ctx, h} }

func (h *handlerState) note(notice stopNotice) {
	for known := h.noticed(); known < notice; known = h.noticed() {
		h.notice.CompareAndSwap(int32(known), int32(notice))
	}
}

func (h *handlerState) noticed() stopNotice { return stopNotice(h.notice.Load()) }
func (h *handlerState) isListening() bool   { return h.noticed() >= listens }
func (h *handlerState) beforeLook()         { h.onLook() }

func (h *handlerState) abandon()        { h.isAbandoned.Store(true) }
func (h *handlerState) abandoned() bool { return h.isAbandoned.Load() }

func (h *handlerState) check() error {
	if !h.abandoned() {
		return nil
	}
	h.note(failedCheck)
	return errAbandoned
}

func (h *handlerState) openHold() (closeHold func()) {
	h.openHolds.Add(1)
	return sync.OnceFunc(func() { h.openHolds.Add(-1) })
}

func (h *handlerState) noteLock(lock heldLock)   { h.locks.Store(lock, nil) }
func (h *handlerState) forgetLock(lock heldLock) { h.locks.Delete(lock) }

// holdsLock reports whether the handler has taken a lock and not released it, even if that is lost.
func (h *handlerState) holdsLock() bool {
	for range h.locks.Range {
		return true
	}
	return false
}

// lateOutcome returns the outcome of a handler that has returned nil after its context had ended.
func (h *handlerState) lateOutcome(cause error) error {
	switch h.noticed() {
	case sawError, failedCheck:
		return cause
	case listens, holdsDone: // sawError proves nothing then: deriving a context calls Err too
		reason := fmt.Errorf("the handler returned after it was asked to stop, "+
			"and may not have finished: %w", cause)
		return verdict{reason, Fields{"unconfirmed": true}}
	}
	return nil
}

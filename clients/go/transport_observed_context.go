package tenure

// Work that returns nil after it was asked to stop has either finished or given up. It can only
// have given up if it has noticed the request, so its context reports how it is used. Calls of this
// client bypass that report unless they fail, because a success reveals nothing.

import (
	"context"
	"time"
)

// stopNotice says how work may have learned of a request to stop. The values are ordered: for a
// handler, only the highest one matters.
type stopNotice int32

const (
	noticedNothing stopNotice = iota
	sawError                  // the context's Err has returned an error
	listens                   // it has read the Deadline, or its nested work has listened
	holdsDone                 // it has taken the Done channel, so it can notice at any moment
	failedCheck               // a Check has reported the loss of the job, or the abandonment
)

// contextObserver records how work uses its context.
type contextObserver interface {
	note(stopNotice)
	// isListening reports whether the work can notice the end of its context without a trace.
	isListening() bool
	// beforeLook is the last chance to end the context before the work looks at it.
	beforeLook()
}

// observedContext is the context that a handler, or the work of Once, gets.
type observedContext struct {
	context.Context
	observer contextObserver
}

func (o observedContext) Done() <-chan struct{} {
	o.observer.note(holdsDone)
	o.observer.beforeLook()
	return o.Context.Done()
}

func (o observedContext) Deadline() (time.Time, bool) {
	o.observer.note(listens)
	return o.Context.Deadline()
}

func (o observedContext) Err() error {
	o.observer.beforeLook()
	err := o.Context.Err()
	if err != nil {
		o.observer.note(sawError)
	}
	return err
}

// Value detects context.Cause, which may look up the inner context without calling Err.
// Cancelling a derived context makes the same lookup, but only after a call of Done.
func (o observedContext) Value(key any) any {
	value := o.Context.Value(key)
	if _, isContext := value.(context.Context); isContext && !o.observer.isListening() {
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
		observed.observer.note(listens)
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

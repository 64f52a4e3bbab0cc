package tenure

import (
	"context"
	"time"
)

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

package tenure

// How steps, waits and calls reach their attempt. A workScope is the callScope and the onceScope of
// a handler's context. It asks jobs_attempt.go for each decision, and does the waiting.
//
// An errgroup would cancel parallel work at the first error, and leave its outcome unknown. So
// errors are held back until that work has finished.

import (
	"context"
	"errors"
	"reflect"
	"runtime"
	"strings"
	"time"
)

const (
	// errorWait is how long an error waits for other steps, which may be waiting for it.
	errorWait = 30 * time.Second
	// stepGap is how long a stored failure allows for another goroutine to begin its next step.
	stepGap = 50 * time.Millisecond
)

// callerOf returns the scope that calls a step, even if ctx does not come from the handler.
func (a *jobAttempt) callerOf(ctx context.Context) *workScope {
	if scope, ok := callContextOf(ctx).scope.(*workScope); ok && scope.attempt == a {
		return scope
	}
	return a.root
}

// run runs a step or a wait. Every error except a stored failure ends the job's attempt.
func (a *jobAttempt) run(
	ctx context.Context, kind scopeKind, name string, body func(*workScope) error,
) error {
	scope, err := a.callerOf(ctx).begin(ctx, kind, name)
	if err != nil {
		return err
	}

	err = recovering(func() error { return body(scope) })
	_, isStored := err.(*FailedError)
	if err != nil && !isStored {
		err = scope.endAttempt(err)
	}

	// Note the failure while its step still runs, so that the handler cannot return in between.
	isForHandler := isStored && !scope.parent.isNested()
	if isForHandler {
		a.noteHeldFailure(name)
	}
	scope.finish()

	if err != nil {
		scope.holdError()
	}
	if isStored {
		a.noteFailure(name, isForHandler && !a.isCancelledBranch(ctx))
	}
	return err
}

// begin returns the scope of a new step, Once or wait, which counts as running until finish.
func (s *workScope) begin(ctx context.Context, kind scopeKind, name string) (*workScope, error) {
	a := s.attempt
	scope := &workScope{attempt: a, parent: s, kind: kind, name: name, ctx: unobserved(ctx)}

	err := a.admit(scope)
	if err == nil {
		return scope, nil
	}

	if errors.As(err, new(lateCallError)) {
		a.report(err)
	}
	if isRejection(err) {
		err = scope.attemptEndedBy(err)
	}
	s.holdError()
	return nil, err
}

func (s *workScope) beginOnce(ctx context.Context, key string) (onceScope, error) {
	return s.begin(ctx, onceKind, key)
}

func (s *workScope) supervise(ctx context.Context, o workOptions) (supervisedTask, error) {
	if s.attempt.isReported() {
		return unsupervised{}, nil
	}

	entered, err := s.attempt.job.supervisor.enter(ctx, o)
	s.task, _ = entered.(*task)
	return entered, err
}

func (s *workScope) outageEnded(ctx context.Context) {
	if !s.attempt.isReported() {
		s.attempt.job.supervisor.confirmLease(ctx)
	}
}

// holdError delays an error on its way to the handler until no step or Once is running. An error
// inside other work must not wait, because that work is waiting for it.
func (s *workScope) holdError() {
	a := s.attempt
	if s.isNested() {
		return
	}

	limit := time.After(a.errorWait)
	for {
		isBusy, mayBegin, changed := a.activity()
		if !isBusy && !mayBegin {
			return
		}

		// A stored failure lets the attempt continue, so another goroutine may be between two
		// steps. An errgroup would cancel the second in every attempt, and the job could never end.
		var quiet <-chan time.Time
		if !isBusy {
			quiet = time.After(a.stepGap)
		}

		select {
		case <-changed:
			continue
		case <-quiet:
		case <-limit:
		case <-a.ctx.Done():
		}
		return
	}
}

// admitCall refuses a call from a scope that has ended, unless it is a read, renews or releases a
// lease, or reports on work that has begun.
func (s *workScope) admitCall(call string, body Fields) error {
	switch _, verb, _ := strings.Cut(call, ":"); verb {
	case "", "get", "range", "history", "watch", "poll", "heartbeat", "cancel-wait":
		return nil
	}
	switch call {
	case "sessions:renew", "sessions:end", "locks:release", "reservations:extend", "reservations:cancel",
		"services:drain", "services:deregister", "idempotency:complete", "idempotency:fail":
		return nil
	}

	err := s.admitChange(call, body)
	if err != nil {
		s.holdError()
	}
	return err
}

// keyedCallIn names the call that uses a key in a request, or in a part of a transaction. If there
// is none, it returns "".
func keyedCallIn(call string, body Fields) string {
	hasKey := body["key"] != nil && body["key"] != ""
	switch call {
	case "idempotency:once", "once":
		return "Once"
	case "reservations:reserve", "reserve":
		if hasKey && body["confirm"] == true {
			return "Take"
		} else if hasKey {
			return "Reserve"
		}
	case "jobs":
		if hasKey {
			return "Enqueue"
		}
	case outboxCall:
		if hasKey {
			return "AddToOutbox"
		}
	case "queues:enqueue", "job_enqueue", "txn:run", "then", "otherwise":
		for name, value := range body {
			parts, _ := value.([]Fields)
			if part, isSingle := value.(Fields); isSingle {
				parts = []Fields{part}
			}
			for _, part := range parts {
				if found := keyedCallIn(name, part); found != "" {
					return found
				}
			}
		}
	}
	return ""
}

// The functions that show what a goroutine is running. Its context cannot: goroutines share one,
// and a closure can easily use the handler's context instead of the work's.
const (
	handlerFrame = "callHandler"
	stepFrame    = "runStep[...]"
	workFrame    = "runOnce[...]" // a step or Once
)

// isOnStack reports whether this goroutine is inside a function of this package.
func isOnStack(function string) bool {
	callers := make([]uintptr, 64)
	count := runtime.Callers(0, callers)
	for count == len(callers) {
		callers = make([]uintptr, 2*count)
		count = runtime.Callers(0, callers)
	}

	function = reflect.TypeFor[Job]().PkgPath() + "." + function
	frames := runtime.CallersFrames(callers[:count])
	for more := true; more; {
		var frame runtime.Frame
		frame, more = frames.Next()
		if frame.Function == function {
			return true
		}
	}
	return false
}

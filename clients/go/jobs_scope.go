package tenure

// How steps, waits and calls reach their attempt. A workScope is the callScope and the onceScope of
// a handler's context. It asks jobs_attempt.go for each decision.

import (
	"context"
	"errors"
	"reflect"
	"runtime"
	"strings"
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
	scope, err := a.callerOf(ctx).begin(kind, name, readCallStack())
	if err != nil {
		return err
	}
	defer scope.finish()

	err = recovering(func() error { return callStep(scope, body) })
	if _, isStored := err.(*FailedError); isStored {
		a.noteFailure(name)
	} else if err != nil {
		return scope.endAttempt(err)
	}
	return err
}

// callStep marks the goroutine of a step or a wait for readCallStack.
func callStep(scope *workScope, body func(*workScope) error) error { return body(scope) }

// send makes the call of a wait, a patch or a retirement as a supervised task, so that an outage
// does not stop the handler. The program cannot cancel the call, because only a wait that the
// server knows can wake the job.
func (s *workScope) send(call string, details Fields, reply any) error {
	job, ctx := s.attempt.job, s.attempt.ctx
	task, err := job.supervisor.enter(ctx, workOptions{})
	if err == nil {
		err = job.client.Change(ctx, call, job.receipt().with(details), reply)
		task.leave(ctx, err)
	}
	if err != nil {
		return job.handleBeginError(s.name, err)
	}

	// Another goroutine may have called a step or Once during the request.
	return s.parent.endedBy()
}

// begin returns the scope of a new step, Once or wait, which counts as running until finish.
func (s *workScope) begin(kind scopeKind, name string, stack callStack) (*workScope, error) {
	a := s.attempt
	scope := &workScope{attempt: a, parent: s, kind: kind, name: name}

	err := a.admit(scope, stack)
	if err == nil {
		return scope, nil
	}

	if errors.As(err, new(lateCallError)) {
		a.report(err)
	}
	if isRejection(err) {
		err = scope.attemptEndedBy(err)
	}
	return nil, err
}

func (s *workScope) beginOnce(key string) (onceScope, error) {
	return s.begin(onceKind, key, callStack{}) // any goroutine may call Once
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

// admitCall refuses a call from a scope that has ended, unless it is a read, renews or releases a
// lease, or reports on work that has begun.
func (s *workScope) admitCall(call string, body Fields) error {
	_, verb, isPost := strings.Cut(call, ":")
	if !isPost || isReadVerb(verb) || verb == "heartbeat" || verb == "cancel-wait" {
		return nil
	}
	switch call {
	case "sessions:renew", "sessions:end", "locks:release", "reservations:extend", "reservations:cancel",
		"services:drain", "services:deregister", "idempotency:complete", "idempotency:fail":
		return nil
	}
	return s.admitChange(call, body)
}

// callStack says what a goroutine is running. Its context cannot: goroutines share one, and a
// closure can easily use the handler's context instead of the work's.
type callStack struct{ isInHandler, isInStep, isInOnce bool }

// The functions that mark a stack. A step runs in a new goroutine, but Once runs in its caller's.
var (
	packagePath  = reflect.TypeFor[Job]().PkgPath()
	handlerFrame = packagePath + ".callHandler"
	stepFrame    = packagePath + ".callStep"
	onceFrame    = packagePath + ".OnceJSON[...]"
)

// readCallStack looks at every frame of this goroutine, however many there are.
func readCallStack() (stack callStack) {
	callers := make([]uintptr, 64)
	count := runtime.Callers(2, callers)
	for count == len(callers) {
		callers = make([]uintptr, 2*count)
		count = runtime.Callers(2, callers)
	}

	// Callers has an entry for each inlined call too. CallersFrames would also look up files and
	// lines, which takes longer.
	for _, returnAddress := range callers[:count] {
		switch runtime.FuncForPC(returnAddress - 1).Name() {
		case handlerFrame:
			stack.isInHandler = true
		case stepFrame:
			stack.isInStep = true
		case onceFrame:
			stack.isInOnce = true
		}
	}
	return stack
}

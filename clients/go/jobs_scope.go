package tenure

// How steps, waits and calls reach their attempt. A workScope is the callScope and the onceScope of
// a handler's context. It asks jobs_attempt.go for each decision.

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"runtime"
	"slices"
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
	switch _, verb, _ := strings.Cut(call, ":"); verb {
	case "", "get", "range", "history", "watch", "poll", "heartbeat", "cancel-wait":
		return nil
	}
	switch call {
	case "sessions:renew", "sessions:end", "locks:release", "reservations:extend", "reservations:cancel",
		"services:drain", "services:deregister", "idempotency:complete", "idempotency:fail":
		return nil
	}
	return s.admitChange(call, body)
}

// updateCall is the name by which a handler's scope knows Update.
const updateCall = "kv:update"

// keyedCallIn names the call that uses a key in a request, or in a part of a transaction. If there
// is none, it returns "".
func keyedCallIn(call string, body Fields) string {
	hasKey := !lacksKey(body)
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
	case "queues:enqueue", "job_enqueue", "txn:run", "txn", "then", "otherwise":
		return findInParts(body, keyedCallIn)
	}
	return ""
}

// keylessChangeIn describes a change that happens again whenever a request, or a part of a
// transaction, is repeated. If there is none, it returns "".
func keylessChangeIn(call string, body Fields) string {
	describe := func(what, field string) string { return fmt.Sprintf("%s `%v`", what, body[field]) }

	switch call {
	case "queues:enqueue", "job_enqueue":
		if slices.ContainsFunc(requestParts(body["jobs"]), lacksKey) {
			return describe("an enqueue to", "queue")
		}
	case outboxCall:
		if lacksKey(body) {
			return describe("an enqueue to", "queue")
		}
	case updateCall:
		return describe("an update of the key", "key")
	case "counters:add", "counter_add", "counters:set", "counter_set":
		return describe("a change of the counter", "name")
	case "sequences:next", "sequence_next":
		return describe("a change of the sequence", "name")
	case "reservations:confirm", "reservation_confirm":
		return describe("a change of the pool", "pool")
	case "reservations:reserve", "reserve":
		if lacksKey(body) && body["confirm"] == true {
			return describe("a change of the pool", "pool")
		}
	case "pools:restock", "pool_restock", "pools:return", "pool_return":
		if lacksKey(body) {
			return describe("a change of the pool", "name")
		}
	case "txn:run", "txn", "then", "otherwise":
		return findInParts(body, keylessChangeIn)
	}
	return ""
}

func lacksKey(body Fields) bool { return body["key"] == nil || body["key"] == "" }

// findInParts returns the first text that describe has for a part of a request.
func findInParts(body Fields, describe func(name string, part Fields) string) string {
	for name, value := range body {
		for _, part := range requestParts(value) {
			if found := describe(name, part); found != "" {
				return found
			}
		}
	}
	return ""
}

// requestParts returns the objects in a field. A raw call may have any type that JSON can encode.
func requestParts(value any) []Fields {
	switch value := value.(type) {
	case nil, string, []byte, bool, int, int64, uint64, float64:
		return nil
	case Fields:
		return []Fields{value}
	case []Fields:
		return value
	}

	text, _ := json.Marshal(value) // the call itself reports an error
	var parts []Fields
	if bytes.HasPrefix(text, []byte("{")) {
		text = slices.Concat([]byte("["), text, []byte("]"))
	}
	json.Unmarshal(text, &parts) // anything but objects has no parts
	return parts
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

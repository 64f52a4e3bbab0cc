package tenure

// A handler continues only with stored outcomes. Go cannot stop one that ignores a step's error, so
// the client remembers that error, and refuses the handler's further changes.
//
// The handler and each running work are nested scopes, which calls find in their context. A step's
// error ends the scopes that enclose the step. Work that runs beside it can finish.
//
// A context may outlive its work, and then serve other jobs. So it refuses changes only until the
// work has returned or, for a handler, until the attempt has been reported too.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// ErrAttemptEnded means that a step or a wait has no stored outcome, so this attempt of its job
// cannot continue. Return from the handler. See [Step] and [WaitFor].
var ErrAttemptEnded = errors.New("the attempt has ended")

const (
	// failureWait is how long a stored failure waits for other steps, which may be waiting for it.
	failureWait = 30 * time.Second
	// stepGap is how long a stored failure or a wait allows for another goroutine to begin its
	// next step.
	stepGap = 50 * time.Millisecond
)

// stepTracker holds the steps and waits of one attempt of a job.
type stepTracker struct {
	ctx                  context.Context // the handler's
	root                 *workScope
	isReported           atomic.Bool
	failureWait, stepGap time.Duration // equal to the constants, except in tests

	mu         sync.Mutex      // also guards the scopes
	names      map[string]bool // every name that the attempt has used
	running    map[string]*runningStep
	works      map[*workScope]bool // the scope of each step and Once in progress
	failures   map[string]int      // for each step that has returned a failure, how many had begun by then
	hasOverlap bool                // two steps have run at the same time
	changed    chan struct{}       // closed and replaced when running or works changes
	idle       chan struct{}       // closed when the handler has returned, and no step is running

	hasFailureInHandler     bool // a step that is not nested has returned its stored failure
	hasFailureBesideWait    bool // a step has returned its stored failure while a wait was running
	hasCancelledPendingWait bool // the program has cancelled a wait that can wake the job
}

type runningStep struct {
	ctx       context.Context // the caller's
	caller    *workScope
	hasFailed bool   // its failure is stored, and waits for the other steps
	isWait    bool   // it is a wait or a sleep
	isAlone   bool   // no other step, wait or Once has run beside it
	turn      uint64 // of a wait: 0 during its call, and then its end order or pendingTurn

	isBesideFailure bool // a stored failure has reached the handler, which may drop this wait
	isDropped       bool // the attempt continues without this wait
}

// hasOutcome reports whether the step or wait has ended, and only waits for others.
func (s *runningStep) hasOutcome() bool { return s.hasFailed || s.turn != 0 && s.turn != pendingTurn }

// workScope is a handler, or the work of a step or Once in it. It is nil outside a worker.
type workScope struct {
	steps       *stepTracker
	parent      *workScope
	err         error // the step's error that has ended this scope
	hasReturned bool
}

func newStepTracker(ctx context.Context) *stepTracker {
	t := &stepTracker{
		ctx:         ctx,
		failureWait: failureWait,
		stepGap:     stepGap,
		names:       map[string]bool{},
		running:     map[string]*runningStep{},
		works:       map[*workScope]bool{},
		failures:    map[string]int{},
		changed:     make(chan struct{}),
		idle:        make(chan struct{}),
	}
	t.root = &workScope{steps: t}
	return t
}

// callerOf returns the scope that calls a step, even if ctx does not come from the handler.
func (t *stepTracker) callerOf(ctx context.Context) *workScope {
	if scope := workScopeOf(ctx); scope != nil && scope.steps == t {
		return scope
	}
	return t.root
}

// begin counts a step as running until finish is called.
func (t *stepTracker) begin(name string, step runningStep) error {
	t.mu.Lock()
	defer t.mu.Unlock()

	step.caller = step.caller.active()
	if step.caller.err == errSuspended {
		return fmt.Errorf("tenure: %w: the job was suspended before the step %q began", ErrAttemptEnded, name)
	}
	if step.caller.hasReturned || t.isIdle() {
		return fmt.Errorf("tenure: %w: its handler returned before the step %q began", ErrAttemptEnded, name)
	}
	if t.names[name] {
		return invalid("the step %q is used twice in this attempt: in a loop, add the item's id to the name", name)
	}

	// A replayed failure can cancel a branch before that has reached its wait.
	step.isBesideFailure = step.isWait && t.hasFailureInHandler && t.isCancelledByProgram(step.ctx)

	t.names[name] = true
	t.running[name] = &step
	t.hasOverlap = t.hasOverlap || len(t.running) > 1
	t.announceChange()
	step.isAlone = len(t.running) == 1 && len(t.works) == 0
	return nil
}

func (t *stepTracker) finish(name string) {
	t.mu.Lock()
	defer t.mu.Unlock()

	if t.running[name].hasFailed {
		t.failures[name] = len(t.names)
		t.hasFailureBesideWait = t.hasFailureBesideWait || t.hasRunningWait()
	}

	// A nested failure does not count, because a replay may skip the work around it.
	if step := t.running[name]; step.hasFailed && step.caller == t.root {
		t.hasFailureInHandler = true
		for _, other := range t.running {
			other.isBesideFailure = other.isWait
		}
	}

	// Other held failures need not start their gap again, but a wait must see every end.
	if !t.running[name].hasFailed || t.hasRunningWait() {
		t.announceChange()
	}

	delete(t.running, name)
	if t.isIdle() {
		close(t.idle)
	}
}

func (t *stepTracker) announceChange() {
	for _, step := range t.running {
		step.isAlone = false
	}

	close(t.changed)
	t.changed = make(chan struct{})
}

// holdFailure delays a step's stored failure until no other step is running. Otherwise, an errgroup
// would cancel those steps in every attempt, and the job could never finish.
func (t *stepTracker) holdFailure(ctx context.Context, name string) {
	if mustWait := t.markFailed(name); !mustWait {
		return
	}

	limit := time.After(t.failureWait)
	for {
		var quiet <-chan time.Time
		isBusy, changed := t.activity()
		if !isBusy {
			quiet = time.After(t.stepGap)
		}

		select {
		case <-changed:
			continue
		case <-quiet:
		case <-limit:
		case <-unobserved(ctx).Done():
		case <-t.ctx.Done():
		}
		return
	}
}

// markFailed notes a stored failure. A nested step must not wait, because other work waits for it.
func (t *stepTracker) markFailed(name string) (mustWait bool) {
	t.mu.Lock()
	defer t.mu.Unlock()

	step := t.running[name]
	step.hasFailed = true
	t.announceChange()
	return t.hasOverlap && step.caller == t.root
}

// activity reports whether a step has no outcome yet, with a channel for the next change.
func (t *stepTracker) activity() (isBusy bool, changed <-chan struct{}) {
	t.mu.Lock()
	defer t.mu.Unlock()

	for _, step := range t.running {
		isBusy = isBusy || !step.hasFailed && step.turn == 0
	}
	return isBusy, t.changed
}

// hasStepsAfterFailure reports whether any step has begun since this one returned its failure.
func (t *stepTracker) hasStepsAfterFailure(name string) bool {
	t.mu.Lock()
	defer t.mu.Unlock()

	begunBefore, hasFailed := t.failures[name]
	return hasFailed && len(t.names) > begunBefore
}

// handlerReturned lets only running work begin further steps. It returns the names of the running
// steps, and whether another step's failure or error has given the handler a reason not to wait.
func (t *stepTracker) handlerReturned() (running []string, isExcused bool) {
	t.mu.Lock()
	defer t.mu.Unlock()

	t.root.hasReturned = true
	if t.isIdle() {
		close(t.idle)
	}

	needsWait := false
	for name, step := range t.running {
		if step.isWait {
			t.endIfCancelled(name, step)
			needsWait = needsWait || !t.tryDrop(step)
		}
	}
	t.announceChange() // wakes the dropped waits

	isExcused = t.root.err != nil || len(t.failures) > 0 && !needsWait
	return slices.Sorted(maps.Keys(t.running)), isExcused
}

func (t *stepTracker) isIdle() bool { return t.root.hasReturned && len(t.running) == 0 }

// isCancelledByProgram reports whether a step's context has ended, but the handler's has not.
func (t *stepTracker) isCancelledByProgram(ctx context.Context) bool {
	return t.ctx.Err() == nil && unobserved(ctx).Err() != nil
}

// outcome returns the outcome of the attempt, given what its handler has returned.
func (t *stepTracker) outcome(returned error) error {
	ended := t.root.endedBy()
	if ended == nil {
		return returned
	}

	t.mu.Lock()
	defer t.mu.Unlock()

	yieldsToFailure := rankOf(ended) <= rankCancelled || ended == errSuspended && t.hasFailureBesideWait
	if yieldsToFailure && uncaughtFailure(returned) != nil {
		return returned
	}

	if name, isWait := ended.(cancelledWaitError); isWait {
		// An errgroup cancels a wait after any error, which a suspension would hide for days.
		isFromWait := errors.Is(returned, ErrAttemptEnded) || errors.Is(returned, context.Canceled)
		if returned != nil && !isFromWait {
			return returned
		}

		// Without a pending wait, the job would wake at once, again and again.
		if t.hasCancelledPendingWait {
			return cmp.Or[error](t.checkNoHold(string(name)), errSuspended)
		}
	}
	return ended
}

type workScopeKey struct{}

func workScopeOf(ctx context.Context) *workScope {
	scope, _ := ctx.Value(workScopeKey{}).(*workScope)
	return scope
}

// unscoped returns a context for the client's own calls. They are sent even after the attempt has
// ended, and do not wait out an outage.
func unscoped(ctx context.Context) context.Context {
	ctx = context.WithValue(ctx, workKey{}, nil)
	return context.WithValue(ctx, workScopeKey{}, nil)
}

// enter returns a context with a new scope inside this one.
func (s *workScope) enter(ctx context.Context) (_ context.Context, leave func()) {
	if s == nil {
		return ctx, func() {}
	}
	t := s.steps
	t.mu.Lock()
	defer t.mu.Unlock()

	inner := &workScope{steps: t, parent: s}
	if t.root.err == errSuspended && !t.isReported.Load() {
		inner.err = errSuspended // the job was suspended after the caller's check
	}
	t.works[inner] = true
	t.announceChange()

	return context.WithValue(ctx, workScopeKey{}, inner), func() {
		t.mu.Lock()
		defer t.mu.Unlock()

		inner.hasReturned = true
		delete(t.works, inner)
		t.announceChange()
	}
}

// active skips the scopes of work that has returned, whose context may still be in use.
func (s *workScope) active() *workScope {
	for s.hasReturned && s.parent != nil {
		s = s.parent
	}
	return s
}

// endAtStep ends this scope with the error of a step or a wait that was called with ctx.
func (s *workScope) endAtStep(ctx context.Context, err error) {
	// A program usually cancels a step because of another error, which should decide instead.
	if s.steps.isCancelledByProgram(ctx) && rankOf(err) == rankFails && !isRejection(err) {
		err = cancelledStepError{err}
	}

	s.steps.mu.Lock()
	defer s.steps.mu.Unlock()
	s.endLocked(err)
}

// endLocked ends this scope and all around it. The first error of the highest rank stays.
func (s *workScope) endLocked(err error) {
	for ; s != nil; s = s.parent {
		if s.err == nil || rankOf(err) > rankOf(s.err) {
			s.err = err
		}
	}
}

// The ranks of the errors of steps. A cancellation is usually the result of another step's error,
// as in an errgroup. A job that keeps failing must use its attempts, even if another step snoozes.
const (
	rankCancelledWait = iota
	rankCancelled
	rankSuspended
	rankHandover
	rankWaits
	rankFails
)

func rankOf(err error) int {
	switch err.(type) {
	case cancelledWaitError:
		return rankCancelledWait
	case cancelledStepError:
		return rankCancelled
	}
	if err == errSuspended {
		return rankSuspended
	}
	if errors.Is(err, errHandover) {
		return rankHandover
	}
	if isSnooze(err) || waitForStep(err) != nil {
		return rankWaits
	}
	return rankFails
}

// cancelledStepError is the error of a step that the program has cancelled.
type cancelledStepError struct{ error }

func (e cancelledStepError) Unwrap() error { return e.error }

// endedBy returns the error that has ended this scope, or nil.
func (s *workScope) endedBy() error {
	if s == nil {
		return nil
	}
	s.steps.mu.Lock()
	defer s.steps.mu.Unlock()

	// A program that cancels a step in another goroutine may continue before that has returned.
	s = s.active()
	for name, step := range s.steps.running {
		if step.caller == s {
			s.steps.endIfCancelled(name, step)
		}
	}
	return s.err
}

// endIfCancelled ends the scope of a caller that has cancelled a step or wait without an outcome.
// The mutex must be held.
func (t *stepTracker) endIfCancelled(name string, step *runningStep) {
	if step.hasOutcome() || !t.isCancelledByProgram(step.ctx) || t.tryDrop(step) {
		return
	}
	if step.isWait {
		step.caller.endLocked(cancelledWaitError(name))
		return
	}

	err := fmt.Errorf("the step %q was cancelled while it ran: %w", name, step.ctx.Err())
	step.caller.endLocked(cancelledStepError{err})
}

// check returns ErrAttemptEnded if this scope has ended. It does not wrap the step's error, which
// the caller could mistake for the response to its own call.
func (s *workScope) check(call string) error {
	if err := s.endedBy(); err != nil {
		return fmt.Errorf("tenure: %s is refused, because %w: %s", call, ErrAttemptEnded, shortReason(err))
	}
	return nil
}

// checkChange is like check, but refuses nothing once the scope's work is over.
func (s *workScope) checkChange(call string) error {
	if s == nil || s.isClosed() {
		return nil
	}
	return s.check(call)
}

func (s *workScope) isClosed() bool {
	s.steps.mu.Lock()
	defer s.steps.mu.Unlock()
	return s.hasReturned && (s.parent != nil || s.steps.isReported.Load())
}

// checkCall refuses a call from a scope that has ended, unless it is a read, renews or releases a
// lease, or reports on work that has begun.
func checkCall(ctx context.Context, call string) error {
	switch _, verb, _ := strings.Cut(call, ":"); verb {
	case "", "get", "range", "history", "watch", "poll", "heartbeat", "cancel-wait":
		return nil
	}
	switch call {
	case "sessions:renew", "sessions:end", "locks:release", "reservations:extend", "reservations:cancel",
		"services:drain", "services:deregister", "idempotency:complete", "idempotency:fail":
		return nil
	}
	return workScopeOf(ctx).checkChange(call)
}

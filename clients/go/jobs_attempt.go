package tenure

// A handler continues only with stored outcomes. Go cannot stop one that ignores a step's error, so
// the client remembers that error, and refuses the handler's further changes.
//
// The handler and each running work are nested scopes, which calls find in their context. A step's
// error ends the scopes that enclose the step. Work that runs beside it can finish.
//
// An errgroup would cancel that work at the first error, and leave its outcome unknown. So errors
// are held back until the work has finished.
//
// A context may outlive its work, and then serve other jobs. So it refuses changes only until the
// work has returned or, for a handler, until the attempt has been reported too.

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// errorWait is how long an error waits for other steps, which may be waiting for it.
	errorWait = 30 * time.Second
	// stepGap is how long a stored failure allows for another goroutine to begin its next step.
	stepGap = 50 * time.Millisecond
)

// stepTracker holds the steps and waits of one attempt of a job.
type stepTracker struct {
	job                *Job
	ctx                context.Context // the handler's
	root               *workScope
	report             func(error) // logs an error, and passes it to OnError
	isReported         atomic.Bool
	errorWait, stepGap time.Duration // equal to the constants, except in tests

	mu           sync.Mutex      // also guards the scopes
	names        map[string]bool // every name that the attempt has used
	running      []*workScope    // each step, Once and wait in progress, the oldest first
	failures     map[string]int  // for each step that has failed, how many had begun by then
	hasOverlap   bool            // two calls have run at the same time
	keyedCall    string          // a call outside of steps that has used a key
	suspendedFor string          // the name of the pending wait
	changed      chan struct{}   // closed and replaced when running changes
	idle         chan struct{}   // closed when the handler has returned, and no step is running

	failedStep         string // the last step with a stored failure, unless it is nested
	hasReceivedFailure bool   // such a failure has reached the handler
}

type scopeKind string

const (
	stepKind scopeKind = "step"
	onceKind scopeKind = "Once"
	waitKind scopeKind = "wait"
)

// workScope is a handler, or a step, Once or wait in it.
type workScope struct {
	steps *stepTracker

	// These are empty for the handler.
	parent *workScope
	kind   scopeKind
	name   string
	ctx    context.Context // the caller's
	task   *task           // nil unless it is supervised

	err         error // the step's error that has ended this scope
	hasReturned bool
}

func (s *workScope) String() string { return fmt.Sprintf("the %s `%s`", s.kind, s.name) }

func newStepTracker(ctx context.Context, job *Job, report func(error)) *stepTracker {
	t := &stepTracker{
		ctx:       ctx,
		job:       job,
		report:    report,
		errorWait: errorWait,
		stepGap:   stepGap,
		names:     map[string]bool{},
		failures:  map[string]int{},
		changed:   make(chan struct{}),
		idle:      make(chan struct{}),
	}
	t.root = &workScope{steps: t}
	return t
}

// admit adds a scope to the running ones, or returns why it must not begin.
func (t *stepTracker) admit(scope *workScope) error {
	t.mu.Lock()
	defer t.mu.Unlock()

	if err := t.refusal(scope); err != nil {
		return err
	}
	if err := t.mistakeIn(scope); err != nil {
		mistake := Reject(err)
		scope.endLocked(mistake)
		return mistake
	}

	if scope.kind == onceKind {
		scope.parent.noteKeyedCall("Once")
	} else {
		t.names[scope.name] = true
	}
	scope.parent = scope.parent.active()
	t.running = append(t.running, scope)
	t.hasOverlap = t.hasOverlap || len(t.running) > 1
	t.announceChange()
	return nil
}

// refusal returns ErrAttemptEnded if it is too late for a call. The caller holds the mutex.
func (t *stepTracker) refusal(call *workScope) error {
	if call.kind == onceKind {
		return call.parent.changeRefusal("once")
	}

	// The handler's own goroutine may still call a step in its error branch, or in a deferred call.
	if t.root.err == errSuspended && !isOnStack(handlerFrame) {
		return lateCallError{call.String(), t.suspendedFor}
	}

	caller := call.parent.active()
	if err := caller.endedByLocked(); err != nil {
		return refusedAfter(err, call.String())
	}
	if caller.hasReturned || t.isIdle() {
		return fmt.Errorf("tenure: %w: its handler returned before %v began", ErrAttemptEnded, call)
	}
	return nil
}

// mistakeIn returns what is wrong with a call in every attempt. The caller holds the mutex.
func (t *stepTracker) mistakeIn(call *workScope) error {
	if call.kind != onceKind && t.names[call.name] {
		return invalid("the name of %v is used twice in this attempt: "+
			"in a loop, add the item's id to the name", call)
	}
	if call.kind == waitKind {
		return t.checkMayWait(call)
	}
	if len(t.running) > 0 && t.running[0].kind == waitKind { // a wait is always the only one
		return notAloneError(t.running[0], call)
	}
	return nil
}

// checkMayWait returns why the job could not be suspended here. The caller holds the mutex.
func (t *stepTracker) checkMayWait(wait *workScope) error {
	inside := invalid("the wait or sleep `%s` is inside a step or Once, "+
		"which cannot be suspended: move it out, into the handler", wait.name)
	handler := t.job.handler

	switch {
	case wait.parent.active() != t.root:
		return inside
	case isOnStack(workFrame):
		// The context does not show which work is calling, so none may report an outcome.
		for _, work := range t.running {
			work.endLocked(Reject(inside))
		}
		return inside
	case !isOnStack(handlerFrame):
		return invalid("%v is outside of the handler's own goroutine: a wait must stand alone, "+
			"so call it directly in the handler, after its steps. "+
			"For an independent timer, enqueue another job", wait)
	case len(t.running) > 0:
		return notAloneError(wait, t.running[0])
	case handler.holdsLock():
		return invalid("%v begins while the handler holds a lock, "+
			"which a suspension would release: release the lock first. "+
			"To keep other jobs out, give them the same `Group`", wait)
	case handler.openHolds.Load() > 0:
		return invalid("the wait or sleep `%s` would cancel an unconfirmed hold: "+
			"move it out of the reservation, or use the pool's Take", wait.name)
	case t.keyedCall != "":
		return invalid("%v follows `%s` with a key outside of a step: "+
			"the key can expire during the wait, and the restarted handler would repeat the call. "+
			"Move the call into a step, and pass it the context of that step", wait, t.keyedCall)
	}
	return nil
}

// noteKeyedCall remembers a call with a key, unless it is inside a step, which a restarted handler
// does not repeat. The caller holds the mutex.
func (s *workScope) noteKeyedCall(call string) {
	if call == "" || s.steps.keyedCall != "" {
		return
	}

	for scope := s.active(); scope != nil; scope = scope.parent {
		if scope.kind == stepKind {
			return
		}
	}
	if !isOnStack(stepFrame) {
		s.steps.keyedCall = call
	}
}

func (s *workScope) finish() {
	t := s.steps
	t.mu.Lock()
	defer t.mu.Unlock()

	s.hasReturned = true
	t.running = slices.DeleteFunc(t.running, func(other *workScope) bool { return other == s })
	t.announceChange()
	if s.kind == stepKind && t.isIdle() {
		close(t.idle)
	}
}

func (t *stepTracker) announceChange() {
	close(t.changed)
	t.changed = make(chan struct{})
}

// activity reports whether a call is running, and whether another goroutine may begin one. The
// channel announces the next change.
func (t *stepTracker) activity() (isBusy, mayBegin bool, changed <-chan struct{}) {
	t.mu.Lock()
	defer t.mu.Unlock()
	return len(t.running) > 0, t.hasOverlap && t.root.err == nil, t.changed
}

func (t *stepTracker) noteHeldFailure(name string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.failedStep = name
}

// noteFailure records that a step is about to return its stored failure.
func (t *stepTracker) noteFailure(name string, reachesHandler bool) {
	t.mu.Lock()
	defer t.mu.Unlock()

	t.failures[name] = len(t.names)
	t.hasReceivedFailure = t.hasReceivedFailure || reachesHandler
}

// isCancelledBranch reports whether the caller is a goroutine whose outcome is no longer wanted.
func (t *stepTracker) isCancelledBranch(ctx context.Context) bool {
	isTimeout := unobserved(ctx).Err() == context.DeadlineExceeded
	return t.isCancelledByProgram(ctx) && !isTimeout && !isOnStack(handlerFrame)
}

// missedFailure returns the name of a failed step if the handler has received no failure, or "".
func (t *stepTracker) missedFailure() string {
	t.mu.Lock()
	defer t.mu.Unlock()

	if t.hasReceivedFailure {
		return ""
	}
	return t.failedStep
}

// hasStepsAfterFailure reports whether any step has begun since this one returned its failure.
func (t *stepTracker) hasStepsAfterFailure(name string) bool {
	t.mu.Lock()
	defer t.mu.Unlock()

	begunBefore, hasFailed := t.failures[name]
	return hasFailed && len(t.names) > begunBefore
}

// handlerReturned lets only running work begin further steps. It returns the names of the running
// steps, and whether the attempt had already ended.
func (t *stepTracker) handlerReturned() (running []string, hadEnded bool) {
	t.mu.Lock()
	defer t.mu.Unlock()

	t.root.hasReturned = true
	if t.isIdle() {
		close(t.idle)
	}
	return t.runningSteps(), t.root.err != nil
}

func (t *stepTracker) runningSteps() (names []string) {
	for _, scope := range t.running {
		if scope.kind == stepKind {
			names = append(names, scope.name)
		}
	}
	return names
}

func (t *stepTracker) isIdle() bool { return t.root.hasReturned && len(t.runningSteps()) == 0 }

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

	if rankOf(ended) == rankCancelled && uncaughtFailure(returned) != nil {
		return returned
	}
	return ended
}

// active skips the scopes of work that has returned, whose context may still be in use.
func (s *workScope) active() *workScope {
	for s.hasReturned && s.parent != nil {
		s = s.parent
	}
	return s
}

// isNested reports whether a call from this scope, in this goroutine, is inside a step or Once.
func (s *workScope) isNested() bool {
	s.steps.mu.Lock()
	defer s.steps.mu.Unlock()
	return s.active() != s.steps.root || isOnStack(workFrame)
}

// endAttempt ends the scopes around a step or a wait, and returns the error for its caller.
func (s *workScope) endAttempt(err error) error {
	t := s.steps
	t.mu.Lock()
	defer t.mu.Unlock()

	// A program usually cancels a step because of another error, which should decide instead.
	if t.isCancelledByProgram(s.ctx) && rankOf(err) == rankFails {
		s.endLocked(cancelledStepError{err})
	} else {
		s.endLocked(err)
	}

	if err == errSuspended {
		t.suspendedFor = s.name
		return fmt.Errorf("tenure: %w: the job is suspended for `%s`", ErrAttemptEnded, s.name)
	}
	return s.attemptEndedBy(err)
}

func (s *workScope) attemptEndedBy(err error) error {
	return fmt.Errorf("tenure: %w at %v: %w", ErrAttemptEnded, s, err)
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
	rankCancelled = iota
	rankSuspended
	rankHandover
	rankWaits
	rankFails
	rankMistake
)

func rankOf(err error) int {
	_, isCancelled := err.(cancelledStepError)
	switch {
	case isCancelled:
		return rankCancelled
	case err == errSuspended:
		return rankSuspended
	case errors.Is(err, errHandover):
		return rankHandover
	case isSnooze(err) || waitForStep(err) != nil:
		return rankWaits
	case isRejection(err):
		return rankMistake
	}
	return rankFails
}

// cancelledStepError is the error of a step that the program has cancelled.
type cancelledStepError struct{ error }

func (e cancelledStepError) Unwrap() error { return e.error }

// endedBy returns the error that has ended this scope, or nil.
func (s *workScope) endedBy() error {
	s.steps.mu.Lock()
	defer s.steps.mu.Unlock()
	return s.active().endedByLocked()
}

func (s *workScope) endedByLocked() error {
	// A program that cancels a step in another goroutine may continue before that has returned.
	for _, call := range s.steps.running {
		if call.kind == stepKind && call.parent == s && s.steps.isCancelledByProgram(call.ctx) {
			err := fmt.Errorf("%v was cancelled while it ran: %w", call, call.ctx.Err())
			s.endLocked(cancelledStepError{err})
		}
	}
	return s.err
}

// refusedAfter returns ErrAttemptEnded. It does not wrap the error that has ended the attempt,
// which the caller could mistake for the response to its own call.
func refusedAfter(ended error, call string) error {
	return fmt.Errorf("tenure: %s is refused, because %w: %s",
		call, ErrAttemptEnded, shortReason(ended))
}

// changeRefusal returns ErrAttemptEnded if this scope has ended, but refuses nothing once its work
// is over. The caller holds the mutex.
func (s *workScope) changeRefusal(call string) error {
	if isOver := s.hasReturned && (s.parent != nil || s.steps.isReported.Load()); isOver {
		return nil
	}
	if ended := s.endedByLocked(); ended != nil {
		return refusedAfter(ended, call)
	}
	return nil
}

// admitChange notes the key of a change for later waits, or returns why the change is refused.
func (s *workScope) admitChange(call string, body Fields) error {
	s.steps.mu.Lock()
	defer s.steps.mu.Unlock()

	s.noteKeyedCall(keyedCallIn(call, body))
	return s.changeRefusal(call)
}

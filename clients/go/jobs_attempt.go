package tenure

// The rules of one attempt of a handler: what may begin, when the job is handed over, and what the
// worker reports. Other files report events and ask for decisions. Nothing here waits or does IO.
//
//	running ──(a step without a stored outcome, a pending wait, a handover)──▶ ended
//	   │                                                                         │
//	   └────────────▶ closed ◀────(the handler and all its steps have returned)──┘
//
// A handler continues only with stored outcomes. Go cannot stop one that ignores a step's error, so
// an ended attempt refuses further steps and changes, and reports its cause whatever the handler
// returns. The handler and each running work are nested scopes. A step's error ends only the scopes
// that enclose the step, so work that runs beside it can finish.
//
// A context may outlive its work, and then serve other jobs. So it refuses changes only until the
// work has returned or, for a handler, until the attempt has been reported too.
//
// A request to stop is a second state, handlerState. The worker asks by ending the handler's
// context, and abandons a handler that then fails or does not return. If the handler returns nil,
// what it has noticed decides about the job:
//
//	noticedNothing ──▶ sawError ──▶ listens ──▶ holdsDone ──▶ failedCheck
//	     done          retried      unconfirmed dead letter     retried

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

type attemptPhase int

const (
	phaseRunning attemptPhase = iota // the handler may begin steps and make changes
	phaseEnded                       // root.err is the cause; running steps may finish
	phaseClosed                      // no step is running, and none can begin
)

// jobAttempt is the state of one attempt of a job.
type jobAttempt struct {
	job                *Job
	ctx                context.Context // the handler's
	root               *workScope
	closed             chan struct{} // announces phaseClosed
	report             func(error)   // logs an error, and passes it to OnError
	errorWait, stepGap time.Duration // equal to the constants, except in tests

	// Only this file uses the remaining fields.
	reported atomic.Bool // not a phase: an abandoned handler is reported while it still runs
	history  stepHistory

	mu           sync.Mutex // also guards the scopes
	phase        attemptPhase
	names        map[string]bool // every name that the attempt has used
	running      []*workScope    // each step, Once and wait in progress, the oldest first
	changed      chan struct{}   // closed and replaced when running changes
	hasOverlap   bool            // two calls have run at the same time
	keyedCall    string          // a call outside of steps that has used a key
	suspendedFor string          // the name of the pending wait

	failures           map[string]int // for each step that has failed, how many had begun by then
	failedStep         string         // the last step with a stored failure, unless it is nested
	hasReceivedFailure bool           // such a failure has reached the handler
}

type scopeKind string

const (
	stepKind    scopeKind = "step"
	onceKind    scopeKind = "Once"
	waitKind    scopeKind = "wait"
	outcomeKind scopeKind = "outcome of" // a cleanup reads a step of its ended job
)

// isStep includes the read of an outcome, which is a step without work.
func (k scopeKind) isStep() bool { return k == stepKind || k == outcomeKind }

func (k scopeKind) needsUniqueName() bool { return k == stepKind || k == waitKind }

// workScope is a handler, or a step, Once or wait in it.
type workScope struct {
	attempt *jobAttempt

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

func newJobAttempt(ctx context.Context, job *Job, report func(error)) *jobAttempt {
	a := &jobAttempt{
		ctx:       ctx,
		job:       job,
		report:    report,
		errorWait: errorWait,
		stepGap:   stepGap,
		names:     map[string]bool{},
		failures:  map[string]int{},
		changed:   make(chan struct{}),
		closed:    make(chan struct{}),
	}
	a.root = &workScope{attempt: a}
	return a
}

// admit adds a scope to the running ones, or returns why it must not begin.
func (a *jobAttempt) admit(scope *workScope) error {
	a.mu.Lock()
	defer a.mu.Unlock()

	if err := a.refusal(scope); err != nil {
		return err
	}
	if err := a.mistakeIn(scope); err != nil {
		fatal := mistake(err)
		scope.endLocked(fatal)
		return fatal
	}

	if scope.kind == onceKind {
		scope.parent.noteKeyedCall("Once")
	} else if scope.kind.needsUniqueName() {
		a.names[scope.name] = true
	}
	scope.parent = scope.parent.active()
	a.running = append(a.running, scope)
	a.hasOverlap = a.hasOverlap || len(a.running) > 1
	a.announceChange()
	return nil
}

// refusal returns ErrAttemptEnded if it is too late for a call. The caller holds the mutex.
func (a *jobAttempt) refusal(call *workScope) error {
	if call.kind == onceKind {
		return call.parent.changeRefusal("once")
	}

	// The handler's own goroutine may still call a step in its error branch, or in a deferred call.
	if a.root.err == errSuspended && !isOnStack(handlerFrame) {
		return lateCallError{call.String(), a.suspendedFor}
	}

	caller := call.parent.active()
	if err := caller.endedByLocked(); err != nil {
		return refusedAfter(err, call.String())
	}
	if caller.hasReturned || a.phase == phaseClosed {
		return fmt.Errorf("tenure: %w: its handler returned before %v began", ErrAttemptEnded, call)
	}
	return nil
}

// mistakeIn returns what is wrong with a call in every attempt. The caller holds the mutex.
func (a *jobAttempt) mistakeIn(call *workScope) error {
	if call.kind.needsUniqueName() && a.names[call.name] {
		return invalid("the name of %v is used twice in this attempt: "+
			"in a loop, add the item's id to the name", call)
	}
	if call.kind == waitKind {
		return a.checkMayWait(call)
	}
	if len(a.running) > 0 && a.running[0].kind == waitKind { // a wait is always the only one
		return notAloneError(a.running[0], call)
	}
	return nil
}

// checkMayWait returns why the job could not be suspended here. The caller holds the mutex.
func (a *jobAttempt) checkMayWait(wait *workScope) error {
	inside := invalid("the wait or sleep `%s` is inside a step or Once, "+
		"which cannot be suspended: move it out, into the handler", wait.name)
	handler := a.job.handler

	switch {
	case wait.parent.active() != a.root:
		return inside
	case isOnStack(workFrame):
		// The context does not show which work is calling, so none may report an outcome.
		for _, work := range a.running {
			work.endLocked(mistake(inside))
		}
		return inside
	case !isOnStack(handlerFrame):
		return invalid("%v is outside of the handler's own goroutine: a wait must stand alone, "+
			"so call it directly in the handler, after its steps. "+
			"For an independent timer, enqueue another job", wait)
	case len(a.running) > 0:
		return notAloneError(wait, a.running[0])
	case handler.holdsLock():
		return invalid("%v begins while the handler holds a lock, "+
			"which a suspension would release: release the lock first. "+
			"To keep other jobs out, give them the same `Group`", wait)
	case handler.openHolds.Load() > 0:
		return invalid("the wait or sleep `%s` would cancel an unconfirmed hold: "+
			"move it out of the reservation, or use the pool's Take", wait.name)
	case a.keyedCall != "":
		return invalid("%v follows `%s` with a key outside of a step: "+
			"the key can expire during the wait, and the restarted handler would repeat the call. "+
			"Move the call into a step, and pass it the context of that step", wait, a.keyedCall)
	}
	return nil
}

// noteKeyedCall remembers a call with a key, unless it is inside a step, which a restarted handler
// does not repeat. The caller holds the mutex.
func (s *workScope) noteKeyedCall(call string) {
	if call == "" || s.attempt.keyedCall != "" {
		return
	}

	for scope := s.active(); scope != nil; scope = scope.parent {
		if scope.kind.isStep() {
			return
		}
	}
	if !isOnStack(stepFrame) {
		s.attempt.keyedCall = call
	}
}

func (s *workScope) finish() {
	a := s.attempt
	a.mu.Lock()
	defer a.mu.Unlock()

	s.hasReturned = true
	a.running = slices.DeleteFunc(a.running, func(other *workScope) bool { return other == s })
	a.announceChange()
	a.closeIfIdle()
}

// closeIfIdle closes the attempt once the handler and all its steps have returned. The caller holds
// the mutex.
func (a *jobAttempt) closeIfIdle() {
	if a.phase != phaseClosed && a.root.hasReturned && len(a.runningSteps()) == 0 {
		a.phase = phaseClosed
		close(a.closed)
	}
}

func (a *jobAttempt) runningSteps() (names []string) {
	for _, scope := range a.running {
		if scope.kind.isStep() {
			names = append(names, scope.name)
		}
	}
	return names
}

func (a *jobAttempt) announceChange() {
	close(a.changed)
	a.changed = make(chan struct{})
}

// activity reports whether a call is running, and whether another goroutine may begin one. The
// channel announces the next change.
func (a *jobAttempt) activity() (isBusy, mayBegin bool, changed <-chan struct{}) {
	a.mu.Lock()
	defer a.mu.Unlock()
	return len(a.running) > 0, a.hasOverlap && a.root.err == nil, a.changed
}

func (a *jobAttempt) noteHeldFailure(name string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.failedStep = name
}

// noteFailure records that a step is about to return its stored failure.
func (a *jobAttempt) noteFailure(name string, reachesHandler bool) {
	a.mu.Lock()
	defer a.mu.Unlock()

	a.failures[name] = len(a.names)
	a.hasReceivedFailure = a.hasReceivedFailure || reachesHandler
}

// isCancelledBranch reports whether the caller is a goroutine whose outcome is no longer wanted.
func (a *jobAttempt) isCancelledBranch(ctx context.Context) bool {
	isTimeout := unobserved(ctx).Err() == context.DeadlineExceeded
	return a.isCancelledByProgram(ctx) && !isTimeout && !isOnStack(handlerFrame)
}

// hasStepsAfterFailure reports whether any step has begun since this one returned its failure.
func (a *jobAttempt) hasStepsAfterFailure(name string) bool {
	a.mu.Lock()
	defer a.mu.Unlock()

	begunBefore, hasFailed := a.failures[name]
	return hasFailed && len(a.names) > begunBefore
}

// isCancelledByProgram reports whether a step's context has ended, but the handler's has not.
func (a *jobAttempt) isCancelledByProgram(ctx context.Context) bool {
	return a.ctx.Err() == nil && unobserved(ctx).Err() != nil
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
	s.attempt.mu.Lock()
	defer s.attempt.mu.Unlock()
	return s.active() != s.attempt.root || isOnStack(workFrame)
}

// endAttempt ends the scopes around a step or a wait, and returns the error for its caller.
func (s *workScope) endAttempt(err error) error {
	a := s.attempt
	a.mu.Lock()
	defer a.mu.Unlock()

	// A program usually cancels a step because of another error, which should decide instead.
	if a.isCancelledByProgram(s.ctx) && rankOf(err) == rankFails {
		s.endLocked(cancelledStepError{err})
	} else {
		s.endLocked(err)
	}

	if err == errSuspended {
		a.suspendedFor = s.name
		return fmt.Errorf("tenure: %w: the job is suspended for `%s`", ErrAttemptEnded, s.name)
	}
	return s.attemptEndedBy(err)
}

func (s *workScope) attemptEndedBy(err error) error {
	return fmt.Errorf("tenure: %w at %v: %w", ErrAttemptEnded, s, err)
}

// endLocked ends this scope and all around it. The first error of the highest rank stays.
func (s *workScope) endLocked(err error) {
	if s.attempt.phase == phaseRunning {
		s.attempt.phase = phaseEnded
	}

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
	s.attempt.mu.Lock()
	defer s.attempt.mu.Unlock()
	return s.active().endedByLocked()
}

func (s *workScope) endedByLocked() error {
	// A program that cancels a step in another goroutine may continue before that has returned.
	for _, call := range s.attempt.running {
		if call.kind.isStep() && call.parent == s && s.attempt.isCancelledByProgram(call.ctx) {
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
	if isOver := s.hasReturned && (s.parent != nil || s.attempt.isReported()); isOver {
		return nil
	}
	if ended := s.endedByLocked(); ended != nil {
		return refusedAfter(ended, call)
	}
	return nil
}

// admitChange notes the key of a change for later waits, or returns why the change is refused.
func (s *workScope) admitChange(call string, body Fields) error {
	s.attempt.mu.Lock()
	defer s.attempt.mu.Unlock()

	s.noteKeyedCall(keyedCallIn(call, body))
	return s.changeRefusal(call)
}

// errHandover releases a job, so that another worker runs its remaining steps.
var errHandover = &snoozeError{Fields{"stopping": true}}

// handover says whether a stopping worker wants to hand its jobs over.
type handover struct {
	graceEnd atomic.Pointer[time.Time] // nil until the handover is due
}

// makeDue starts the handovers, with this much of the grace period left.
func (h *handover) makeDue(left time.Duration) {
	end := time.Now().Add(left)
	h.graceEnd.Store(&end)
}

// stepHistory is what a handover depends on. It has its own mutex, because the supervisor asks
// while it is locked, and a look at a context under the attempt's mutex may lock the supervisor.
type stepHistory struct {
	mu          sync.Mutex
	hasOutcome  bool // a step has returned a stored outcome
	longestStep time.Duration
	postponed   map[string]bool // the steps that have waited for a handover instead of beginning
}

func (a *jobAttempt) noteStoredStep(took time.Duration) {
	a.history.mu.Lock()
	defer a.history.mu.Unlock()

	a.history.hasOutcome = true
	a.history.longestStep = max(a.history.longestStep, took)
}

// isHandoverDue reports whether no further step should begin. A handover restarts the handler,
// which a job with a single attempt has ruled out. It would also cancel an open hold, whose units
// may have been paid for.
func (a *jobAttempt) isHandoverDue(worker *handover) bool {
	handler := a.job.handler
	graceEnd := worker.graceEnd.Load()
	if graceEnd == nil || a.job.MaxAttempts == 1 || handler.openHolds.Load() > 0 {
		return false
	}

	a.history.mu.Lock()
	defer a.history.mu.Unlock()

	// A lock should outlast its steps, but the end of the grace period must not interrupt one.
	hasTimeForStep := time.Until(*graceEnd) > a.history.longestStep
	keepsLock := handler.holdsLock() && hasTimeForStep
	return a.history.hasOutcome && !keepsLock
}

func (a *jobAttempt) setPostponed(step string, isPostponed bool) {
	a.history.mu.Lock()
	defer a.history.mu.Unlock()

	if a.history.postponed == nil {
		a.history.postponed = map[string]bool{}
	}
	a.history.postponed[step] = isPostponed
}

func (a *jobAttempt) isPostponed(step string) bool {
	a.history.mu.Lock()
	defer a.history.mu.Unlock()
	return a.history.postponed[step]
}

// handlerReturn is what a handler has returned, with the state of its attempt at that moment.
type handlerReturn struct {
	err           error
	phase         attemptPhase
	wasStopped    bool
	running       []string // the steps that it has left running
	missedFailure string   // a failed step, if the handler has received no failure
}

// handlerReturned lets only running work begin further steps.
func (a *jobAttempt) handlerReturned(err error) handlerReturn {
	a.mu.Lock()
	defer a.mu.Unlock()

	returned := handlerReturn{err: err, phase: a.phase, wasStopped: a.ctx.Err() != nil, running: a.runningSteps()}
	if !a.hasReceivedFailure {
		returned.missedFailure = a.failedStep
	}

	a.root.hasReturned = true
	a.closeIfIdle()
	return returned
}

// outcome returns the outcome of the attempt, after the worker has waited for its steps.
func (a *jobAttempt) outcome(returned handlerReturn) error {
	err := returned.err
	if err == nil && returned.phase == phaseRunning {
		err = a.checkSuccess(returned)

		// A retry would get the step's real outcome, and keep what the handler has done without it.
		if err != nil && !returned.wasStopped {
			return mistake(err)
		}
	}

	ended := a.root.endedBy()
	if ended == nil {
		return err
	}
	if rankOf(ended) == rankCancelled && uncaughtFailure(err) != nil {
		return err
	}
	return ended
}

// checkSuccess returns an error if a handler has returned nil without the outcome of a step. A step
// that has only waited for a handover does not count.
func (a *jobAttempt) checkSuccess(returned handlerReturn) error {
	const advice = "and may have acted on a guess: wait for every step, and put timeouts inside its work"

	for _, step := range returned.running {
		if !a.isPostponed(step) {
			return invalid("the handler returned while the step `%s` was running, %s", step, advice)
		}
	}
	if step := returned.missedFailure; step != "" {
		return invalid("the handler returned without the failure of the step `%s`, %s", step, advice)
	}
	return nil
}

type handlerResult struct {
	err     error // the outcome of the attempt
	stopped error // why the handler's context had ended when it returned, or nil
}

// result combines the outcome of the attempt with a request to stop.
func (a *jobAttempt) result(outcome error) handlerResult {
	stopped := context.Cause(a.ctx)
	if outcome == nil && stopped != nil {
		outcome = a.job.handler.lateOutcome(stopped)
	}
	if outcome != nil && stopped != nil {
		a.job.handler.abandon() // it may have left goroutines behind
	}
	return handlerResult{outcome, stopped}
}

// abandon gives up on a handler that still runs after its timeout. Its own result may still count
// later, unless a step has ended the attempt.
func (a *jobAttempt) abandon(timeout error) (_ handlerResult, isFinal bool) {
	a.job.handler.abandon()
	ended := a.root.endedBy()
	return handlerResult{cmp.Or(ended, timeout), timeout}, ended != nil
}

// attemptReport is what a worker must report about an attempt.
type attemptReport struct {
	outcome    error // for the server; nil if the job is done
	failure    error // for the log and OnError, or nil
	awaitsStep bool  // a step cannot begin yet, so the job waits for it in the queue
	isLost     bool  // the server has refused the job's token, so it gets no outcome
}

func (r handlerResult) toReport() attemptReport {
	err, stopped := r.err, r.stopped
	if err == nil {
		return attemptReport{}
	}
	if wait := waitForStep(err); wait != nil && (stopped == nil || stopped == errStopping) {
		return attemptReport{outcome: wait, awaitsStep: true}
	}

	report := attemptReport{outcome: err}
	if isHandlerFailure(err, stopped) {
		report.failure = err
	}
	if stopped == nil || isDecision(err) {
		return report
	}

	// Without an explicit decision, a stopped handler fails with the reason for the stop. The
	// server uses the token to check whether another worker has the job by now.
	if errors.Is(stopped, ErrJobTimeout) {
		timeout := timeoutWithDetail(stopped, err)
		return attemptReport{outcome: timeout, failure: timeout}
	}
	report.outcome = stopped
	report.isLost = errors.Is(stopped, ErrFenced)
	return report
}

func (a *jobAttempt) noteReported()    { a.reported.Store(true) }
func (a *jobAttempt) isReported() bool { return a.reported.Load() }

// isDecision reports whether an error says what must happen to the job, as Reject and Snooze do.
func isDecision(err error) bool { return errors.As(err, new(verdict)) || isSnooze(err) }

// timeoutWithDetail keeps what the handler's error adds to its timeout, such as the call that hung.
func timeoutWithDetail(timeout, err error) error {
	if err == timeout || err == context.DeadlineExceeded {
		return timeout
	}
	return fmt.Errorf("%w: %w", timeout, err)
}

// isHandlerFailure reports whether a handler's error deserves a report. A handler that was asked to
// stop, and did, has not failed, unless the reason was its time limit.
func isHandlerFailure(err, stopped error) bool {
	if err == nil || isSnooze(err) {
		return false
	}

	hasObeyed := stopped != nil && (errors.Is(err, context.Canceled) || errors.Is(err, stopped))
	return !hasObeyed || errors.Is(stopped, ErrJobTimeout) || isUnconfirmed(err)
}

func isUnconfirmed(err error) bool {
	v, _ := err.(verdict)
	return v.how["unconfirmed"] != nil
}

// waitForStep returns the release of a job whose handler cannot continue until a step has ended
// or can begin, or its unknown outcome is decided. For other errors, it returns nil.
func waitForStep(err error) error {
	isBlocked := errors.Is(err, errStepBlocked)
	mustWait := isBlocked || errors.Is(err, errStepUnknown)
	if !mustWait || errors.As(err, new(verdict)) {
		return nil
	}

	mayEndByItself := isBlocked || errors.Is(err, errUndecided)
	return &snoozeError{Fields{"reason": shortReason(err), "awaits_decision": !mayEndByItself}}
}

// uncaughtFailure returns the stored failure in a handler's error, unless that asks for a retry.
func uncaughtFailure(err error) *FailedError {
	var failed *FailedError
	errors.As(err, &failed)
	if failed == nil || isSnooze(err) || errors.Is(err, ErrRetryable) {
		return nil
	}
	return failed
}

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

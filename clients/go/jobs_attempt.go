package tenure

// The rules of one attempt of a handler: what may begin, when the job is handed over, and what the
// worker reports. Other files report events and ask for decisions. Nothing here waits or does IO.
//
// Steps and waits run one at a time, directly in the handler's own goroutine. So none is running
// when the handler returns. Only Once may run in parallel.
//
// A handler continues only with stored outcomes. A step without one, a pending wait, a handover or
// a mistake ends the attempt. Go cannot stop a handler that ignores a step's error, so an ended
// attempt refuses further steps and changes, and reports its cause whatever the handler returns.
// The handler and each running work are nested scopes. A step's error ends only its own scope and
// the handler's, so a Once that is still running can finish.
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
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// jobAttempt is the state of one attempt of a job.
type jobAttempt struct {
	job    *Job
	ctx    context.Context // the handler's
	root   *workScope      // its err is the cause of the attempt's end
	report func(error)     // logs an error, and passes it to OnError

	// Only this file uses the remaining fields.
	reported atomic.Bool // an abandoned handler is reported while it still runs

	mu        sync.Mutex      // also guards the scopes
	names     map[string]bool // every name that the attempt has used
	running   []*workScope    // each step, Once and wait in progress, the oldest first
	keyedCall string          // a call outside of steps that has used a key
	repeated  string          // describes a change outside of steps that a restart would repeat
	failures  map[string]int  // for each step that has failed, how many had begun by then

	// What a cleanup has asked about its ended job.
	endedSteps []string // the steps that have begun; the handler may change the public list
	asked      []string
	missedStep string // the first step that it has asked about, but that never began

	// A handover depends on these.
	hasStoredStep bool
	longestStep   time.Duration
}

type scopeKind string

const (
	stepKind    scopeKind = "step"
	onceKind    scopeKind = "Once"
	waitKind    scopeKind = "wait"
	outcomeKind scopeKind = "outcome of" // a cleanup reads a step or a wait of its ended job
	patchKind   scopeKind = "patch"
	retireKind  scopeKind = "retirement of"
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
	task   *task // nil unless it is supervised

	err         error // the error that has ended this scope
	hasReturned bool
}

func (s *workScope) String() string { return fmt.Sprintf("the %s `%s`", s.kind, s.name) }

func newJobAttempt(ctx context.Context, job *Job, report func(error)) *jobAttempt {
	a := &jobAttempt{
		ctx:      ctx,
		job:      job,
		report:   report,
		names:    map[string]bool{},
		failures: map[string]int{},
	}
	a.root = &workScope{attempt: a}
	if job.Ended != nil {
		a.endedSteps = slices.Clone(job.Ended.Steps)
		job.Ended.cleanup = a
	}
	return a
}

// admit adds a scope to the running ones, or returns why it must not begin.
func (a *jobAttempt) admit(scope *workScope, stack callStack) error {
	a.mu.Lock()
	defer a.mu.Unlock()

	// This comes first, so that the job dies even if another error has already ended the attempt.
	if err := a.checkCaller(scope, stack); err != nil {
		return a.refuseMisplaced(scope, err)
	}
	if err := a.refusal(scope); err != nil {
		return err
	}
	if err := a.mistakeIn(scope); err != nil {
		fatal := mistake(err)
		scope.endLocked(fatal)
		return fatal
	}

	if scope.kind == onceKind {
		scope.parent.noteOutsideStep(&a.keyedCall, "Once")
	} else if scope.kind.needsUniqueName() {
		a.names[scope.name] = true
	}
	scope.parent = scope.parent.active()
	a.running = append(a.running, scope)
	return nil
}

// checkCaller returns an error unless a step or wait comes directly from the handler's own
// goroutine. The caller holds the mutex.
func (a *jobAttempt) checkCaller(call *workScope, stack callStack) error {
	if call.kind == onceKind {
		return nil
	}

	caller := call.parent.active()
	step := a.runningStep()

	// All handlers look alike on a stack, but ours cannot call during its step or after its return.
	isOwnGoroutine := stack.isInHandler && step == nil && !a.root.hasReturned

	switch {
	case stack.isInOnce || caller.kind == onceKind:
		return insideError(call, "a Once")
	case step != nil && (stack.isInStep || caller == step):
		return insideError(call, step.String())
	case !isOwnGoroutine:
		return invalid("%v is outside of the handler's own goroutine: "+
			"steps and waits run one at a time, so call it in the handler itself. "+
			"To work in parallel, enqueue a job for each item, "+
			"or give each item its own Once inside one step", call)
	}
	return nil
}

func insideError(call *workScope, work string) error {
	return invalid("%v is inside %s: "+
		"steps and waits run one at a time, so move it out into the handler", call, work)
}

// runningStep returns the step or wait in progress, or nil. The caller holds the mutex.
func (a *jobAttempt) runningStep() *workScope {
	for _, scope := range a.running {
		if scope.kind != onceKind {
			return scope
		}
	}
	return nil
}

// refuseMisplaced ends the attempt with an error of checkCaller. The caller holds the mutex.
func (a *jobAttempt) refuseMisplaced(call *workScope, err error) error {
	fatal := mistake(err)
	isTooLate := a.root.hasReturned && !isRejection(a.root.err)

	// A closure can use any context, so all running work may have made the call and ignored its
	// error. None of it may report an outcome.
	call.endLocked(fatal)
	for _, work := range a.running {
		work.endLocked(fatal)
	}

	if isTooLate {
		return lateCallError{fatal}
	}
	return fatal
}

// lateCallError refuses a step or a wait after its handler has returned. That is too late to make
// the job a dead letter, so it must be reported separately.
type lateCallError struct{ error }

func (e lateCallError) Unwrap() error { return e.error }

// refusal returns ErrAttemptEnded if it is too late for a call. The caller holds the mutex.
func (a *jobAttempt) refusal(call *workScope) error {
	if call.kind == onceKind {
		return call.parent.changeRefusal("once")
	}
	if a.root.err != nil {
		return refusedAfter(a.root.err, call.String())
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
	if step := a.runningStep(); step != nil && step.kind == waitKind {
		return notAloneError(step, call)
	}
	if call.kind == stepKind {
		return a.checkMissedStep()
	}
	return nil
}

// noteAsked records that a cleanup has got the outcome of a step, or ignores it.
func (a *jobAttempt) noteAsked(step string, hadNoEffect bool) {
	a.mu.Lock()
	defer a.mu.Unlock()

	a.asked = append(a.asked, step)
	if hadNoEffect && !slices.Contains(a.endedSteps, step) {
		a.missedStep = cmp.Or(a.missedStep, step)
	}
}

// listedStepsMax is how many steps an error lists by name.
const listedStepsMax = 10

// checkMissedStep returns an error if a cleanup may have misspelt a name. That looks like a step
// that never began, and the real step is left over. The caller holds the mutex.
func (a *jobAttempt) checkMissedStep() error {
	if a.missedStep == "" {
		return nil
	}

	var unasked []string
	for _, step := range a.endedSteps {
		if !slices.Contains(a.asked, step) {
			unasked = append(unasked, "`"+step+"`")
		}
	}
	if len(unasked) == 0 {
		return nil
	}

	listed := strings.Join(unasked[:min(len(unasked), listedStepsMax)], ", ")
	if len(unasked) > listedStepsMax {
		listed += fmt.Sprintf(" and %d more", len(unasked)-listedStepsMax)
	}
	return invalid("the step `%[1]s` never began, but the cleanup has not asked about %[2]s, "+
		"which did. If `%[1]s` is misspelt, correct it. "+
		"Otherwise ask about each of those steps too, by its name, "+
		"or name those that need no undoing in `job.Ended.Ignore`", a.missedStep, listed)
}

// checkMayWait returns why the job could not be suspended here. The caller holds the mutex.
func (a *jobAttempt) checkMayWait(wait *workScope) error {
	handler := a.job.handler

	switch {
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

// repeatedChange describes a change after which a wait may continue, but not begin. A job that is
// already asleep must not die of a new rule.
func (a *jobAttempt) repeatedChange() string {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.repeated
}

// noteOutsideStep remembers the first call of a kind, unless it is inside a step, which a restarted
// handler does not repeat. The caller holds the mutex.
func (s *workScope) noteOutsideStep(first *string, call string) {
	if call == "" || *first != "" {
		return
	}

	for scope := s.active(); scope != nil; scope = scope.parent {
		if scope.kind.isStep() {
			return
		}
	}
	if !readCallStack().isInStep {
		*first = call
	}
}

func (s *workScope) finish() {
	a := s.attempt
	a.mu.Lock()
	defer a.mu.Unlock()

	s.hasReturned = true
	a.running = slices.DeleteFunc(a.running, func(other *workScope) bool { return other == s })
}

// noteFailure records that a step is about to return its stored failure.
func (a *jobAttempt) noteFailure(name string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.failures[name] = len(a.names)
}

// hasStepsAfterFailure reports whether any step has begun since this one returned its failure.
func (a *jobAttempt) hasStepsAfterFailure(name string) bool {
	a.mu.Lock()
	defer a.mu.Unlock()

	begunBefore, hasFailed := a.failures[name]
	return hasFailed && len(a.names) > begunBefore
}

// active skips the scopes of work that has returned, whose context may still be in use.
func (s *workScope) active() *workScope {
	for s.hasReturned && s.parent != nil {
		s = s.parent
	}
	return s
}

// endAttempt ends the scopes around a step or a wait, and returns the error for its caller.
func (s *workScope) endAttempt(err error) error {
	s.end(err)
	if err == errSuspended {
		return fmt.Errorf("tenure: %w: the job is suspended for `%s`", ErrAttemptEnded, s.name)
	}
	return s.attemptEndedBy(err)
}

func (s *workScope) attemptEndedBy(err error) error {
	return fmt.Errorf("tenure: %w at %v: %w", ErrAttemptEnded, s, err)
}

func (s *workScope) end(err error) {
	s.attempt.mu.Lock()
	defer s.attempt.mu.Unlock()
	s.endLocked(err)
}

// endLocked ends this scope and all around it. The first error stays, unless a mistake follows.
func (s *workScope) endLocked(err error) {
	for ; s != nil; s = s.parent {
		if s.err == nil || isRejection(err) && !isRejection(s.err) {
			s.err = err
		}
	}
}

// endedBy returns the error that has ended this scope, or nil.
func (s *workScope) endedBy() error {
	s.attempt.mu.Lock()
	defer s.attempt.mu.Unlock()
	return s.active().err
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
	if s.err != nil {
		return refusedAfter(s.err, call)
	}
	return nil
}

// admitChange notes a change for later waits, or returns why the change is refused.
func (s *workScope) admitChange(call string, body Fields) error {
	s.attempt.mu.Lock()
	defer s.attempt.mu.Unlock()

	s.noteOutsideStep(&s.attempt.keyedCall, keyedCallIn(call, body))
	s.noteOutsideStep(&s.attempt.repeated, repeatedChangeIn(call, body))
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

func (a *jobAttempt) noteStoredStep(took time.Duration) {
	a.mu.Lock()
	defer a.mu.Unlock()

	a.hasStoredStep = true
	a.longestStep = max(a.longestStep, took)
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

	a.mu.Lock()
	defer a.mu.Unlock()

	// A lock should outlast its steps, but the end of the grace period must not interrupt one.
	hasTimeForStep := time.Until(*graceEnd) > a.longestStep
	keepsLock := handler.holdsLock() && hasTimeForStep
	return a.hasStoredStep && !keepsLock
}

// handlerReturned returns the outcome of the attempt, whose cause overrides the handler's error.
func (a *jobAttempt) handlerReturned(err error) error {
	a.mu.Lock()
	defer a.mu.Unlock()

	if a.root.err == nil && err == nil {
		if missed := a.checkMissedStep(); missed != nil {
			a.root.endLocked(mistake(missed))
		}
	}

	a.root.hasReturned = true
	return cmp.Or(a.root.err, err)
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
	locks     sync.Map     // for each heldLock of the handler or its steps: whether a step has followed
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

func (h *handlerState) noteLock(lock heldLock)   { h.locks.Store(lock, false) }
func (h *handlerState) forgetLock(lock heldLock) { h.locks.Delete(lock) }

// holdsLock reports whether the handler has taken a lock and not released it, even if that is lost.
func (h *handlerState) holdsLock() bool {
	for range h.locks.Range {
		return true
	}
	return false
}

// beginStepUnderLocks returns the name of a lock under which this is the first step, or "". Only
// the first step is refused, because refusing a later one would leave the work half done.
func (h *handlerState) beginStepUnderLocks() (name string) {
	for lock := range h.locks.Range {
		if isFirst := h.locks.CompareAndSwap(lock, false, true); isFirst {
			name = max(name, lock.(heldLock).nameIfRefusesSteps())
		}
	}
	return name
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

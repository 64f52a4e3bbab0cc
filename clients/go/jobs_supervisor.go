package tenure

// When a handler is interrupted.
//
// A job's lease may end on this worker's clock alone, as in an outage. Another worker could then
// have the job, so the handler must stop. But that would leave a running step to a person, although
// without Retry or Settle nobody else can begin it. Such work is *protected*:
//
//   - Until its outcome is stored, the handler's context stays alive, as does that of enclosing
//     work. Only the other work is cancelled.
//   - The same holds while a step or Once only waits for Tenure, unless other work is running.
//
// A context cannot be revived. So it is only cancelled once the handler could notice that, and a
// handler that has not noticed continues after the next successful heartbeat.
//
// A stopping worker does not interrupt steps either. It hands the job over between two of them.
// Nor does a request to cancel the job, which stops the handler once no step or Once is running.

import (
	"cmp"
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"
)

// supervisor watches over one delivery of a job.
type supervisor struct {
	job               *Job
	handover          *handover
	isCancelRequested atomic.Bool
	lockWarning       sync.Once

	mu    sync.Mutex
	tasks map[*task]bool
	lost  error // set when the handler is stopped because of its lease
}

// task is a step or Once in a handler, from before its begin until it returns. It implements
// supervisedTask.
type task struct {
	supervisor *supervisor
	parent     *task
	isStep     bool
	mayRepeat  bool
	began      time.Time

	// The supervisor's mutex guards these.
	lease       *workLease
	cancel      context.CancelCauseFunc // set while the work runs
	interrupted error                   // why the supervisor has cancelled the work
}

func newSupervisor(job *Job, handover *handover) *supervisor {
	return &supervisor{job: job, handover: handover, tasks: map[*task]bool{}}
}

// awareness says whether a handler is about to learn if its context has ended.
type awareness int

const (
	handlerUnaware awareness = iota
	handlerWillNotice
)

// enforce cancels whatever must not continue with the leases as they are now.
func (s *supervisor) enforce(handler awareness) {
	s.mu.Lock()
	defer s.mu.Unlock()

	// A server's refusal stops the handler, even during protected work.
	lost := s.job.lease.check()
	if errors.Is(lost, ErrFenced) {
		s.stopHandler(lost)
	}

	isWorking := false
	for t := range s.tasks {
		if t.cancel != nil {
			isWorking = true
			t.enforce(lost)
		}
	}

	// A lease that has only ended on our clock may be renewed, so stop the handler as late as
	// possible.
	onlyWaitsForServer := len(s.tasks) > 0 && !isWorking
	isDeferred := s.hasProtectedWork(nil) || onlyWaitsForServer
	couldNotice := handler == handlerWillNotice || s.job.handler.noticed() >= holdsDone
	if lost != nil && !isDeferred && couldNotice {
		s.stopHandler(lost)
	}
}

// check implements Job.Check. Without a context, it cannot know whether protected work is calling.
func (s *supervisor) check() error {
	s.mu.Lock()
	defer s.mu.Unlock()

	lost := s.job.lease.check()
	if errors.Is(lost, ErrFenced) || lost != nil && !s.hasProtectedWork(nil) {
		s.stopHandler(lost)
	}
	return s.lost
}

func (s *supervisor) stopHandler(lost error) {
	s.lost = lost
	s.job.handler.stop(lost)
}

// requestCancel stops the handler as soon as no step or Once is running. The server refuses
// further steps.
func (s *supervisor) requestCancel() {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.isCancelRequested.Store(true)
	s.stopIfCancelled()
}

func (s *supervisor) stopIfCancelled() {
	if s.isCancelRequested.Load() && len(s.tasks) == 0 {
		s.job.handler.stop(errJobCancelled)
	}
}

// hasProtectedWork reports whether protected work is running or storing its outcome in this task,
// or for nil anywhere.
func (s *supervisor) hasProtectedWork(within *task) bool {
	for t := range s.tasks {
		hasStarted := t.lease != nil
		if hasStarted && !t.mayRepeat && t.isWithin(within) {
			return true
		}
	}
	return false
}

// confirmLease waits until a server has renewed or refused a lease that has ended on our clock.
// After an outage, another call may get through before the next regular heartbeat.
func (s *supervisor) confirmLease(ctx context.Context) {
	lease := &s.job.lease
	for try := 0; lease.check() != nil && s.job.attempt.ctx.Err() == nil; try++ {
		if ctx.Err() != nil {
			return
		}
		if try > 0 && !sleep(ctx, pauseMax) {
			return
		}
		lease.renew(s.job.heartbeat(ctx), tryMax)
		s.enforce(handlerUnaware)
	}
}

// enter adds a task, or returns why a step must not begin.
func (s *supervisor) enter(ctx context.Context, o workOptions) (supervisedTask, error) {
	t := &task{supervisor: s, isStep: o.step != "", mayRepeat: o.onUnknown == Retry || o.settle != nil}
	t.parent = s.job.attempt.callerOf(ctx).task

	s.mu.Lock()
	defer s.mu.Unlock()

	if s.lost != nil && !t.isStep {
		// Its context decides: a stopped handler may clean up with WithoutCancel.
		return unsupervised{}, nil
	}

	t.began = time.Now()
	s.tasks[t] = true
	if err := t.refusal(); err != nil {
		delete(s.tasks, t)
		return nil, err
	}
	return t, nil
}

// handOver returns the error that hands the job over, unless its handler is already stopped.
func (s *supervisor) handOver() error {
	if stopped := context.Cause(s.job.attempt.ctx); stopped != nil {
		return stopped
	}

	if s.job.handler.holdsLock() {
		s.lockWarning.Do(func() {
			s.job.client.log.Warn("tenure: a job is handed over while its handler holds a lock, "+
				"so the lock is released between two steps", s.job.logFields()...)
		})
	}
	return errHandover
}

// refusal returns why the work must not start, or nil.
func (t *task) refusal() error {
	s := t.supervisor
	if s.lost != nil {
		return s.lost
	}

	// A handover would interrupt a Once that runs in another goroutine.
	if t.isStep && len(s.tasks) == 1 && s.job.attempt.isHandoverDue(s.handover) {
		return s.handOver()
	}
	return nil
}

func (t *task) startWork(ctx context.Context, lease *workLease, cancel context.CancelCauseFunc) error {
	s := t.supervisor
	s.confirmLease(ctx)
	if ctx.Err() != nil {
		return ctx.Err()
	}

	s.mu.Lock()
	defer s.mu.Unlock()

	if err := t.refusal(); err != nil {
		return err
	}
	if err := lease.check(); err != nil && t.mayRepeat {
		return err
	}

	t.lease = lease
	t.cancel = cancel
	return nil
}

func (t *task) endWork() {
	s := t.supervisor
	s.mu.Lock()
	defer s.mu.Unlock()
	t.cancel = nil
}

// leave removes the task, just before it returns err to the handler.
func (t *task) leave(ctx context.Context, err error) {
	s := t.supervisor

	_, isFailure := err.(*FailedError)
	isStored := err == nil || isFailure
	hasGivenUp := !isStored && t.interruption() != nil
	handler := handlerUnaware
	if hasGivenUp {
		handler = handlerWillNotice
	} else {
		s.confirmLease(ctx)
	}

	s.mu.Lock()
	delete(s.tasks, t)
	if t.isStep && isStored {
		s.job.attempt.noteStoredStep(time.Since(t.began))
	}
	s.stopIfCancelled()
	s.mu.Unlock()

	s.enforce(handler)
}

// enforce cancels running work that another worker could begin.
func (t *task) enforce(jobLost error) {
	if t.supervisor.hasProtectedWork(t) || t.interrupted != nil {
		return
	}

	// No other worker can begin protected work, but any client can begin a Once that is inside it.
	if t.isInProtectedWork() {
		t.interrupted = t.lease.check()
	} else {
		t.interrupted = cmp.Or(jobLost, t.lease.check())
	}
	if t.interrupted != nil {
		t.cancel(t.interrupted)
	}
}

func (t *task) leaseMayHaveEnded() { t.supervisor.enforce(handlerUnaware) }

func (t *task) checkWork() (isWorking bool, _ error) {
	s := t.supervisor
	s.enforce(handlerUnaware)

	s.mu.Lock()
	defer s.mu.Unlock()
	return t.cancel != nil, t.interrupted
}

func (t *task) interruption() error {
	t.supervisor.mu.Lock()
	defer t.supervisor.mu.Unlock()
	return t.interrupted
}

func (t *task) runsProtectedWork() bool { return t.cancel != nil && !t.mayRepeat }

func (t *task) isInProtectedWork() bool {
	return t != nil && (t.runsProtectedWork() || t.parent.isInProtectedWork())
}

func (t *task) isWithin(outer *task) bool {
	return t == outer || t != nil && t.parent.isWithin(outer)
}

package tenure

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"
)

// sessionUse says whether a session was created for one lock alone.
type sessionUse int

const (
	sharedSession sessionUse = iota
	dedicatedSession
)

// Lock is a lock that this process holds.
type Lock struct {
	session     *Session
	handler     leaseHolder
	sessionUse  sessionUse
	name, owner string
	token       uint64
	slots       []int
	allowsSteps bool // it is not exclusive, or has AroundSteps

	work                *begunWork  // nil if it was taken outside of begun work
	hasWorkFailed       atomic.Bool // the work of its term has returned an error
	wasReleasedInTime   atomic.Bool
	wasReleaseConfirmed atomic.Bool // a server has ended its dedicated session in time

	lost      chan struct{} // closed when the lock is known to be lost, even by its release
	lossOnce  sync.Once
	lossCause error         // set before lost is closed
	released  chan struct{} // closed when the first Release returns

	life context.Context // ends when the lock is lost or released
	end  context.CancelCauseFunc
	ctx  func() context.Context // ends with life, and with the context of the caller
}

// Lock takes a lock under a session of its own, so the lock is freed if this process dies. If
// another process holds it, Lock returns ErrHeld at once, or waits as long as Wait allows.
//
// The lock is held until Release, even after ctx has ended. Work that should stop when ctx ends
// uses the lock's Context, which also fences its writes.
func (c *Client) Lock(ctx context.Context, name string, options ...LockOption) (*Lock, error) {
	o, err := collect(options)
	if err != nil {
		return nil, err
	}
	return c.traceLock(ctx, name, func() (*Lock, error) { return c.lock(ctx, name, o, nil) })
}

type lockOption Fields

func (l lockOption) apply(o *options) error {
	if l["mode"] != nil && o.fields["mode"] != nil {
		return invalid("a lock takes only one Shared or Permits option")
	}
	maps.Copy(o.fields, l)
	return nil
}

func (lockOption) forLock() {}

// Shared shares the lock with other readers. Readers that arrive after a waiting writer wait behind
// it.
func Shared() LockOption { return lockOption{"mode": "SHARED"} }

// Permits acquires count of the lock's permits. The first caller sets the total number of permits
// with of.
func Permits(count, of int) LockOption {
	return lockOption{"mode": "PERMITS", "permits": count, "of": of}
}

// isExclusive reports whether a lock with these options has at most one holder.
func (o options) isExclusive() bool { return o.fields["mode"] == nil || o.fields["of"] == 1 }

// AroundSteps lets a job's handler begin steps while it holds this lock. Otherwise the first new
// step under an exclusive lock makes the job a dead letter: an error or a crash releases the lock,
// so another job could get in between two steps. Use it only if that does no harm. If it does, take
// the lock inside one step, or give the jobs the same Group.
const AroundSteps = aroundStepsOption(true)

type aroundStepsOption bool

func (a aroundStepsOption) apply(o *options) error {
	o.isAroundSteps = bool(a)
	return nil
}

func (aroundStepsOption) forLock()     {}
func (aroundStepsOption) forCampaign() {}

// Value is what the holder of an exclusive lock publishes, such as its address: at most 64 KiB. See
// GetLeader and Publish.
func Value(value string) ValueOption {
	return valueOption{lockOption(Fields{}.set("value", []byte(value)))}
}

// ValueOption is an option of Lock, Leader and RunAsLeader.
type ValueOption interface {
	LockOption
	CampaignOption
}

type valueOption struct{ lockOption }

func (valueOption) forCampaign() {}

// LockDelay keeps others from taking the lock for this long after its loss: at most a minute, by
// default 0. It suits resources that cannot check tokens. A Release in time causes no delay.
func LockDelay[D Duration](delay D) LockDelayOption {
	return LockDelayOption{newDurationOption("LockDelay", delay)}
}

// LockDelayOption is an option of Lock, Leader and RunAsLeader.
type LockDelayOption struct{ delay durationOption }

func (d LockDelayOption) apply(o *options) error {
	o.fields["lock_delay_ms"] = d.delay.value.Milliseconds()
	return d.delay.err
}

func (LockDelayOption) forLock()     {}
func (LockDelayOption) forCampaign() {}

// Priority puts a job, or a caller that waits for a lock, ahead of those with a lower one. The
// default is 0. For a job, it is from -8 to 7. A lock's holder is never displaced.
func Priority(priority int) PriorityOption { return priorityOption{lockOption{"priority": priority}} }

// PriorityOption is an option of jobs, Lock, Leader and RunAsLeader.
type PriorityOption interface {
	JobOption
	LockOption
	CampaignOption
}

type priorityOption struct{ lockOption }

func (priorityOption) forCampaign() {}
func (priorityOption) forJob()      {}
func (priorityOption) forSchedule() {}

// traceLock runs acquire in a span.
func (c *Client) traceLock(
	ctx context.Context, name string, acquire func() (*Lock, error),
) (*Lock, error) {
	if err := handlerOf(ctx).check(); err != nil {
		return nil, err
	}

	endSpan := c.tracer.StartLock(ctx, name)
	lock, err := acquire()
	if err != nil {
		endSpan(0, err)
		return nil, err
	}
	endSpan(lock.token, nil)
	return lock, nil
}

// lock creates a session and acquires the lock in one call. The client chooses the session's id, so
// that it can renew the session while the call waits, and end it if no response comes. See
// renewPending for report.
func (c *Client) lock(ctx context.Context, name string, o options, report func(error)) (*Lock, error) {
	id := max(randomID()>>1, 1) // ids are below 2^63
	owner := newOwner()
	body := o.acquire(name, owner)
	body["session_id"] = id
	body["ttl_ms"] = o.ttl.Milliseconds()
	body["session_name"] = processName()
	body["session_metadata"] = processMetadata()

	// Ending the session also cancels the wait, and releases the lock if it was granted.
	endSession := func() *cleanup { return c.startCleanup("sessions:end", Fields{"id": id}) }
	withdraw := func(context.Context, request) error {
		ending := endSession()
		<-ending.done
		if errors.Is(ending.err, ErrSessionExpired) {
			return ErrNotFound
		}
		return nil
	}

	// Wait for the lock, and renew the session in the meantime.
	var reply struct {
		lockGranted
		SessionToken uint64 `json:"session_token,string"`
		TTL          int64  `json:"ttl_ms,string"`
	}
	life := context.WithoutCancel(unscoped(ctx))
	acquire := request{call: "locks:acquire", body: body, route: new(route)}
	stopRenewals := c.renewPending(life, id, o.ttl, acquire.route, report)
	err := c.grant(ctx, life, acquire, o, &reply, withdraw)
	sent := stopRenewals()
	if errors.Is(err, ErrSessionExpired) {
		return nil, fmt.Errorf("tenure: %w: the session ended before the lock was granted", ErrLost)
	}
	if err != nil {
		// A call that waits creates the session first, and may be refused later.
		isRefused := errors.As(err, new(*RefusedError)) && !errors.Is(err, ErrUnknown)
		if o.wait > 0 && isRefused {
			endSession().await(cleanupWait)
		}
		return nil, withCallName("lock", err)
	}

	// The response may be old, so make sure that the session still lives.
	created := sessionCreated{ID: id, Token: reply.SessionToken, TTL: reply.TTL}
	sent, err = c.renewIfLate(ctx, created, sent)
	if err != nil {
		endSession().await(cleanupWait)
		return nil, err
	}
	s := c.keepSession(ctx, created, sent, handlerOf(ctx))
	if lost := s.Check(); lost != nil {
		s.endAtServer().await(cleanupWait)
		return nil, lost
	}
	return s.hold(ctx, name, owner, o, reply.lockGranted, dedicatedSession), nil
}

// Lock takes a lock under this session.
func (s *Session) Lock(ctx context.Context, name string, options ...LockOption) (*Lock, error) {
	o, err := collect(options)
	if err != nil {
		return nil, err
	}
	if o.hasTTL {
		return nil, invalid("lock %q ends with its session: set the TTL of the session instead", name)
	}
	acquire := func() (*Lock, error) { return s.lock(ctx, name, o) }
	return s.client.traceLock(ctx, name, acquire)
}

func (s *Session) lock(ctx context.Context, name string, o options) (*Lock, error) {
	endAcquire := s.beginAcquire()
	defer endAcquire()
	if err := s.Check(); err != nil {
		return nil, err
	}

	owner := newOwner()
	body := o.acquire(name, owner)
	body["session"] = s.id
	acquire := request{call: "locks:acquire", body: body, route: &s.waits}
	withdraw := func(ctx context.Context, r request) error { return s.withdrawLock(ctx, name, owner, r.id) }

	var reply lockGranted
	err := s.client.grant(ctx, s.ctx, acquire, o, &reply, withdraw)
	if lost := s.Check(); lost != nil {
		return nil, lost // this process may have been frozen before it read the response
	}
	if err != nil {
		return nil, withCallName("lock", err)
	}

	// A handler that was abandoned during the wait must not keep the lock.
	lock := s.hold(ctx, name, owner, o, reply, sharedSession)
	if err := lock.handler.check(); err != nil {
		lock.Release(ctx)
		return nil, err
	}
	return lock, nil
}

// newOwner returns an id for one lock, so two goroutines that share a session exclude each other.
func newOwner() string { return hostname() + "/" + pid + "/" + strconv.FormatUint(randomID(), 16) }

// acquire returns the request fields that acquire a lock, without the session and the wait.
func (o options) acquire(name, owner string) Fields {
	body := Fields{"name": name, "owner_id": owner}
	maps.Copy(body, o.fields)
	return body
}

type lockGranted struct {
	Token uint64 `json:"token,string"`
	Slots []int  `json:"slots"`
}

// hold creates the Lock for a grant, and registers it with the session and the enclosing work.
func (s *Session) hold(
	ctx context.Context, name, owner string, o options, granted lockGranted, use sessionUse,
) *Lock {
	l := &Lock{session: s, sessionUse: use, name: name, owner: owner, token: granted.Token, slots: granted.Slots}
	l.allowsSteps = o.isAroundSteps || !o.isExclusive()
	l.handler = handlerOf(ctx)
	l.lost, l.released = make(chan struct{}), make(chan struct{})
	l.life, l.end = context.WithCancelCause(s.ctx)

	// This context costs a goroutine when it ends, so it is only created if it is used.
	l.ctx = sync.OnceValue(func() context.Context {
		ctx, cancel := context.WithCancelCause(withEnclosingLock(ctx, l))
		end := func() { cancel(context.Cause(l.life)) }
		context.AfterFunc(l.life, end)
		if l.life.Err() != nil { // AfterFunc would end it only later, in another goroutine
			end()
		}
		return ctx
	})

	l.work = begunWorkOf(ctx)
	if l.work != nil {
		l.work.locks.Store(l, nil)
	}
	l.handler.noteLock(l)

	s.mu.Lock()
	s.locks = append(s.locks, l)
	lost := s.lease.lost
	s.mu.Unlock()
	if lost != nil {
		l.noteLoss(lost)
	}
	return l
}

// noteLoss ends the lock and logs its loss, unless the program has ended the session itself. A
// second call waits for the first, so a program that exits after Release has logged the warning.
func (l *Lock) noteLoss(cause error) {
	if cause == errEnded {
		return
	}
	l.lossOnce.Do(func() {
		l.lossCause = cause
		close(l.lost)
		l.end(cause)
		l.session.client.log.Warn("tenure: lost the lock", "lock", l.name, "token", l.token, "reason", cause)
	})
}

// grant makes a call that may have to wait in a queue. The queue position belongs to the request
// id, so it survives across several short tries. If the caller gives up or the outcome is unknown,
// grant calls withdraw to cancel the wait and release anything that was granted, unless life has
// ended.
func (c *Client) grant(
	ctx, life context.Context, r request, o options, reply any,
	withdraw func(context.Context, request) error,
) (err error) {
	defer observeFailure(ctx, &err)
	ctx = unobserved(ctx)

	r.body = withParentJob(ctx, r.call, o.waiting(r.body))
	ids := &c.changeIDs
	if o.wait > 0 {
		ids = &c.waitIDs
		r.maxWait = o.wait
		r.tryTime = c.waitTry
		r.isFirstContact = r.body["session_id"] != nil
	} else {
		r.route = nil // its tries are short
	}
	id, done := ids.begin()
	r.id = &id

	// The call ends with ctx or with life, whichever ends first.
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	unregister := context.AfterFunc(life, func() { cancel(context.Cause(life)) })
	defer unregister()

	err = c.do(ctx, r, reply)
	if !errors.Is(err, ErrUnknown) || life.Err() != nil {
		done()
		return err
	}

	// Without a response, the caller may still be in the queue, or may have got its grant.
	cleanUpBriefly(func() {
		defer done()
		life, cancel := context.WithTimeout(unscoped(life), retryMax)
		defer cancel()

		// The original call may reach the server after the first withdrawal, so withdraw again if
		// nothing was found.
		for range 2 {
			err := retryUntilResponse(life, func() error { return withdraw(life, r) })
			if !errors.Is(err, ErrNotFound) {
				return
			}
			time.Sleep(pauseMax)
		}
	})
	return err
}

// cleanupWait is how long a failed call waits for its cleanup.
const cleanupWait = 250 * time.Millisecond

// cleanUpBriefly runs the cleanup after a failed call. It waits only briefly, because the caller
// may be about to exit. A slow cleanup continues in the background.
func cleanUpBriefly(clean func()) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		clean()
	}()
	select {
	case <-done:
	case <-time.After(cleanupWait):
	}
}

// withdrawLock leaves the queue, and releases the lock if it was granted before.
func (s *Session) withdrawLock(ctx context.Context, name, owner string, id *requestID) error {
	var reply struct {
		Granted *struct {
			Token uint64 `json:"token,string"`
		}
	}
	body := Fields{"name": name, "session": s.id, "owner_id": owner, "acquire": id}
	if err := s.client.Change(ctx, "locks:cancel-wait", body, &reply); err != nil || reply.Granted == nil {
		return err
	}
	return s.release(ctx, name, owner, reply.Granted.Token)
}

func (s *Session) release(ctx context.Context, name, owner string, token uint64) error {
	body := Fields{"name": name, "session": s.id, "token": token, "owner_id": owner}
	return s.client.Change(ctx, "locks:release", body, nil)
}

// Name is the name of the lock.
func (l *Lock) Name() string { return l.name }

// Token is the fencing token. Later holders have larger ones. Send it with everything that you
// write, so that the receiver can refuse a stale holder.
func (l *Lock) Token() uint64 { return l.token }

// Session is the session that holds the lock.
func (l *Lock) Session() *Session { return l.session }

// Slots returns the indexes of the permits held, starting at 0. Each permit has its own fencing
// tokens.
func (l *Lock) Slots() []int { return l.slots }

// Context ends when the lock is lost or released, and with the context that was passed to Lock.
// context.Cause returns the reason.
//
// These calls require the lock if they get this context, or one that is derived from it, even by
// context.WithoutCancel:
//   - Put, Delete, Update and Commit;
//   - Counter.Add, Counter.Set and Next;
//   - Enqueue, EnqueueMany and Reserve, unless each job or hold has an IdempotencyKey.
//
// That ends with a Release in time, but never after a loss. See [Unfenced].
func (l *Lock) Context() context.Context { return l.ctx() }

// Check returns ErrLost if another process may hold the lock. It reads the clock, so call it before
// each important step.
func (l *Lock) Check() error { return cmp.Or(l.check(), l.handler.check()) }

func (l *Lock) check() error { return cmp.Or(l.session.check(), context.Cause(l.life)) }

func (l *Lock) nameIfRefusesSteps() string {
	// A Once in another goroutine holds its locks for itself.
	isInRunningOnce := l.work != nil && l.work.parent != nil && l.work.running.Err() == nil
	if l.allowsSteps || isInRunningOnce {
		return ""
	}
	return l.name
}

// wasLost reports whether the lock is lost, or was before its release.
func (l *Lock) wasLost() bool {
	select {
	case <-l.lost:
		return true
	default:
		return l.check() != nil && !l.wasReleasedInTime.Load()
	}
}

// Release releases the lock, even after ctx has ended, and the next waiter gets it at once. If the
// lock was lost, Release returns ErrLost. A second Release does nothing.
//
// Release a lost lock too, once its work has stopped. After an outage, the server may still keep it
// for this process, and the next holder would have to wait for the TTL.
func (l *Lock) Release(ctx context.Context) error {
	releasing, cancel := l.session.client.releaseContext(ctx)
	defer cancel()
	return l.release(releasing)
}

// release waits for the server's response until ctx ends.
func (l *Lock) release(ctx context.Context) error {
	if l.work != nil {
		l.work.locks.Delete(l)
	}
	l.handler.forgetLock(l)

	s := l.session
	if wasHeld := s.forget(l); !wasHeld {
		return nil
	}
	defer close(l.released)

	// End the lock in this process before another one can get it.
	lost := l.check()
	l.wasReleasedInTime.Store(lost == nil)
	l.end(fmt.Errorf("tenure: %w: %q was released", ErrLost, l.name))
	if lost != nil {
		l.noteLoss(lost)
		if l.sessionUse == dedicatedSession && !s.hasLostLocks() {
			s.end(errEnded) // the session may still be alive although the lock was revoked
			s.unregisterLocks()
			s.endAtServer().await(s.client.releaseTimeout)
		} else {
			s.endIfUnused().await(s.client.releaseTimeout)
		}
		return lost
	}

	if l.sessionUse == dedicatedSession {
		return l.endSession(ctx)
	}

	// A shared session lives on and would keep the lock, so retry in the background if necessary.
	release := func(ctx context.Context) error { return s.release(ctx, l.name, l.owner, l.token) }
	err := release(ctx)
	if isRetryable(err) {
		go retryUntilResponse(s.ctx, func() error { return release(s.ctx) })
	}
	if provesLoss(err) {
		l.noteLoss(err)
	}
	return withCallName("release", err)
}

// provesLoss reports whether the response to a release shows that the lock had been lost.
func provesLoss(err error) bool {
	return isAny(err, ErrFenced, ErrSessionExpired) && !errors.Is(err, ErrUnknown)
}

// hasLostLocks reports whether the session is lost, and has locks that are not released yet.
func (s *Session) hasLostLocks() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.lease.lost != nil && len(s.locks) > 0
}

// forget removes a lock from the session's list, and reports whether it was there.
func (s *Session) forget(l *Lock) bool {
	s.mu.Lock()
	defer s.mu.Unlock()

	index := slices.Index(s.locks, l)
	if index < 0 {
		return false
	}
	s.locks = slices.Delete(s.locks, index, index+1)
	return true
}

// endSession releases the lock, and ends the session that was created for it. Ending only the
// session would not show whether the lock was taken away before, and would begin its LockDelay.
func (l *Lock) endSession(ctx context.Context) error {
	s := l.session
	s.keeper.Stop()
	s.end(errEnded)

	release := l.required().with(Fields{"owner_id": l.owner})
	changes := []Fields{{"lock_release": release}, {"session_end": s.reference()}}
	err := s.client.Change(unscoped(ctx), "txn:run", Fields{"then": changes}, nil)
	if err == nil {
		l.wasReleaseConfirmed.Store(true)
		return nil
	}

	// The transaction has not ended the session, or may not have.
	ending := s.endAtServer()
	if !provesLoss(err) {
		return withCallName("release", err)
	}
	lost := fmt.Errorf("tenure: %w: %w", ErrLost, err)
	l.noteLoss(lost)
	ending.await(s.client.releaseTimeout)
	return lost
}

// required returns the condition that makes a change depend on holding this lock.
func (l *Lock) required() Fields {
	return Fields{"name": l.name, "token": l.token, "session": l.session.id}
}

package tenure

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

var errEnded = fmt.Errorf("tenure: %w: this process has ended the session", ErrLost)

// Session proves that this process is alive. When it ends, its locks are freed and its keys are
// deleted. It is renewed until End, even after the context that created it has ended.
//
// A server may keep a session that this process has lost, for example after an outage. The client
// ends it once the program has released all its locks. If it has keys, only End does that.
type Session struct {
	client    *Client
	id, token uint64
	ctx       context.Context // ends only when the session ends
	lose      context.CancelCauseFunc
	keeper    *time.Timer // starts the renewal loop, keepAlive
	handler   leaseHolder // noJob, unless the session belongs to a single lock
	waits     route
	wake      chan struct{} // tells keepAlive that a renewal has ended

	mu    sync.Mutex
	lease lease
	due   time.Duration // time of the next renewal, as a bootTime value
	locks []*Lock       // those that the program has not released, even if they are lost

	isRenewing   bool // it is in a renewalGroup
	openAcquires int
	hasAcquired  bool // the server may know a lock or a wait of this session
	hasKeys      bool
	ending       *cleanup // ends the session at the server; nil until that has begun
}

// Session creates a session for several locks, or for keys that end with it. Lock and Leader create
// their own.
func (c *Client) Session(ctx context.Context, options ...SessionOption) (*Session, error) {
	o, err := collect(options)
	if err != nil {
		return nil, err
	}
	if err := handlerOf(ctx).check(); err != nil {
		return nil, err
	}

	body := Fields{"ttl_ms": o.ttl.Milliseconds(), "name": processName(), "metadata": processMetadata()}
	var reply sessionCreated
	var sent time.Duration
	id, done := c.changeIDs.begin()
	defer done()
	if err := c.do(ctx, request{call: "sessions:create", body: body, id: &id, leaseStart: &sent}, &reply); err != nil {
		return nil, withCallName("session", err)
	}

	sent, err = c.renewIfLate(ctx, reply, sent)
	if err != nil {
		c.startCleanup("sessions:end", Fields{"id": reply.ID, "token": reply.Token})
		return nil, err
	}
	s := c.keepSession(ctx, reply, sent, noJob{})
	return s, s.Check()
}

// renewIfLate returns the time from which the lease of a new session counts. After an outage or a
// pause of this process, only a renewal proves that the session lives.
func (c *Client) renewIfLate(ctx context.Context, created sessionCreated, sent time.Duration) (time.Duration, error) {
	if bootTime()-sent < millis(created.TTL)*2/3 {
		return sent, nil
	}

	body := Fields{"sessions": []Fields{{"id": created.ID, "token": created.Token}}}
	if err := c.do(ctx, request{call: "sessions:renew", body: body, leaseStart: &sent}, nil); err != nil {
		return 0, fmt.Errorf("tenure: %w: the session was not renewed in time: %w", ErrLost, err)
	}
	return sent, nil
}

// processMetadata lets errors name the process that holds a lock.
func processMetadata() Fields { return Fields{"host": hostname(), "pid": pid} }

type sessionCreated struct {
	ID    uint64 `json:"id,string"`
	Token uint64 `json:"token,string"`
	TTL   int64  `json:"ttl_ms,string"`
}

// renewPending renews a session while the call that creates it is open. Failures prove nothing,
// because the session may not exist yet: that call decides. stop returns the time from which the
// lease counts, which is now or the sending of the last successful renewal.
//
// Unless report is nil, it gets nil after each successful renewal, and the error of each renewal
// that finds no server after the lease's deadline.
func (c *Client) renewPending(
	ctx context.Context, id uint64, ttl time.Duration, wait *route, report func(error),
) (stop func() time.Duration) {
	var isStopped atomic.Bool
	pending := &workLease{handler: handlerOf(ctx), ttl: ttl, sent: bootTime()}
	renew := func(timeout time.Duration) (time.Duration, error) {
		body := Fields{"sessions": []Fields{{"id": id}}}
		o := tryOptions{timeout: timeout, pool: c.renewals, routes: []*route{wait}}
		err := c.onceWith(ctx, o, "sessions:renew", body, nil)

		isOverdue := err != nil && finalRefusal(err) == nil && pending.check() != nil
		if report != nil && !isStopped.Load() && (err == nil || isOverdue) {
			report(asCallError("sessions:renew", err))
		}
		return ttl, err
	}
	stopRenewals := pending.keep(ctx, renew, func(error) {})

	return func() time.Duration {
		isStopped.Store(true)
		stopRenewals()
		sent, _ := pending.period()
		return sent
	}
}

// keepSession starts renewing a new session. sent is the time just before a successful renewal, or
// before the first try to create it: even if only a retry got a response, the TTL may have been
// running since the first try.
func (c *Client) keepSession(
	ctx context.Context, created sessionCreated, sent time.Duration, handler leaseHolder,
) *Session {
	s := &Session{
		client: c, id: created.ID, token: created.Token, handler: handler,
		lease: lease{ttl: millis(created.TTL), sent: sent},
		due:   sent + millis(created.TTL)/3,
		wake:  make(chan struct{}, 1),
	}
	s.ctx, s.lose = context.WithCancelCause(context.WithoutCancel(ctx))

	// Many sessions end before their first renewal, and need no goroutine.
	s.keeper = time.AfterFunc(min(s.due-bootTime(), time.Second), s.keepAlive)
	return s
}

// ID is the id of the session.
func (s *Session) ID() uint64 { return s.id }

// Context ends with the session. Its cause is ErrLost with the reason.
func (s *Session) Context() context.Context { return s.handler.observe(s.ctx) }

// Check returns ErrLost once the session has ended, or may have. It reads the clock.
func (s *Session) Check() error { return cmp.Or(s.check(), s.handler.check()) }

func (s *Session) check() error {
	if s.handler.abandoned() {
		s.end(errAbandoned)
	}

	s.mu.Lock()
	err := s.lease.check(bootTime())
	s.mu.Unlock()
	if err != nil {
		s.end(err)
	}
	return err
}

// timeLeft returns the time until the lease's deadline.
func (s *Session) timeLeft() time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.lease.left(bootTime())
}

// noteKey is like Check, and records that a key will end with the session.
func (s *Session) noteKey() error {
	if err := s.Check(); err != nil {
		return err
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	s.hasKeys = true
	return nil
}

// End ends the session and frees what it holds, even after ctx has ended. If no server can be
// reached, the client keeps trying in the background. If the session was lost before, End returns
// ErrLost.
func (s *Session) End(ctx context.Context) error {
	lost := s.check()
	s.keeper.Stop()
	s.end(errEnded)
	s.unregisterLocks()
	if lost != nil {
		s.endAtServer().await(s.client.releaseTimeout)
		return lost
	}

	ctx, cancel := s.client.releaseContext(ctx)
	defer cancel()
	err := s.client.Change(ctx, "sessions:end", s.reference(), nil)
	if errors.Is(err, ErrSessionExpired) {
		return fmt.Errorf("tenure: %w: the session had ended before", ErrLost)
	}
	if mustResend(err) {
		s.endAtServer()
	}
	return err
}

func (s *Session) reference() Fields { return Fields{"id": s.id, "token": s.token} }

// endAtServer ends the session in the background. Unlike a release, that keeps a lock's delay.
func (s *Session) endAtServer() *cleanup {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ending == nil {
		s.ending = s.client.startCleanup("sessions:end", s.reference())
	}
	return s.ending
}

// endIfUnused ends a lost session at the server if the program holds nothing under it, and
// otherwise returns nil. Until then, the old work may still be running.
func (s *Session) endIfUnused() *cleanup {
	s.mu.Lock()
	isLost := s.lease.lost != nil && s.lease.lost != errEnded
	isInUse := len(s.locks) > 0 || s.openAcquires > 0 || s.hasKeys
	mayBlockOthers := s.hasAcquired
	s.mu.Unlock()

	if !isLost || isInUse || !mayBlockOthers {
		return nil
	}
	return s.endAtServer()
}

// beginAcquire counts the session as used until end is called, so that it is not ended between a
// grant and the creation of its Lock.
func (s *Session) beginAcquire() (end func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.openAcquires++
	s.hasAcquired = true

	return func() {
		s.mu.Lock()
		s.openAcquires--
		s.mu.Unlock()
		s.endIfUnused()
	}
}

// unregisterLocks lets the handlers that have taken this session's locks wait again.
func (s *Session) unregisterLocks() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, lock := range s.locks {
		lock.handler.forgetLock(lock)
	}
}

// end ends the session in this process. The first cause stays.
func (s *Session) end(cause error) {
	s.mu.Lock()
	if s.ctx.Err() != nil {
		s.mu.Unlock()
		return
	}
	if s.lease.lost == nil {
		s.lease.lost = cause
	}
	cause = s.lease.lost
	s.lose(cause)
	locks := slices.Clone(s.locks)
	s.mu.Unlock()

	for _, lock := range locks {
		lock.noteLoss(cause)
	}
	s.endIfUnused()
}

// ownedObject is something that a session owns, such as a lock.
type ownedObject struct {
	Kind, Name string
	Token      uint64 `json:"token,string"`
}

// checkLocks detects locks that an operator has released by force while the session lives.
func (s *Session) checkLocks() {
	// Copy the locks before the call: one that is granted during it may be missing in the response.
	s.mu.Lock()
	locks := slices.Clone(s.locks)
	ttl := s.lease.ttl
	s.mu.Unlock()
	if len(locks) == 0 || s.ctx.Err() != nil {
		return
	}

	var reply struct {
		Session struct {
			OwnedCount int `json:"owned_count,string"`
			Owned      []ownedObject
		}
	}
	body := Fields{"id": s.id, "owned": true}
	o := tryOptions{timeout: ttl / 6, pool: s.client.renewals, mayBatch: true, routes: []*route{&s.waits}}
	err := s.client.onceWith(s.ctx, o, "sessions:get", body, &reply)
	if errors.As(err, new(unexpectedResponseError)) { // a proxy may refuse only batches
		o.mayBatch = false
		err = s.client.onceWith(s.ctx, o, "sessions:get", body, &reply)
	}
	if err != nil || len(reply.Session.Owned) < reply.Session.OwnedCount {
		return // no response, or the list of owned objects is incomplete
	}

	for _, lock := range locks {
		isOwned := slices.Contains(reply.Session.Owned, ownedObject{Kind: "LOCK", Name: lock.name, Token: lock.token})
		if !isOwned && s.holds(lock) { // the program may have released it during the call
			lock.noteLoss(fmt.Errorf("tenure: %w: %q was taken away from its holder", ErrLost, lock.name))
		}
	}
}

func (s *Session) holds(lock *Lock) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Contains(s.locks, lock)
}

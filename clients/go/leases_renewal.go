package tenure

// Renewals of sessions. Each lock has its own session, so a client may have thousands.
//
// When a session is due, it takes along all that have the same TTL and are nearly due. One request
// renews this group, whose sessions are then due at the same time again. With equal TTLs, no session
// has to accept a shorter timeout than its own.
//
// A group only records the responses. Each session watches its deadline and ends in its own
// goroutine, so the loss of one never delays another.

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"
)

// renewalsMax is the server's limit for the sessions of one request.
const renewalsMax = 1000

var errEndedAtServer = fmt.Errorf("tenure: %w: the server has ended the session", ErrLost)

// keepAlive has the session renewed until it is lost.
func (s *Session) keepAlive() {
	s.client.keptSessions.Store(s, nil)
	defer s.client.keptSessions.Delete(s)

	for s.check() == nil {
		s.mu.Lock()
		now := bootTime()
		ttl := s.lease.ttl
		wait := s.lease.left(now)
		if !s.isRenewing {
			wait = min(wait, s.due-now)
		}
		s.mu.Unlock()
		if wait <= 0 {
			s.startRenewal(ttl)
			continue
		}

		// Timers stop while the machine sleeps, so wait for at most a second at a time.
		select {
		case <-s.ctx.Done():
		case <-s.wake:
		case <-time.After(min(wait, time.Second)):
		}
	}
}

// startRenewal renews this session and all that can join it, unless it has just joined another.
func (s *Session) startRenewal(ttl time.Duration) {
	c := s.client
	c.grouping.Lock()
	defer c.grouping.Unlock()

	now := bootTime()
	if !s.joinRenewal(ttl, now) {
		return
	}
	all := []*Session{s}
	for kept := range c.keptSessions.Range {
		if other := kept.(*Session); other.joinRenewal(ttl, now) {
			all = append(all, other)
		}
	}

	for sessions := range slices.Chunk(all, renewalsMax) {
		go renewalGroup{c, ttl, sessions}.renew()
	}
}

// joinRenewal marks a session with this TTL as renewing, if at most a quarter of its pause is left.
func (s *Session) joinRenewal(ttl, now time.Duration) bool {
	s.mu.Lock()
	defer s.mu.Unlock()

	isNearlyDue := s.due-now <= ttl/3/4
	if s.isRenewing || s.lease.ttl != ttl || !isNearlyDue {
		return false
	}
	s.isRenewing = true
	return true
}

// leaveRenewal sets the time of the next renewal, and makes keepAlive look at the lease again.
func (s *Session) leaveRenewal(due time.Duration) {
	s.mu.Lock()
	s.isRenewing = false
	s.due = due
	s.mu.Unlock()

	select {
	case s.wake <- struct{}{}:
	default:
	}
}

// isOver reports whether check would fail, but leaves it to keepAlive to end the session.
func (s *Session) isOver() bool {
	if s.handler.abandoned() {
		return true
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	return s.lease.check(bootTime()) != nil
}

// renewalGroup is the sessions that one request renews.
type renewalGroup struct {
	client   *Client
	ttl      time.Duration
	sessions []*Session
}

// renew tries each member once. The next renewal is due after a third of the TTL. A try takes at
// most a sixth, so there is time for three before the deadline.
func (g renewalGroup) renew() {
	for range g.client.endpoints {
		g.sessions = slices.DeleteFunc(g.sessions, (*Session).isOver)
		if len(g.sessions) == 0 {
			return
		}
		g.sessions = g.try()
	}

	// No member has renewed these sessions, so try again soon.
	due := bootTime() + min(max(g.ttl/30, pauseMin), pauseMax)
	for _, s := range g.sessions {
		s.leaveRenewal(due)
	}
}

// try sends one request, and returns the sessions that need another try.
func (g renewalGroup) try() (failed []*Session) {
	o := tryOptions{timeout: g.ttl / 6, pool: g.client.renewals}
	var references []Fields
	for _, s := range g.sessions {
		references = append(references, s.reference())
		o.routes = append(o.routes, &s.waits)
	}

	var reply struct {
		Renewals []struct {
			TTL   int64 `json:"ttl_ms,string"`
			Error *RefusedError
		}
	}
	sent := bootTime()
	err := g.client.onceWith(context.Background(), o, "sessions:renew", Fields{"sessions": references}, &reply)
	haveAllEnded := errors.Is(err, ErrSessionExpired)
	if !haveAllEnded && (err != nil || len(reply.Renewals) != len(g.sessions)) {
		return g.sessions
	}

	third := g.ttl / 3
	due := sent + third - rand.N(third/10) // jitter spreads out the renewals of many clients
	for i, s := range g.sessions {
		switch {
		case haveAllEnded, reply.Renewals[i].Error != nil && reply.Renewals[i].Error.Code == ErrSessionExpired:
			s.noteEndAtServer()
			s.leaveRenewal(due)
		case reply.Renewals[i].Error != nil:
			failed = append(failed, s)
		default:
			s.noteRenewal(sent, millis(reply.Renewals[i].TTL))
			s.leaveRenewal(due)
			go s.checkLocks()
		}
	}
	return failed
}

func (s *Session) noteRenewal(sent, ttl time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.lease.renewed(sent, ttl, bootTime())
}

func (s *Session) noteEndAtServer() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.lease.lost == nil {
		s.lease.lost = errEndedAtServer
	}
}

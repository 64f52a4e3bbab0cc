package tenure

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"
)

// lease is the time for which this process may use a session.
//
// The lease starts when the last successful renewal was sent. The server measures from when the
// renewal arrived, so this process considers the session lost before the server can expire it. A
// lost lease stays lost, even if a late response arrives.
type lease struct {
	ttl  time.Duration // the TTL that the server granted
	sent time.Duration // when the last successful renewal was sent, as a bootTime value
	lost error
}

// usable is how long the holder may act after a renewal was sent: the TTL, less one percent for
// clocks that run at different speeds, less some time to stop.
func usable(ttl time.Duration) time.Duration {
	return ttl - ttl/100 - max(ttl/10, 200*time.Millisecond)
}

func (l *lease) left(now time.Duration) time.Duration {
	return l.sent + usable(l.ttl) - now
}

// check returns why the lease is lost, or nil.
func (l *lease) check(now time.Duration) error {
	if l.lost == nil && l.left(now) <= 0 {
		l.lost = fmt.Errorf("tenure: %w: the last renewal was %.1f s ago, and the TTL is %v",
			ErrLost, (now - l.sent).Seconds(), l.ttl)
	}
	return l.lost
}

// renewed extends the lease when the response to a renewal arrives. The new period starts at sent.
func (l *lease) renewed(sent, ttl, now time.Duration) {
	if l.check(now) == nil && sent > l.sent {
		l.sent = sent
		l.ttl = ttl
	}
}

// workLease is the lease of an attempt, a job or a hold. Unlike a session's lease, it is renewed
// even after its deadline: a server that was down has not expired it, and the work is still
// running.
type workLease struct {
	handler     leaseHolder // renewals end when it is abandoned, unless isReporting; may be nil
	isReporting atomic.Bool // the result is on its way

	mu    sync.Mutex
	ttl   time.Duration
	sent  time.Duration // when the last successful renewal was sent, as a bootTime value
	ended error         // why the lease is certainly over, or nil
}

// period returns the start and the length of the lease since its last renewal.
func (l *workLease) period() (sent, ttl time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.sent, l.ttl
}

// check returns ErrLost if the lease has ended, or may have.
func (l *workLease) check() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	current := lease{ttl: l.ttl, sent: l.sent, lost: l.ended}
	return current.check(bootTime())
}

func (l *workLease) end(cause error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.ended = cause
}

// renew makes one try to renew the lease, and records the response.
func (l *workLease) renew(try func(timeout time.Duration) (time.Duration, error), timeout time.Duration) error {
	sent := bootTime()
	ttl, err := try(timeout)

	l.mu.Lock()
	defer l.mu.Unlock()
	if errors.Is(err, ErrFenced) {
		l.ended = fmt.Errorf("tenure: %w: %w", ErrLost, err)
	} else if err == nil && sent > l.sent {
		l.sent = sent
		l.ttl = ttl
	}
	return err
}

// keep renews the lease until ctx ends, stop is called, or renew returns ErrFenced. renew makes one
// try, and returns the new TTL. warn is called whenever check fails.
func (l *workLease) keep(
	ctx context.Context, renew func(timeout time.Duration) (time.Duration, error), warn func(error),
) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	sent, ttl := l.period()

	// Most work ends before the first renewal, and needs no goroutine.
	first := time.AfterFunc(sent+ttl/3-bootTime(), func() { l.renewRepeatedly(ctx, ttl, renew, warn) })
	return func() {
		first.Stop()
		cancel()
	}
}

// renewRepeatedly is the loop of keep. It renews after each third of the TTL, and retries sooner.
func (l *workLease) renewRepeatedly(
	ctx context.Context, ttl time.Duration, renew func(timeout time.Duration) (time.Duration, error), warn func(error),
) {
	// warnOrLimit warns if the lease may have ended. Otherwise, it limits a wait to the deadline,
	// so that the warning will not be late.
	warnOrLimit := func(wait time.Duration) time.Duration {
		if err := l.check(); err != nil {
			warn(err)
			return wait
		}
		sent, ttl := l.period()
		return min(wait, sent+usable(ttl)-bootTime())
	}

	for ctx.Err() == nil && l.isNeeded() {
		sent := bootTime()
		timeout := warnOrLimit(ttl / 6)
		err := l.renew(renew, timeout)
		if errors.Is(err, ErrFenced) {
			warn(l.check())
			return
		}

		pause := min(ttl/30, time.Second)
		if err == nil {
			pause = sent + ttl/3 - bootTime()
		}
		pause = warnOrLimit(pause)
		select {
		case <-ctx.Done():
		case <-time.After(pause):
		}
	}
}

// isNeeded is false once the handler is abandoned, unless its result is on its way.
func (l *workLease) isNeeded() bool {
	return l.handler == nil || l.isReporting.Load() || !l.handler.abandoned()
}

package tenure

import (
	"fmt"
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
		l.sent, l.ttl = sent, ttl
	}
}

package tenure

// A wait cannot tell a silent member from a lock that is still held, but the renewals of its
// session can. So they lead the wait to the member that they use. The wait is resent under its
// request id, and keeps its position in the queue.

import (
	"context"
	"fmt"
	"sync"
)

// errRerouted ends a try like its timeout, which is routine for a wait.
var errRerouted = fmt.Errorf("the session's renewals have left this member: %w", context.DeadlineExceeded)

// route connects the renewals of a session with its waits. A nil route connects nothing.
type route struct {
	mu    sync.Mutex
	tries map[*routedTry]struct{}
}

// routedTry is an open try of a wait. Members are indexes of endpoints.
type routedTry struct {
	at, next    int // the member of this try, and of the next one
	interrupt   context.CancelFunc
	wasRerouted bool
}

// beginTry returns the context for a try at a member. end returns the member for the next try,
// which is next unless a renewal has found a better one, and whether the try was interrupted.
func (r *route) beginTry(ctx context.Context, at, next int) (_ context.Context, end func() (int, bool)) {
	if r == nil {
		return ctx, func() (int, bool) { return next, false }
	}
	ctx, cancel := context.WithCancel(ctx)
	try := &routedTry{at: at, next: next, interrupt: cancel}

	r.mu.Lock()
	defer r.mu.Unlock()
	if r.tries == nil {
		r.tries = map[*routedTry]struct{}{}
	}
	r.tries[try] = struct{}{}

	return ctx, func() (int, bool) {
		cancel()
		r.mu.Lock()
		defer r.mu.Unlock()
		delete(r.tries, try)
		return try.next, try.wasRerouted
	}
}

// confirm leads all waits to a member that has responded. A wait may be elsewhere although no
// renewal has failed, because any call can make the client change members.
func (r *route) confirm(at int) {
	r.update(func(try *routedTry) {
		try.next = at
		try.wasRerouted = try.wasRerouted || try.at != at
	})
}

// leave moves the waits away from a member that has not responded.
func (r *route) leave(at, next int) {
	r.update(func(try *routedTry) {
		if try.at == at {
			try.next = next
			try.wasRerouted = true
		}
	})
}

func (r *route) update(change func(*routedTry)) {
	if r == nil {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()

	for try := range r.tries {
		change(try)
		if try.wasRerouted {
			try.interrupt()
		}
	}
}

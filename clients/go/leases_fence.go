package tenure

// The fence by default: a write requires each lock that its context comes from.
//
// A write is a change of keys or counters, or an enqueue or a reservation without a key. The lock's
// next holder could make the same change, and nothing else would notice the repeat.
//
// A lock that was released in time is no longer required, so a goroutine may outlive it. A lock
// that was lost refuses writes for ever, because the next holder may have written since. So does
// the lock of a leader whose work has failed: the goroutines that it has left are still its work.
//
// Only the response to a release shows which of the two has happened. Until it arrives, writes
// still require the lock. If the release overtakes a write, the write is sent again without it.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
)

// Unfenced makes a write ignore the locks that its context comes from. Locks that the call names
// still count. The context itself ends with the lock, so to write after a loss, also use
// context.WithoutCancel.
//
// It is an option of each call that [Lock.Context] lists. Pass it to the call itself: among the
// options of a NewJob, OpEnqueue, AddToOutbox or a Schedule, it is ErrInvalid.
func Unfenced() UnfencedOption { return UnfencedOption{} }

// UnfencedOption is the type of [Unfenced].
type UnfencedOption struct{}

func (UnfencedOption) apply(o *options) error {
	o.isUnfenced = true
	return nil
}

func (UnfencedOption) forAdd()      {}
func (UnfencedOption) forJob()      {}
func (UnfencedOption) forReserve()  {}
func (UnfencedOption) forSchedule() {}
func (UnfencedOption) forWrite()    {}

// write is a change that a lock may fence, with what its options have set.
type write struct {
	body       Fields
	locks      []*Lock // the locks that the call names
	isUnfenced bool
}

// send calls change with the conditions for the named locks and the enclosing ones.
func (w write) send(ctx context.Context, c *Client, change func(locks []Fields) error) error {
	sendWith := func(fences []*Lock) error {
		var required []Fields
		for _, lock := range slices.Concat(w.locks, fences) {
			required = append(required, lock.required())
		}
		return change(required)
	}

	if w.isUnfenced {
		return sendWith(nil)
	}
	return c.sendFenced(ctx, w.locks, sendWith)
}

// change makes the write as a call that has the field require_locks.
func (w write) change(ctx context.Context, c *Client, call string, reply any) error {
	return w.send(ctx, c, func(locks []Fields) error {
		return c.Change(ctx, call, withLocks(w.body, locks), reply)
	})
}

func withLocks(body Fields, locks []Fields) Fields {
	if len(locks) == 0 {
		return body
	}
	return body.with(Fields{"require_locks": locks})
}

// enclosingLocksKey is the key under which a context has its locks, the outermost first.
type enclosingLocksKey struct{}

func enclosingLocks(ctx context.Context) []*Lock {
	locks, _ := ctx.Value(enclosingLocksKey{}).([]*Lock)
	return locks
}

func withEnclosingLock(ctx context.Context, lock *Lock) context.Context {
	locks := slices.DeleteFunc(slices.Clone(enclosingLocks(ctx)), (*Lock).isReleased)
	return context.WithValue(ctx, enclosingLocksKey{}, append(locks, lock))
}

// outsideLocks returns a context for work that does not belong to the locks of ctx.
func outsideLocks(ctx context.Context) context.Context {
	return context.WithValue(ctx, enclosingLocksKey{}, []*Lock(nil))
}

// sendFenced calls send with the enclosing locks that a write must require, besides the named ones.
func (c *Client) sendFenced(ctx context.Context, named []*Lock, send func(fences []*Lock) error) (err error) {
	defer observeFailure(ctx, &err)
	fences, err := c.fencesOf(ctx, named)
	if err != nil {
		return err
	}

	for {
		for _, lock := range fences {
			if loss := lock.loss(); loss != nil {
				return lock.explainFence(loss)
			}
		}

		err := send(fences)
		if !provesLoss(err) {
			return err
		}

		for _, lock := range fences {
			lock.awaitRelease(unobserved(ctx))
		}
		count := len(fences)
		if fences = slices.DeleteFunc(fences, (*Lock).isReleased); len(fences) == count {
			return explainRefusal(err, fences)
		}
	}
}

// explainRefusal extends the server's refusal if one of the fences has caused it.
func explainRefusal(err error, fences []*Lock) error {
	if refused := finalRefusal(err); refused != nil {
		for _, lock := range fences {
			if refused.Facts["name"] == lock.name && refused.Facts["presented"] == fmt.Sprint(lock.token) {
				return lock.explainFence(err)
			}
		}
	}
	return err
}

// explainFence says why a write has required a lock that it does not name.
func (l *Lock) explainFence(err error) error {
	return fmt.Errorf("%w. The write has the context of the lock %q. "+
		"To write without that lock, pass tenure.Unfenced()", err, l.name)
}

// fencesOf returns the unreleased locks of ctx in this client's cluster and namespace, except for
// the named ones.
func (c *Client) fencesOf(ctx context.Context, named []*Lock) (fences []*Lock, _ error) {
	for _, lock := range enclosingLocks(ctx) {
		theirs := lock.session.client.nameScope()
		if lock.isReleased() || slices.Contains(named, lock) || theirs.namespace != c.nameScope().namespace {
			continue
		}

		ours, err := c.learnNameScope(ctx)
		if err != nil {
			return nil, err
		}
		if ours == theirs {
			fences = append(fences, lock)
		}
	}
	return fences, nil
}

// loss returns why the lock is lost, or was before its release. Otherwise it returns nil.
func (l *Lock) loss() error {
	select {
	case <-l.lost:
		if !errors.Is(l.lossCause, ErrLost) { // a server has refused the release
			return fmt.Errorf("tenure: %w: %w", ErrLost, l.lossCause)
		}
		return l.lossCause
	default:
	}

	if l.hasWorkFailed.Load() {
		return fmt.Errorf("tenure: %w: the leader's work has failed, and ended its term", ErrLost)
	}

	err := l.check()
	if l.wasReleasedInTime.Load() {
		return nil
	}
	return cmp.Or(err, l.handler.check())
}

// isReleased reports whether the release is over, and nothing has shown a loss.
func (l *Lock) isReleased() bool {
	select {
	case <-l.released:
		return !l.wasLost() && !l.hasWorkFailed.Load()
	default:
		return false
	}
}

// awaitRelease waits for the outcome of a release that has begun in time, or until ctx ends.
func (l *Lock) awaitRelease(ctx context.Context) {
	if !l.wasReleasedInTime.Load() {
		return
	}
	select {
	case <-l.released:
	case <-ctx.Done():
	}
}

package tenure

// When a call is tried again, and how it ends. The caller supplies all times, as bootTime values.
//
// A call is retried until its timeout. Inside begun work, it continues for as long as the cause is
// an outage, and the work allows it. But a change is never sent again once the server could have
// applied it and forgotten its id.

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
	"net/http"
	"slices"
	"time"
)

const (
	tryMin = 300 * time.Millisecond
	tryMax = 5 * time.Second
)

// retrier holds what the failed tries of a call have shown.
type retrier struct {
	request
	work              *begunWork // nil if the timeout is final
	locks             []heldLock
	members           int
	timeout, shortTry time.Duration
	queuedTimeout     time.Duration // replaces timeout while the call may be in a queue

	began     time.Duration // the timeout counts from here
	lastTry   time.Duration
	lastAlive time.Duration // when the call was last not held up by an outage
	firstSent time.Duration // the first try that may have been applied
	wasSent   bool

	failures        int
	lastingFailures int // how many tries in a row have failed in a way that waiting does not cure
	cause           error
}

func (c *Client) newRetrier(ctx context.Context, r request, work *begunWork, now time.Duration) retrier {
	timeout := c.timeout + r.pollTime
	if deadline, ok := ctx.Deadline(); ok && deadline != callContextOf(ctx).jobDeadline {
		timeout = min(time.Until(deadline), retryMax+r.pollTime)
	}
	shortTry := r.pollTime + min(max((timeout-r.pollTime)/3, tryMin), tryMax)
	if r.tryLimit > 0 {
		shortTry = min(shortTry, r.tryLimit)
	}

	queuedTimeout := c.timeout + min(r.maxWait, 100*365*24*time.Hour)
	if r.waits() {
		timeout = min(timeout, queuedTimeout)
	}
	return retrier{
		request: r, work: work, locks: work.locksGuarding(r.call), members: len(c.endpoints),
		timeout: timeout, shortTry: shortTry, queuedTimeout: queuedTimeout,
		began: now, lastTry: now, lastAlive: now,
	}
}

// mayBeQueued reports whether the call has the limits of a wait in a queue.
func (r *retrier) mayBeQueued() bool { return r.waits() && (r.wasSent || !r.isFirstContact) }

// left returns the time until the call's timeout.
func (r *retrier) left(now time.Duration) time.Duration {
	if r.mayBeQueued() {
		return r.began + r.queuedTimeout - now
	}
	return r.began + r.timeout - now
}

func (r *retrier) waitsOutOutage(now time.Duration) bool {
	return r.lastingFailures < r.members && r.work.allowsWaiting(now-r.lastAlive)
}

// beginTry returns the time limit of the next try. If that is not positive, the call is over.
func (r *retrier) beginTry(now time.Duration) time.Duration {
	if r.mayBeForgotten(now) || r.hasLostLock() {
		return 0
	}
	r.lastTry = now

	limit := r.shortTry
	if r.mayBeQueued() {
		limit = r.tryTime
	} else if r.left(now) <= 0 {
		limit = r.pollTime + tryMax // a member may need this long to report that its store is silent
	}
	if !r.waitsOutOutage(now) {
		return min(limit, r.left(now))
	}

	if r.work.budget != nil && r.failures > 0 {
		left := r.work.budget.spend(r.lastAlive, now)
		if r.failures >= r.members && (left <= 0 || !r.mayBeQueued()) {
			return min(limit, left)
		}
	}
	return limit
}

// hasLostLock reports whether a retry could overwrite what a lock's next holder has written.
func (r *retrier) hasLostLock() bool {
	return r.failures > 0 && slices.ContainsFunc(r.locks, heldLock.wasLost)
}

// mayBeForgotten reports whether another try could apply a change for the second time.
func (r *retrier) mayBeForgotten(now time.Duration) bool {
	if r.id == nil || !r.wasSent {
		return false
	}
	if r.waits() && r.left(now) > 0 { // the server keeps the id of a call that is in a queue
		return now-r.lastTry > retryMax
	}
	return now-r.firstSent > retryMax
}

// tryFailed records a try without a final response, and reports whether to pause before the next.
func (r *retrier) tryFailed(now time.Duration, sent bool, err error) (mustPause bool) {
	var refused *RefusedError
	errors.As(err, &refused)
	mayBeApplied := sent && (refused == nil || refused.outcome == "unknown" || refused.Code == errServerTimeout ||
		refused.followsLostTry)
	if mayBeApplied && !r.wasSent {
		r.wasSent = true
		r.firstSent = r.lastTry
	}

	if r.cause == nil || weightOf(err) >= weightOf(r.cause) {
		r.cause = err
	}
	if errors.Is(err, errLookupPending) {
		r.began = now + pauseMax // the timeout counts from the next try; lookupMax limits this
	}

	// The tries of a wait time out on a healthy server too. The id keeps its position in the queue.
	if r.waits() && sent && errors.Is(err, context.DeadlineExceeded) && r.left(now) > 0 {
		r.lastAlive = now
		r.failures = 0
		return false
	}

	r.failures++
	r.lastingFailures++
	if isTransient(err) {
		r.lastingFailures = 0
	}
	return r.failures%r.members == 0
}

// limitPause shortens a pause that would outlast the call.
func (r *retrier) limitPause(now, pause time.Duration) time.Duration {
	if r.waitsOutOutage(now) {
		return pause
	}
	return min(pause, r.left(now))
}

// appliedSince returns the earliest time at which a successful call can have taken effect. A call
// without an id takes effect again with each try.
func (r *retrier) appliedSince() time.Duration {
	if r.wasSent && r.id != nil {
		return r.firstSent
	}
	return r.lastTry
}

// giveUp returns the error of the call. ended is the error of its context.
func (r *retrier) giveUp(now time.Duration, ended error) error {
	isUnknown := r.wasSent && r.id != nil
	if errors.Is(r.cause, ErrStoreUnavailable) && !isUnknown && ended == nil {
		return r.cause
	}

	failed := &failure{call: r.call, kind: ErrUnavailable, cause: r.cause, ended: ended}
	if isUnknown {
		failed.kind = ErrUnknown
	}
	if ended == nil && r.left(now) <= 0 {
		failed.ended = context.DeadlineExceeded
	}
	return failed
}

// weightOf ranks the errors of tries by how much they explain.
func weightOf(err error) int {
	switch {
	case errors.Is(err, errOtherCluster):
		return 4
	case errors.Is(err, ErrStoreUnavailable):
		return 3
	case !isTransient(err):
		return 2
	case errors.Is(err, context.DeadlineExceeded), errors.Is(err, errLookupPending):
		return 0
	}
	return 1
}

// finalRefusal returns the refusal in an error, unless another member could respond differently.
func finalRefusal(err error) *RefusedError {
	var refused *RefusedError
	if !errors.As(err, &refused) || isAny(refused.Code, ErrNoQuorum, errServerTimeout, ErrStoreUnavailable) {
		return nil
	}
	return refused
}

// isTransient reports whether the cause of a failed try may end without a change of configuration.
func isTransient(err error) bool {
	if unexpected, ok := errors.AsType[unexpectedResponseError](err); ok {
		return unexpected.status >= http.StatusInternalServerError
	}

	isPlainText := errors.As(err, new(tls.RecordHeaderError))
	return !isTLSRefusal(err) && !isPlainText && !errors.Is(err, errOtherCluster)
}

// isTLSRefusal reports whether the client or the server has refused the other's certificate.
func isTLSRefusal(err error) bool {
	var operation *net.OpError
	isAlert := errors.As(err, &operation) && operation.Op == "remote error"
	return isAlert || errors.As(err, new(*tls.CertificateVerificationError))
}

package tenure

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"
)

// holdLocks takes locks whose renewals are far away, and waits until their loops run.
func holdLocks(t *testing.T, client *Client, count int, ttl time.Duration) []*Lock {
	t.Helper()
	locks := make([]*Lock, count)
	errs := make(chan error, count)
	for i := range locks {
		go func() {
			var err error
			locks[i], err = client.Lock(t.Context(), unique(), TTL(ttl))
			errs <- err
		}()
	}
	for range locks {
		check(t, <-errs)
	}

	for _, lock := range locks {
		t.Cleanup(func() { lock.session.end(errEnded) })
		eventually(t, "the session is kept", func() bool {
			_, isKept := client.keptSessions.Load(lock.session)
			return isKept
		})
	}
	return locks
}

// renewFirstNow makes the first lock due, and the others nearly due. It returns the time before.
func renewFirstNow(locks ...*Lock) time.Duration {
	now := bootTime()
	for _, lock := range locks[1:] {
		lock.session.leaveRenewal(now + 4*time.Minute)
	}
	locks[0].session.leaveRenewal(now)
	return now
}

func leaseStartOf(lock *Lock) time.Duration {
	lock.session.mu.Lock()
	defer lock.session.mu.Unlock()
	return lock.session.lease.sent
}

func awaitRenewalsSince(t *testing.T, began time.Duration, locks ...*Lock) {
	t.Helper()
	for _, lock := range locks {
		eventually(t, "it is renewed", func() bool { return leaseStartOf(lock) >= began })
		check(t, lock.Check())
	}
}

func awaitLoss(t *testing.T, lock *Lock) {
	t.Helper()
	eventually(t, "it is lost", func() bool { return lock.Context().Err() != nil })
}

func TestHeldLocksAreRenewedTogetherWithinTheServersLimit(t *testing.T) {
	t.Parallel()
	var requests logBook
	client := connect(t, startRefusingProxy(t, func(call, _ string) Code {
		fmt.Fprintln(&requests, call)
		return ""
	}))
	locks := holdLocks(t, client, renewalsMax+1, time.Hour)

	awaitRenewalsSince(t, renewFirstNow(locks...), locks...)

	requests.wants(t, "sessions:renew", 2)
}

func TestARenewalTakesAlongOnlyLiveSessionsWithItsTTLThatAreNearlyDue(t *testing.T) {
	t.Parallel()
	c := connectWatched(t, nil)
	locks := append(holdLocks(t, c.Client, 4, time.Hour), holdLocks(t, c.Client, 1, 2*time.Hour)...)
	due, nearlyDue, lost, notDue, longer := locks[0], locks[1], locks[2], locks[3], locks[4]
	loseByClock(lost.session)

	awaitRenewalsSince(t, renewFirstNow(due, nearlyDue, lost, longer), due, nearlyDue)

	requests := strings.Join(c.seen("/v1/sessions:renew"), "")
	for _, lock := range []*Lock{lost, notDue, longer} {
		if strings.Contains(requests, fmt.Sprint(lock.session.id)) {
			t.Errorf("lock %d is in %s", slices.Index(locks, lock), requests)
		}
	}
}

func TestALossInAGroupAffectsNoOtherLock(t *testing.T) {
	t.Parallel()
	refuseBatch := func(_ http.Handler, w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusForbidden) }

	for title, c := range map[string]*watchedClient{
		"with batches":    connectWatched(t, nil),
		"without batches": connectWatched(t, refuseBatch),
	} {
		t.Run(title, func(t *testing.T) {
			locks := holdLocks(t, c.Client, 5, time.Hour)
			ended, forced, kept := locks[0], locks[1], locks[2:]
			check(t, c.Change(t.Context(), "sessions:end", ended.session.reference(), nil))
			forceRelease(t, c.Client, forced)
			c.batcher = c.batchers[batchLane{c.endpoints[0], lockChecksLane}]
			resume := c.pause()

			began := renewFirstNow(locks...)
			eventually(t, "the checks wait for one batch", func() bool {
				c.batcher.mu.Lock()
				defer c.batcher.mu.Unlock()
				return len(c.batcher.queue) == len(locks)-1
			})
			resume()

			awaitLoss(t, ended)
			awaitLoss(t, forced)
			awaitRenewalsSince(t, began, kept...)
		})
	}
}

func TestAGroupsLeasesCountFromItsRequestAndALateResponseRevivesNone(t *testing.T) {
	t.Parallel()
	c := connectWatched(t, nil)
	arrived, mayForward := make(chan time.Duration, 1), make(chan struct{})
	c.intercept = func(_ http.ResponseWriter, request string) bool {
		if strings.HasPrefix(request, "/v1/sessions:renew") {
			arrived <- bootTime()
			<-mayForward
		}
		return false
	}
	locks := holdLocks(t, c.Client, 2, time.Hour)
	lost, kept := locks[0], locks[1]

	began := renewFirstNow(locks...)
	arrival := <-arrived
	loseByClock(lost.session)
	awaitLoss(t, lost)
	close(mayForward)

	awaitRenewalsSince(t, began, kept)
	wants(t, lost.Check(), ErrLost)
	if late := leaseStartOf(kept) - arrival; late > 0 {
		t.Fatalf("the lease counts from %v after its request arrived", late)
	}
}

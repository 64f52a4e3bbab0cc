package tenure

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"time"
)

func TestAWaitFollowsTheRenewalsOfItsSessionAndKeepsItsPosition(t *testing.T) {
	t.Parallel()
	ownSession := func(ctx context.Context, client *Client, name string) (*Lock, error) {
		return client.Lock(ctx, name, TTL(12*time.Second), Forever)
	}
	givenSession := func(ctx context.Context, client *Client, name string) (*Lock, error) {
		session, err := client.Session(ctx, TTL(12*time.Second))
		if err != nil {
			return nil, err
		}
		return session.Lock(ctx, name, Forever)
	}

	for title, test := range map[string]struct {
		lock              func(context.Context, *Client, string) (*Lock, error)
		anotherCallLeaves bool
	}{
		"own session":                  {ownSession, false},
		"given session":                {givenSession, false},
		"another call leaves it first": {ownSession, true},
	} {
		t.Run(title, func(t *testing.T) {
			t.Parallel()
			way, name, direct := startProxy(t), unique(), connect(t)
			client := connect(t, way.Addr().String(), address)
			client.waitTry = time.Hour
			holder, err := direct.Lock(t.Context(), name, TTL(time.Hour))
			check(t, err)

			granted := make(chan error, 1)
			go func() {
				_, err := test.lock(t.Context(), client, name)
				granted <- err
			}()
			awaitWaiters(t, direct, name, 1)
			go direct.Lock(t.Context(), name, TTL(time.Hour), Forever)
			awaitWaiters(t, direct, name, 2)

			way.setSilent(true)
			if test.anotherCallLeaves {
				client.current.Store(1)
			}
			check(t, holder.Release(t.Context()))

			eventually(t, "the grant arrives", func() bool { return len(granted) > 0 })
			check(t, <-granted)
			awaitWaiters(t, direct, name, 1)
		})
	}
}

// connectThroughOutage returns a client whose calls find no quorum while isDown is set.
func connectThroughOutage(t *testing.T) (client *Client, isDown *atomic.Bool) {
	isDown = new(atomic.Bool)
	client = connect(t, startRefusingProxy(t, func(string, string) Code {
		if isDown.Load() {
			return ErrNoQuorum
		}
		return ""
	}))
	client.timeout, client.releaseTimeout = 5*time.Second, releaseTimeout
	return client, isDown
}

// loseByClock makes a session's deadline pass in this process, while the server keeps the session.
func loseByClock(s *Session) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.lease.sent -= 2 * s.lease.ttl
}

func sessionExists(t *testing.T, s *Session) bool {
	t.Helper()
	err := connect(t).Read(t.Context(), "sessions:get", Fields{"id": s.id}, nil)
	if !errors.Is(err, ErrNotFound) {
		check(t, err)
	}
	return err == nil
}

// releaseAndKeepSession releases a lost lock whose session must outlive it.
func releaseAndKeepSession(t *testing.T, lock *Lock) {
	t.Helper()
	wants(t, lock.Release(t.Context()), ErrLost)
	if !sessionExists(t, lock.session) {
		t.Fatal("the session has ended while the program still used it")
	}
}

func TestALostSessionEndsWithTheReleaseOfItsLastLock(t *testing.T) {
	t.Parallel()
	ctx, client := t.Context(), connect(t)
	log := recordLog(client)
	session, err := client.Session(ctx, TTL(time.Hour))
	check(t, err)
	first, err := session.Lock(ctx, unique())
	check(t, err)
	last, err := session.Lock(ctx, unique())
	check(t, err)

	loseByClock(session)
	releaseAndKeepSession(t, first)
	wants(t, last.Release(ctx), ErrLost)

	if sessionExists(t, session) {
		t.Fatal("the session has outlived its last lock")
	}
	log.wants(t, "lost the lock", 2)
	log.wants(t, fmt.Sprintf("lock=%s token=%d reason=", last.Name(), last.Token()), 1)
}

func TestTheLostSessionOfALockWaitsForOtherLocksUnderIt(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	outer, err := connect(t).Lock(ctx, unique(), TTL(time.Hour))
	check(t, err)
	inner, err := outer.Session().Lock(ctx, unique())
	check(t, err)

	loseByClock(outer.session)
	releaseAndKeepSession(t, outer)
	wants(t, inner.Release(ctx), ErrLost)

	if sessionExists(t, outer.session) {
		t.Fatal("the session has outlived its last lock")
	}
}

func TestALostSessionWithKeysEndsOnlyWithEnd(t *testing.T) {
	t.Parallel()
	ctx, client := t.Context(), connect(t)
	session, err := client.Session(ctx, TTL(time.Hour))
	check(t, err)
	lock, err := session.Lock(ctx, unique())
	check(t, err)
	_, err = client.Put(ctx, unique(), "here", EndsWith(session))
	check(t, err)

	loseByClock(session)
	releaseAndKeepSession(t, lock)
	wants(t, session.End(ctx), ErrLost)

	if sessionExists(t, session) {
		t.Fatal("End has not ended the session")
	}
}

func TestASessionThatIsLostWhileItOnlyWaitsLeavesTheQueue(t *testing.T) {
	t.Parallel()
	ctx, client, name := t.Context(), connect(t), unique()
	_, err := client.Lock(ctx, name, TTL(time.Hour))
	check(t, err)
	session, err := client.Session(ctx, TTL(time.Hour))
	check(t, err)
	go session.Lock(ctx, name, Forever)
	awaitWaiters(t, client, name, 1)

	loseByClock(session)

	awaitWaiters(t, client, name, 0)
}

func TestALockThatIsReleasedInAnOutageIsFreedAfterIt(t *testing.T) {
	t.Parallel()
	for _, isLost := range []bool{true, false} {
		t.Run(fmt.Sprint("lost=", isLost), func(t *testing.T) {
			t.Parallel()
			client, isDown := connectThroughOutage(t)
			lock, err := client.Lock(t.Context(), unique(), TTL(time.Hour))
			check(t, err)

			isDown.Store(true)
			if isLost {
				loseByClock(lock.session)
			}
			if err := lock.Release(t.Context()); err == nil {
				t.Fatal("the release has reached a server")
			}
			isDown.Store(false)

			eventually(t, "the session has ended", func() bool { return !sessionExists(t, lock.session) })
		})
	}
}

func TestCloseEndsTheRetriesOfASessionsEnd(t *testing.T) {
	t.Parallel()
	client, isDown := connectThroughOutage(t)
	lock, err := client.Lock(t.Context(), unique(), TTL(time.Hour))
	check(t, err)
	isDown.Store(true)
	loseByClock(lock.session)
	wants(t, lock.Release(t.Context()), ErrLost)

	client.Close()

	<-lock.session.endAtServer().done
}

func TestOnlyALossIsLogged(t *testing.T) {
	t.Parallel()
	ctx, client := t.Context(), connect(t)
	log := recordLog(client)
	session, err := client.Session(ctx, TTL(time.Hour))
	check(t, err)
	var locks []*Lock
	for _, take := range []func(context.Context, string, ...LockOption) (*Lock, error){
		client.Lock, session.Lock, client.Lock, session.Lock, session.Lock,
	} {
		lock, err := take(ctx, unique())
		check(t, err)
		locks = append(locks, lock)
	}

	forceRelease(t, client, locks[0])
	forceRelease(t, client, locks[1])
	for _, lock := range locks[:4] {
		lock.Release(ctx)
	}
	check(t, session.End(ctx))
	locks[4].Release(ctx)

	log.wants(t, "lost the lock", 2)
	log.wants(t, "lock="+locks[0].Name(), 1)
	log.wants(t, "lock="+locks[1].Name(), 1)
}

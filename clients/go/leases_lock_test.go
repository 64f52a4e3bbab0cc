package tenure

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"strings"
	"testing"
	"time"
)

func TestALockIsHeldByOneAndNamesItsHolder(t *testing.T) {
	t.Parallel()
	ctx, client := t.Context(), connect(t)
	first, err := client.Lock(ctx, "held", TTL(time.Hour))
	check(t, err)
	_, err = client.Lock(ctx, "held")
	wants(t, err, ErrHeld)
	var refused *RefusedError
	if !errors.As(err, &refused) || refused.Facts["token"] == "" || refused.Facts["holder_session"] == "" {
		t.Fatalf("no facts in %#v", err)
	}
	if process := fmt.Sprintf("held by process %d on ", os.Getpid()); !strings.Contains(err.Error(), process) {
		t.Fatalf("%v does not name the holder", err)
	}
	check(t, first.Release(ctx))
	check(t, first.Release(ctx))
	second, err := client.Lock(ctx, "held")
	check(t, err)
	if second.Token() <= first.Token() {
		t.Fatal("a later grant has a larger token")
	}
	wants(t, first.Check(), ErrLost)
	wants(t, context.Cause(first.Context()), ErrLost)
	check(t, second.Release(ctx))
}

func TestAStaleOwnerWritesNothing(t *testing.T) {
	t.Parallel()
	ctx, client := t.Context(), connect(t)
	old, err := client.Lock(ctx, "fenced", TTL(time.Hour))
	check(t, err)
	_, err = client.Put(ctx, "fenced/report", "old", RequireLock(old))
	check(t, err)
	forceRelease(t, client, old)
	young, err := client.Lock(ctx, "fenced")
	check(t, err)
	defer young.Release(ctx)
	_, err = client.Put(ctx, "fenced/report", "young", RequireLock(young))
	check(t, err)
	_, err = client.Put(ctx, "fenced/report", "late", RequireLock(old))
	wants(t, err, ErrFenced)
	record, err := client.Get(ctx, "fenced/report")
	check(t, err)
	if record.Value != "young" {
		t.Fatalf("the stale owner has written %q", record.Value)
	}
}

func TestADeposedLeaderWritesNothing(t *testing.T) {
	t.Parallel()
	ctx, client := t.Context(), connect(t)
	lead, err := client.Leader(ctx, "editor")
	check(t, err)
	_, err = client.Put(ctx, "editor/page", "first", RequireLock(lead))
	check(t, err)
	forceRelease(t, client, lead)
	_, err = client.Put(ctx, "editor/page", "late", RequireLock(lead))
	wants(t, err, ErrFenced)
	_, err = client.Transaction().Require(lead).Then(OpPut("editor/page", "late")).Commit(ctx)
	wants(t, err, ErrFenced)
	wants(t, lead.Publish(ctx, "late"), ErrFenced)
	record, err := client.Get(ctx, "editor/page")
	check(t, err)
	if record.Value != "first" {
		t.Fatalf("the former leader has written %q", record.Value)
	}
}

// forceRelease takes a lock away from its holder, as an operator does.
func forceRelease(t *testing.T, client *Client, lock *Lock) {
	t.Helper()
	check(t, client.Change(t.Context(), "locks:force-release", Fields{
		"name": lock.Name(), "expected_token": lock.Token(), "reason": "test"}, nil))
}

func TestAStoppedProgramDoesNotWaitForAServer(t *testing.T) {
	t.Parallel()
	way := startProxy(t)
	client := connect(t, way.Addr().String())
	client.timeout, client.releaseTimeout = time.Hour, releaseTimeout
	ctx, stop := context.WithCancel(t.Context())
	lock, err := client.Lock(ctx, "parted", TTL(time.Hour))
	check(t, err)
	way.setSilent(true)
	released, direct := make(chan error, 1), connect(t)
	go func() { released <- lock.Release(ctx) }()
	eventually(t, "the release has arrived", func() bool {
		_, _, err := direct.GetLeader(t.Context(), "parted")
		return errors.Is(err, ErrNotFound)
	})
	stop()
	eventually(t, "Release returns", func() bool { return len(released) > 0 })
	err = <-released
	wants(t, err, ErrUnknown)
	if !strings.Contains(err.Error(), "release") {
		t.Fatal(err)
	}
}

func TestALockThatIsTakenAwayEndsItsContext(t *testing.T) {
	t.Parallel()
	ctx, client := t.Context(), connect(t)
	lock, err := client.Lock(ctx, "taken", TTL(renewedTTL))
	check(t, err)
	forceRelease(t, client, lock)
	<-lock.Context().Done()
	wants(t, lock.Check(), ErrLost)
	wants(t, lock.Release(ctx), ErrLost)
}

func TestALeadThatIsTakenAwayEndsItsContext(t *testing.T) {
	t.Parallel()
	ctx, client := t.Context(), connect(t)
	leader, err := client.Leader(ctx, "deposed", TTL(renewedTTL))
	check(t, err)
	forceRelease(t, client, leader)
	next, err := client.Leader(ctx, "deposed", Wait(0))
	check(t, err)
	<-leader.Context().Done()
	wants(t, leader.Check(), ErrLost)
	wants(t, leader.Release(ctx), ErrLost)
	check(t, next.Check())
	check(t, next.Release(ctx))
}

func TestALockGrantedAfterALongWaitHasTimeLeft(t *testing.T) {
	t.Parallel()
	ctx, client := t.Context(), connect(t)
	holder, err := client.Lock(ctx, "late", TTL(time.Hour))
	check(t, err)
	var lock *Lock
	granted := make(chan error)
	go func() {
		var err error
		lock, err = client.Lock(ctx, "late", TTL(renewedTTL), Forever)
		granted <- err
	}()
	awaitWaiters(t, client, "late", 1)
	awaitServerTTL(t, client, renewedTTL)
	check(t, holder.Release(ctx))
	check(t, <-granted)
	// The session's first TTL has passed, so it is still valid only if it was renewed during the
	// wait.
	check(t, lock.Check())
	check(t, lock.Release(ctx))
}

func TestAWaiterIsServedInOrderAndRenewedMeanwhile(t *testing.T) {
	t.Parallel()
	ctx, client := t.Context(), connect(t)
	client.waitTry = 100 * time.Millisecond // splits one wait into many calls
	holder, err := client.Lock(ctx, "queue", TTL(time.Hour))
	check(t, err)
	got := make(chan string, 2)
	wait := func(name string) {
		lock, err := client.Lock(ctx, "queue", TTL(renewedTTL), Wait(time.Hour))
		if err == nil {
			err = lock.Check()
		}
		if err != nil {
			got <- err.Error()
			return
		}
		got <- name
		lock.Release(ctx)
	}
	go wait("first")
	awaitWaiters(t, client, "queue", 1)
	go wait("second")
	awaitWaiters(t, client, "queue", 2)
	awaitServerTTL(t, client, renewedTTL)
	check(t, holder.Release(ctx))
	if one, two := <-got, <-got; one != "first" || two != "second" {
		t.Fatal(one, two)
	}
}

func TestACallerThatStopsWaitingLeavesTheQueue(t *testing.T) {
	t.Parallel()
	client := connect(t)
	holder, err := client.Lock(t.Context(), "left", TTL(time.Hour))
	check(t, err)
	session, err := client.Session(t.Context(), TTL(time.Hour))
	check(t, err)
	for name, lock := range map[string]func(context.Context) (*Lock, error){
		"own session":   func(ctx context.Context) (*Lock, error) { return client.Lock(ctx, "left", TTL(time.Hour), Forever) },
		"given session": func(ctx context.Context) (*Lock, error) { return session.Lock(ctx, "left", Forever) },
	} {
		ctx, expire := expiringContext(t)
		failed := make(chan error)
		go func() { _, err := lock(ctx); failed <- err }()
		awaitWaiters(t, client, "left", 1)
		expire()
		if err := <-failed; !errors.Is(err, context.DeadlineExceeded) {
			t.Fatalf("%s: %v", name, err)
		}
		awaitWaiters(t, client, "left", 0)
	}
	_, err = client.Lock(t.Context(), "left", Wait(100*time.Millisecond))
	wants(t, err, ErrTimeoutWaiting)
	check(t, holder.Release(t.Context()))
	next, err := client.Lock(t.Context(), "left", Wait(time.Minute))
	check(t, err)
	check(t, next.Release(t.Context()))
}

// startWaiting returns when a new caller waits for a lock, with the id of its session.
func startWaiting(ctx context.Context, t *testing.T, client *Client, name string) (session string, ended chan error) {
	t.Helper()
	ended = make(chan error, 1)
	go func() {
		lock, err := client.Lock(ctx, name, TTL(time.Hour), Forever)
		if err == nil {
			err = lock.Release(ctx)
		}
		ended <- err
	}()
	direct := connect(t)
	awaitWaiters(t, direct, name, 1)
	var reply struct {
		Lock struct{ Waiters []struct{ Session string } }
	}
	check(t, direct.Read(t.Context(), "locks:get", Fields{"name": name}, &reply))
	return reply.Lock.Waiters[0].Session, ended
}

func TestALockThatHasToWaitTakesOneCallAndItsReleaseAnother(t *testing.T) {
	t.Parallel()
	c, name := connectWatched(t, nil), unique()
	holder, err := connect(t).Lock(t.Context(), name, TTL(time.Hour))
	check(t, err)
	_, ended := startWaiting(t.Context(), t, c.Client, name)
	check(t, holder.Release(t.Context()))
	check(t, <-ended)
	if all := c.seen("/"); len(all) != 2 {
		t.Fatal(all)
	}
}

func TestACallerThatGivesUpEndsItsSession(t *testing.T) {
	t.Parallel()
	client, name := connect(t), unique()
	_, err := client.Lock(t.Context(), name, TTL(time.Hour))
	check(t, err)
	ctx, cancel := context.WithCancel(t.Context())
	session, ended := startWaiting(ctx, t, client, name)
	cancel()
	wants(t, <-ended, context.Canceled)
	eventually(t, "it has ended", func() bool {
		return errors.Is(client.Read(t.Context(), "sessions:get", Fields{"id": session}, nil), ErrNotFound)
	})
}

func TestAWaitWhoseSessionIsEndedIsLost(t *testing.T) {
	t.Parallel()
	client, name := connect(t), unique()
	_, err := client.Lock(t.Context(), name, TTL(time.Hour))
	check(t, err)
	session, ended := startWaiting(t.Context(), t, client, name)
	check(t, client.Change(t.Context(), "sessions:end", Fields{"id": session}, nil))
	wants(t, <-ended, ErrLost)
}

func TestAWaitThatReachesNoServerIsUnavailable(t *testing.T) {
	t.Parallel()
	_, err := unreachableClient(t).Lock(t.Context(), "a", TTL(time.Hour), Forever)
	wants(t, err, ErrUnavailable)
}

func TestTheFirstTryOfAWaitIsShortInCaseItsMemberIsSilent(t *testing.T) {
	t.Parallel()
	way := startProxy(t)
	way.setSilent(true)
	client := connect(t, way.Addr().String(), address)
	client.waitTry = time.Hour
	client.current.Store(0)
	lock, err := client.Lock(t.Context(), unique(), TTL(time.Hour), Forever)
	check(t, err)
	check(t, lock.Release(t.Context()))
}

// The acquire is held back for a whole TTL, so all renewals until then are refused.
func TestAGrantAfterTheDeadlineCountsOnlyIfANewRenewalSucceeds(t *testing.T) {
	t.Parallel()
	for _, wanted := range []error{nil, ErrLost} {
		t.Run(fmt.Sprint(wanted), func(t *testing.T) {
			t.Parallel()
			c, name, direct := connectWatched(t, nil), unique(), connect(t)
			held, forward := context.WithCancel(t.Context())
			defer forward()
			c.intercept = func(w http.ResponseWriter, request string) bool {
				if strings.HasPrefix(request, "/v1/locks:acquire") {
					<-held.Done()
				} else if strings.HasPrefix(request, "/v1/sessions:renew") && wanted != nil {
					w.Header().Set("Content-Type", mediaProblem)
					fmt.Fprint(w, `{"code": "SESSION_EXPIRED"}`)
					return true
				}
				return false
			}
			ended := make(chan error, 1)
			go func() {
				lock, err := c.Lock(t.Context(), name, TTL(renewedTTL), Forever)
				if err == nil {
					err = lock.Release(t.Context())
				}
				ended <- err
			}()
			eventually(t, "a renewal is sent", func() bool { return len(c.seen("/v1/sessions:renew")) > 0 })
			awaitServerTTL(t, direct, renewedTTL)
			forward()
			wants(t, <-ended, wanted)
		})
	}
}

func TestAFrozenProcessDetectsTheLossAtItsNextCheck(t *testing.T) {
	t.Parallel()
	ctx, client := t.Context(), connect(t)
	lock, err := client.Lock(ctx, "frozen", TTL(15*time.Second))
	check(t, err)
	// Simulate a machine that slept for 60 s: no timer fired, and no renewal was sent.
	lock.session.mu.Lock()
	lock.session.lease.sent -= time.Minute
	lock.session.mu.Unlock()
	wants(t, lock.Check(), ErrLost)
	_, err = client.Put(ctx, "frozen/report", "late", RequireLock(lock))
	wants(t, err, ErrLost)
	<-lock.Context().Done()
	wants(t, lock.Release(ctx), ErrLost)
}

func TestReleaseWorksAfterItsContextEnded(t *testing.T) {
	t.Parallel()
	client := connect(t)
	ctx, cancel := context.WithCancel(t.Context())
	lock, err := client.Lock(ctx, "stopping", TTL(time.Hour))
	check(t, err)
	leader, err := client.Leader(ctx, "stopping/leader", TTL(time.Hour), Value("first"))
	check(t, err)
	cancel()
	<-lock.Context().Done()
	check(t, lock.Check()) // the lock's context has ended, but the lock is still held
	check(t, leader.Release(ctx))
	check(t, lock.Release(ctx))

	next, err := client.Leader(t.Context(), "stopping/leader", Value("second"), Wait(0))
	check(t, err)
	lock, err = client.Lock(t.Context(), "stopping")
	check(t, err)
	value, token, err := client.GetLeader(t.Context(), "stopping/leader")
	check(t, err)
	if value != "second" || token != next.Token() {
		t.Fatal(value, token)
	}
	check(t, next.Publish(t.Context(), "\xff"))
	if value, _, err = client.GetLeader(t.Context(), "stopping/leader"); err != nil || value != "\xff" {
		t.Fatal(value, err)
	}
	check(t, next.Release(t.Context()))
	check(t, lock.Release(t.Context()))
	_, _, err = client.GetLeader(t.Context(), "stopping/leader")
	wants(t, err, ErrNotFound)
}

// After SIGTERM, every context of a program has ended or is about to end. The next holder must not
// have to wait for the TTL.
func TestAReleaseWithAnEndedContextHandsTheLockOver(t *testing.T) {
	t.Parallel()
	client := connect(t)
	ended, cancel := context.WithCancel(t.Context())
	late, stop := context.WithDeadline(t.Context(), time.Now().Add(-time.Hour))
	defer stop()
	soon, stop := context.WithTimeout(t.Context(), time.Microsecond)
	defer stop()
	cancel()
	for _, ctx := range []context.Context{ended, late, soon} {
		leader, err := client.Leader(t.Context(), "next/leader", TTL(time.Hour))
		check(t, err)
		lock, err := client.Lock(t.Context(), "next", TTL(time.Hour))
		check(t, err)
		next := make(chan error)
		go func() {
			leader, err := client.Leader(t.Context(), "next/leader")
			if err == nil {
				err = leader.Release(t.Context())
			}
			next <- err
		}()
		go func() {
			lock, err := client.Lock(t.Context(), "next", Forever)
			if err == nil {
				err = lock.Release(t.Context())
			}
			next <- err
		}()
		awaitWaiters(t, client, "next/leader", 1)
		awaitWaiters(t, client, "next", 1)
		began := time.Now()
		check(t, leader.Release(ctx))
		check(t, lock.Release(ctx))
		check(t, <-next)
		check(t, <-next)
		if took := time.Since(began); took > time.Second && os.Getenv("TENURE_TIME_LIMITS") == "1" {
			t.Fatalf("the next ones had to wait for %v", took)
		}
	}
}

func TestManyWaitsDoNotHoldUpRenewals(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithCancel(t.Context())
	client := connect(t)
	lock, err := client.Lock(ctx, "busy", TTL(15*time.Second))
	check(t, err)
	done := make(chan error)
	for range 130 {
		go func() {
			_, err := client.Lock(ctx, "busy", TTL(time.Hour), Forever)
			done <- err
		}()
	}
	awaitWaiters(t, client, "busy", 130)
	awaitRenewal(t, lock)
	check(t, lock.Release(ctx))
	cancel()
	for range 130 {
		<-done
	}
}

func TestTimesThatMakeNoSenseAreRefusedBeforeSending(t *testing.T) {
	t.Parallel()
	client := unreachableClient(t)
	for _, option := range []LockOption{TTL(15), TTL(-time.Second), TTL(48 * time.Hour), Wait(-1), Wait(10)} {
		_, err := client.Lock(t.Context(), "a", option)
		wants(t, err, ErrInvalid)
	}
	for _, endpoint := range []string{"localhost", "http://localhost:1/path", "ftp://a:1", ":1", ""} {
		_, err := New(Options{Endpoints: []string{endpoint}})
		wants(t, err, ErrInvalid)
	}
}

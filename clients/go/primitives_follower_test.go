package tenure

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"tenure/internal/member"
)

func nextValue[T any](t *testing.T, values <-chan T) (value T, isOpen bool) {
	t.Helper()
	select {
	case value, isOpen = <-values:
	case <-time.After(member.Timeout):
		t.Fatal("the channel delivers nothing")
	}
	return value, isOpen
}

func TestEachChannelBeginsWithTheCurrentValueAndSkipsToTheNewest(t *testing.T) {
	t.Parallel()
	follower := &Follower[int]{life: t.Context(), changed: make(chan struct{})}
	quick, slow := follower.Changes(t.Context()), follower.Changes(t.Context())

	for want := range 100 {
		if got, _ := nextValue(t, quick); got != want {
			t.Fatal("got", got, "and not", want)
		}
		follower.update(reading[int]{staleness: ErrUnavailable}) // not a change
		follower.update(reading[int]{isChange: true, value: want + 1})
	}

	// The channel may still offer one older value.
	if got, _ := nextValue(t, slow); got != 100 {
		if got, _ = nextValue(t, slow); got != 100 {
			t.Fatal("the slow reader got", got)
		}
	}
}

func TestAChannelEndsWithItsContextItsFollowerOrItsClient(t *testing.T) {
	t.Parallel()
	for _, ending := range []string{"channel", "follower", "client"} {
		t.Run(ending, func(t *testing.T) {
			client := connect(t)
			log := recordLog(client)
			following, endFollower := context.WithCancel(t.Context())
			defer endFollower()
			reading, endChannel := context.WithCancel(t.Context())
			defer endChannel()
			leader, err := client.FollowLeader(following, unique())
			check(t, err)
			changes := leader.Changes(reading)
			nextValue(t, changes)

			map[string]func(){"channel": endChannel, "follower": endFollower, "client": client.Close}[ending]()

			if _, isOpen := nextValue(t, changes); isOpen || leader.IsStale() != (ending != "channel") {
				t.Fatal(isOpen, leader.Err())
			}
			log.wants(t, "level=", 0)
		})
	}
}

func TestAFollowerWarnsIfADeadlineEndsIt(t *testing.T) {
	t.Parallel()
	client := connect(t)
	log := recordLog(client)
	ctx, expire := expiringContext(t)
	_, err := FollowSettings(ctx, client, unique(), defaultLimits)
	check(t, err)

	expire()

	eventually(t, "the warning", func() bool { return log.count("gets no more changes") == 1 })
}

func TestAFollowerDoesNotStartWithAnEndedContext(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithCancel(t.Context())
	cancel()

	_, err := FollowSettings(ctx, connect(t), unique(), defaultLimits)

	wants(t, err, context.Canceled)
}

func TestAFollowerFailsInAnOutageEvenInAJob(t *testing.T) {
	t.Parallel()
	client := connect(t, nowhere)
	client.timeout = 200 * time.Millisecond
	ctx, end := beginWork(t.Context(), begunWork{client: client, jobID: "1"})
	defer end()

	_, noLeader := client.FollowLeader(ctx, "scheduler")
	_, noService := client.Registry().Follow(ctx, "billing")
	_, noSettings := FollowSettings(ctx, client, "limits", defaultLimits)

	wants(t, noLeader, ErrUnavailable)
	wants(t, noService, ErrUnavailable)
	wants(t, noSettings, ErrUnavailable)
}

func TestTheLeaderIsFollowedThroughItsTerm(t *testing.T) {
	t.Parallel()
	ctx, client, name := t.Context(), connect(t), unique()
	follower, err := client.FollowLeader(ctx, name)
	check(t, err)
	changes := follower.Changes(ctx)
	expect := func(want *LeaderInfo) {
		t.Helper()
		if got, _ := nextValue(t, changes); (got == nil) != (want == nil) || got != nil && *got != *want {
			t.Fatal("got", got, "and not", want)
		}
	}
	expect(nil)

	lock, err := client.Leader(ctx, name, Value("ann"), TTL(time.Hour))
	check(t, err)
	expect(&LeaderInfo{"ann", lock.Token()})

	_, err = connect(t).Lock(ctx, name, Wait(50*time.Millisecond)) // a waiter is not a change
	wants(t, err, ErrTimeoutWaiting)
	check(t, lock.Publish(ctx, "ann:8080"))
	expect(&LeaderInfo{"ann:8080", lock.Token()})

	check(t, lock.Release(ctx))
	expect(nil)
}

func TestAFollowerWarnsOnceForEachReasonAndSaysWhenItHasRecovered(t *testing.T) {
	t.Parallel()
	var refusal atomic.Value
	var refusedSyncs atomic.Int64
	refusal.Store(Code(""))
	client := connect(t, startRefusingProxy(t, func(_, body string) Code {
		code := refusal.Load().(Code)
		if code != "" && !strings.Contains(body, "resume") {
			refusedSyncs.Add(1)
		}
		return code
	}))
	log, key := recordLog(client), unique()
	settings := followLimits(t, client, key)

	for _, code := range []Code{ErrDenied, ErrRateLimited} {
		refusal.Store(code)
		awaitLimits(t, settings, defaultLimits.Rate, code)
		refusedSyncs.Store(0)
		eventually(t, "it keeps trying", func() bool { return refusedSyncs.Load() >= 2 })
	}
	publish(t, connect(t), key, `{"rate": 100}`)
	refusal.Store(Code(""))

	awaitLimits(t, settings, 100, nil)
	log.wants(t, "cannot follow setting `"+key, 2)
	log.wants(t, "can follow setting `"+key, 1)
}

func TestAFollowerLeavesASilentMemberWithoutAWarning(t *testing.T) {
	t.Parallel()
	first, key := startProxy(t), unique()
	client := connect(t, first.Addr().String(), address)
	log := recordLog(client)
	settings := followLimits(t, client, key)

	first.setSilent(true)
	publish(t, connect(t), key, `{"rate": 100}`)

	awaitLimits(t, settings, 100, nil)
	log.wants(t, "level=", 0)
}

// refusingWaits returns a client for which every long poll is refused, and the number of those.
func refusingWaits(t *testing.T, code Code) (*Client, *atomic.Int64) {
	waits := new(atomic.Int64)
	refuse := func(_, body string) Code {
		if !strings.Contains(body, "wait_ms") {
			return ""
		}
		waits.Add(1)
		return code
	}
	return connect(t, startRefusingProxy(t, refuse)), waits
}

func TestAFollowerPollsIfItsWaitsAreRefused(t *testing.T) {
	t.Parallel()
	client, waits := refusingWaits(t, ErrRateLimited)
	log, key := recordLog(client), unique()
	settings := followLimits(t, client, key)

	publish(t, connect(t), key, `{"rate": 100}`)
	awaitLimits(t, settings, 100, nil)
	awaitServerTTL(t, connect(t), time.Second)

	// With their pauses, 100 rounds would take three minutes.
	if count := waits.Load(); count > 100 {
		t.Fatal("the follower has made", count, "rounds")
	}
	log.wants(t, "level=", 0)
}

func TestAFollowerReadsItsPasswordFileAgain(t *testing.T) {
	client, file := connectWithPasswordFile(t, "old secret")
	recordLog(client)
	settings := followLimits(t, client, "limits")

	check(t, client.Change(t.Context(), "users:set-password", Fields{"name": "root", "password": "new secret"}, nil))
	awaitLimits(t, settings, defaultLimits.Rate, ErrUnauthenticated)
	check(t, os.WriteFile(file, []byte("new secret\n"), 0o600))

	awaitLimits(t, settings, defaultLimits.Rate, nil)
}

func TestAFollowerReadsItsPasswordFileAgainWithoutARefusal(t *testing.T) {
	file := filepath.Join(t.TempDir(), "password")
	check(t, os.WriteFile(file, []byte("old secret\n"), 0o600))
	t.Setenv("TENURE_PASSWORD_FILE", file)
	client, err := New(Options{Endpoints: []string{nowhere}, User: "root", Timeout: 200 * time.Millisecond})
	check(t, err)
	defer client.Close()
	recordLog(client)
	lastKnown := filepath.Join(t.TempDir(), "limits")
	check(t, storeNoVersion(lastKnown, "limits"))
	followLimits(t, client, "limits", LastKnown(lastKnown))
	old := client.login.header()

	check(t, os.WriteFile(file, []byte("new secret\n"), 0o600))

	eventually(t, "it has the new password", func() bool { return client.login.header() != old })
}

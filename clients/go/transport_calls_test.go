package tenure

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

func TestALostResponseIsRetriedWithTheSameID(t *testing.T) {
	t.Parallel()
	ctx, p := t.Context(), startProxy(t)
	client := connect(t, p.Addr().String())
	for i := range 5 {
		p.loseNextResponse()
		var reply struct{ Counter struct{ Value string } }
		check(t, client.Change(ctx, "counters:add", Fields{"name": "lost-responses", "delta": 1}, &reply))
		if reply.Counter.Value != strconv.Itoa(i+1) {
			t.Fatalf("after %d additions the counter is at %s", i+1, reply.Counter.Value)
		}
	}
}

func TestAChangeWithoutAResponseIsUnknownUnlessItWasNotSent(t *testing.T) {
	t.Parallel()
	p := startProxy(t)
	client := connect(t, p.Addr().String())
	p.setSilent(true)
	ctx, expire := expiringContext(t)
	failed, direct := make(chan error), connect(t)
	go func() { _, err := client.Put(ctx, "unknown", "1"); failed <- err }()
	eventually(t, "it has arrived", func() bool { _, err := direct.Get(t.Context(), "unknown"); return err == nil })
	expire()
	err := <-failed
	wants(t, err, ErrUnknown)
	wants(t, err, context.DeadlineExceeded)
	_, err = client.Get(ctx, "unknown")
	wants(t, err, ErrUnavailable) // a read changes nothing, so its outcome is never unknown

	_, err = unreachableClient(t).Put(t.Context(), "unsent", "1")
	wants(t, err, ErrUnavailable)
	if errors.Is(err, ErrUnknown) || !strings.Contains(err.Error(), "refused") {
		t.Fatal(err)
	}
}

func TestAnUnavailableStoreIsA503WithoutItsAddress(t *testing.T) {
	t.Parallel()
	refusal := refusalOf(&RefusedError{Code: ErrStoreUnavailable, Detail: "db.internal"})
	if refusal.status != 503 || strings.Contains(fmt.Sprint(refusal), "db.internal") {
		t.Fatal(refusal)
	}
}

func TestAResponseFromAnotherServiceIsIgnored(t *testing.T) {
	t.Parallel()
	ctx, expire := expiringContext(t)
	var requests atomic.Int32
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		// A retry shows that the client has not accepted the response.
		if requests.Add(1) == 2 {
			expire()
		}
		w.Header().Set("Content-Type", "application/json")
		fmt.Fprint(w, `{"status": "maintenance"}`)
	}))
	defer proxy.Close()
	_, err := connect(t, proxy.URL).Put(ctx, "maintenance", "1")
	wants(t, err, ErrUnknown)
}

func TestTheIssuerOfAnotherClusterIsRefused(t *testing.T) {
	t.Parallel()
	client := connect(t)
	client.cluster.Store(7)
	_, err := client.Issuer(t.Context())
	wants(t, err, errOtherCluster)
}

func TestAnotherClusterGetsNoSecondChange(t *testing.T) {
	t.Parallel()
	ctx, client := t.Context(), connect(t)
	client.cluster.Store(7)
	_, err := client.Put(ctx, "foreign/1", "")
	wants(t, err, ErrUnknown)
	_, err = client.Put(ctx, "foreign/2", "")
	wants(t, err, ErrUnavailable)
	client.cluster.Store(client.clusterAt(ctx, client.calls, client.endpoints[0]))
	_, err = client.Put(ctx, "foreign/2", "", IfVersion(0))
	check(t, err)
}

func TestAnotherEndpointIsTried(t *testing.T) {
	t.Parallel()
	p := startProxy(t)
	p.setSilent(true)
	client := connect(t, nowhere, p.Addr().String(), address)
	_, err := client.Put(t.Context(), "endpoints", "1")
	check(t, err)
	lock, err := client.Lock(t.Context(), "endpoints", TTL(renewedTTL))
	check(t, err)
	awaitRenewal(t, lock)
	check(t, lock.Release(t.Context()))
}

func TestARefusalIsFinalAndHasDetails(t *testing.T) {
	t.Parallel()
	ctx, client := t.Context(), connect(t)
	revision, err := client.Put(ctx, "conflict", "a", IfVersion(0))
	check(t, err)
	_, err = client.Put(ctx, "conflict", "b", IfVersion(0))
	wants(t, err, ErrConflict)
	var refused *RefusedError
	if !errors.As(err, &refused) || refused.Current == nil || refused.Current.Revision != revision {
		t.Fatalf("%#v", err)
	}
	_, err = client.Get(ctx, "no such key")
	wants(t, err, ErrNotFound)
}

func TestKeysAndValuesMayBeBytes(t *testing.T) {
	t.Parallel()
	ctx, client := t.Context(), connect(t)
	_, err := client.Put(ctx, "bytes/\xff", "\x00\xfe")
	check(t, err)
	all, err := client.List(ctx, "bytes/")
	check(t, err)
	if len(all) != 1 || all[0].Key != "bytes/\xff" || all[0].Value != "\x00\xfe" {
		t.Fatalf("%#v", all)
	}
	check(t, client.Delete(ctx, "bytes/\xff"))
	_, err = client.Get(ctx, "bytes/\xff")
	wants(t, err, ErrNotFound)
}

func TestOpenRequestsAreNeverAcknowledged(t *testing.T) {
	t.Parallel()
	n := idAllocator{max: 3}
	position := func(id requestID) seriesPosition { return id.Series }
	first, firstDone := n.begin()
	second, secondDone := n.begin()
	secondDone()
	third, _ := n.begin()
	if position(second).Seq != 2 || position(third).AckedBelow != 1 {
		t.Fatal(second, third)
	}
	// The first request is still open and its series is full, so a new series starts.
	other, _ := n.begin()
	if position(other).Series == position(first).Series || position(other).Seq != 1 {
		t.Fatal(first, other)
	}
	firstDone()
}

func TestTheClockCountsSuspension(t *testing.T) {
	t.Parallel()
	text, err := os.ReadFile("/proc/uptime")
	if err != nil {
		t.Skip("only Linux has /proc/uptime")
	}
	uptime, err := strconv.ParseFloat(strings.Fields(string(text))[0], 64)
	check(t, err)
	if offset := bootTime().Seconds() - uptime; offset < -0.1 || offset > 10 {
		t.Fatalf("%.1f s from the time since boot", offset)
	}
}

func TestTheFallbackClockDetectsSleepFromTheWallClock(t *testing.T) {
	defer asleep.Store(asleep.Load())
	asleep.Store(0)
	for _, step := range []struct{ monotonic, wall, want time.Duration }{
		{10, 10, 10},
		{11, 71, 71}, // the machine slept for 60 time units
		{12, 12, 72}, // the wall clock was set back
		{13, 73, 73},
	} {
		if got := elapsedBy(step.monotonic, step.wall); got != step.want {
			t.Fatalf("%v gives %v", step, got)
		}
	}
}

func TestTheDeadlineStartsWhenTheRenewalIsSent(t *testing.T) {
	t.Parallel()
	l := lease{ttl: 15 * time.Second, sent: time.Second}
	if left := l.left(time.Second); left != 13350*time.Millisecond {
		t.Fatal(left)
	}
	l.renewed(5*time.Second, 15*time.Second, 6*time.Second)
	l.renewed(4*time.Second, 15*time.Second, 6*time.Second) // a late response to an older renewal
	if l.sent != 5*time.Second {
		t.Fatal(l.sent)
	}
	l.renewed(18*time.Second, 15*time.Second, 19*time.Second) // the response arrives after the deadline
	wants(t, l.check(0), ErrLost)
}

func TestALongPollIsRecognisedByItsBody(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		call string
		body Fields
		want time.Duration
	}{
		{"services:get", nil, 0},
		{"services:get", Fields{"wait_ms": 8000}, 8 * time.Second},
		{"services:get", Fields{"wait_ms": "8000"}, 8 * time.Second},
		{"services:get", Fields{"wait_ms": 8e6}, 8000 * time.Second},
		{"services:get", Fields{"wait_ms": uint64(1 << 63)}, waitMax},
		{"services:get", Fields{"wait_ms": -1}, 0},
		{"services:get", Fields{"wait_ms": "soon"}, 0},
		{"kv:get", Fields{"revision": 7}, 0},
		{"watch:poll", Fields{"resume": ""}, 0},
		{"watch:poll", Fields{"resume": "7"}, defaultPollTime},
		{"watch:poll", Fields{"revision": 7}, defaultPollTime},
		{"watch:poll", Fields{"revision": 7, "wait_ms": 0}, 0},
	} {
		if got := pollTimeOf(c.call, c.body); got != c.want {
			t.Errorf("%s %v waits for %v, not %v", c.call, c.body, got, c.want)
		}
	}
}

func TestALongPollOutlastsTheClientsTimeout(t *testing.T) {
	t.Parallel()
	client := connect(t)
	var start pollReply
	check(t, client.Read(t.Context(), "watch:poll", Fields{"key": unique()}, &start))
	client.timeout = 5 * time.Second

	body := Fields{"key": unique(), "resume": start.Resume, "wait_ms": 5500}
	check(t, client.Read(t.Context(), "watch:poll", body, nil))
}

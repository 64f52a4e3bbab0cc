package tenure

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"
)

// watchedClient is a client behind a proxy that records its requests.
type watchedClient struct {
	*Client
	batcher *batcher

	mu       sync.Mutex
	requests []string // path and body, without repetitions
	// If intercept returns true, the request is not forwarded. Set it before the first call.
	intercept func(w http.ResponseWriter, request string) bool
}

// connectWatched starts the proxy. onBatch handles batches, unless it is nil.
func connectWatched(t *testing.T, onBatch func(server http.Handler, w http.ResponseWriter, r *http.Request)) *watchedClient {
	c := &watchedClient{}
	server := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: address})
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		r.Body = io.NopCloser(bytes.NewReader(body))

		request := r.URL.Path + " " + string(body)
		c.mu.Lock()
		if !slices.Contains(c.requests, request) {
			c.requests = append(c.requests, request)
		}
		c.mu.Unlock()

		if c.intercept != nil && c.intercept(w, request) {
			return
		}
		if r.URL.Path == "/v1/batch" && onBatch != nil {
			onBatch(server, w, r)
		} else {
			server.ServeHTTP(w, r)
		}
	}))
	t.Cleanup(proxy.Close)

	c.Client = connect(t, proxy.URL)
	c.batcher = c.batchers[batchLane{proxy.URL, callsLane}]
	return c
}

func (c *watchedClient) seen(path string) []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(c.requests), func(r string) bool { return !strings.HasPrefix(r, path) })
}

// pause makes calls wait in the queue, as if other requests were in flight.
func (c *watchedClient) pause() (resume func()) {
	c.batcher.mu.Lock()
	defer c.batcher.mu.Unlock()
	c.batcher.flights, c.batcher.hold = c.batcher.flights+flightsMax, time.Hour
	return func() {
		c.batcher.mu.Lock()
		c.batcher.flights -= flightsMax
		c.batcher.dispatch(true)
	}
}

// start makes a call in the background, and returns when it is in the queue.
func (c *watchedClient) start(t *testing.T, call func() error) (result func() error) {
	t.Helper()
	queued := func() int {
		c.batcher.mu.Lock()
		defer c.batcher.mu.Unlock()
		return len(c.batcher.queue)
	}

	before, done := queued(), make(chan error, 1)
	go func() { done <- call() }()
	eventually(t, "the call is in the queue", func() bool { return queued() > before })
	return func() error { return <-done }
}

func (c *watchedClient) startPut(ctx context.Context, t *testing.T, key string, options ...PutOption) func() error {
	return c.start(t, func() error { _, err := c.Put(ctx, key, "1", options...); return err })
}

func TestCallsShareARequestAndEachGetsItsOwnResponse(t *testing.T) {
	t.Parallel()
	ctx, c, key := t.Context(), connectWatched(t, nil), unique()
	_, err := c.Put(ctx, key, "grün")
	check(t, err)
	resume := c.pause()
	var record Record
	get := c.start(t, func() (err error) { record, err = c.Get(ctx, key); return err })
	conflict := c.startPut(ctx, t, key, IfVersion(0))
	put := c.startPut(ctx, t, unique())
	resume()
	check(t, errors.Join(get(), put()))
	wants(t, conflict(), ErrConflict)
	batches := c.seen("/v1/batch")
	if record.Value != "grün" || len(batches) != 1 || strings.Count(batches[0], `"path"`) != 3 {
		t.Fatal(record, batches)
	}
}

func TestCallsThatMayWaitForTheStoreHaveTheirOwnQueue(t *testing.T) {
	t.Parallel()
	ctx, c := t.Context(), connectWatched(t, nil)
	c.batcher = c.batchers[batchLane{c.endpoints[0], recordsLane}]
	resume := c.pause()
	begin := c.start(t, func() error { return c.Change(ctx, "idempotency:begin", Fields{"key": unique()}, nil) })
	check(t, c.Read(ctx, "locks:get", Fields{"name": unique()}, nil))
	resume()
	check(t, begin())
}

func TestACallerThatGivesUpDoesNotAffectTheOthers(t *testing.T) {
	t.Parallel()
	arrived, respond := make(chan struct{}), make(chan struct{})
	c := connectWatched(t, func(server http.Handler, w http.ResponseWriter, r *http.Request) {
		close(arrived)
		select {
		case <-respond:
			server.ServeHTTP(w, r)
		case <-r.Context().Done():
		}
	})
	early, stopEarly := context.WithCancel(t.Context())
	late, stopLate := context.WithCancel(t.Context())
	resume := c.pause()
	unsent, sent := c.startPut(early, t, "batch/early"), c.startPut(late, t, "batch/late")
	patient := c.startPut(t.Context(), t, "batch/patient")
	stopEarly()
	wants(t, unsent(), ErrUnavailable)
	resume()
	<-arrived
	stopLate()
	wants(t, sent(), ErrUnknown)
	close(respond)
	check(t, patient())
	if all := c.seen("/"); strings.Contains(fmt.Sprint(all), "early") {
		t.Fatal("a call was sent after it had failed as unsent:", all)
	}
}

func TestSlowRequestsDoNotBlockLaterCalls(t *testing.T) {
	t.Parallel()
	c := connectWatched(t, nil)
	c.batcher.flights = flightsMax // simulates requests that never finish
	_, _, err := c.batcher.exchange(t.Context(), "kv:get", []byte(`{"key": "later"}`))
	check(t, err)
}

func TestAfterALostBatchEachCallIsRetriedAndHappensOnce(t *testing.T) {
	t.Parallel()
	c := connectWatched(t, func(server http.Handler, _ http.ResponseWriter, r *http.Request) {
		server.ServeHTTP(httptest.NewRecorder(), r)
		panic(http.ErrAbortHandler)
	})
	name, resume := unique(), c.pause()
	add := func() error { _, err := c.Counter(name).Add(t.Context(), 1); return err }
	first, second := c.start(t, add), c.start(t, add)
	resume()
	check(t, errors.Join(first(), second()))
	sum, err := c.Counter(name).Add(t.Context(), 1)
	if err != nil || sum != 3 || len(c.seen("/v1/batch")) != 1 {
		t.Fatal(sum, err, c.seen("/"))
	}
}

func TestIfBatchesAreUnknownTheCallsAreSentAlone(t *testing.T) {
	t.Parallel()
	c := connectWatched(t, func(_ http.Handler, w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", mediaProblem)
		w.WriteHeader(http.StatusNotFound)
		fmt.Fprint(w, `{"code": "NOT_FOUND"}`)
	})
	resume := c.pause()
	first, second := c.startPut(t.Context(), t, unique()), c.startPut(t.Context(), t, unique())
	resume()
	check(t, errors.Join(first(), second()))
}

func TestWaitsAndLongCallsAreNotBatched(t *testing.T) {
	t.Parallel()
	if !isQuick("locks:acquire", Fields{}, 100) || isQuick("kv:put", Fields{}, 1<<20) ||
		isQuick("watch:poll", Fields{}, 100) || isQuick("sessions:renew", Fields{}, 100) {
		t.Fatal("only short calls that cannot wait are quick")
	}
	for _, wait := range []time.Duration{time.Second, waitForever} {
		if isQuick("locks:acquire", options{wait: wait}.waiting(Fields{}), 100) {
			t.Fatalf("a wait of %v is quick", wait)
		}
	}
}

func TestAFreeLockTakesOneRoundTrip(t *testing.T) {
	t.Parallel()
	for _, wait := range []WaitOption{Wait(0), Forever} {
		c := connectWatched(t, nil)
		lock, err := c.Lock(t.Context(), unique(), TTL(time.Hour), wait)
		check(t, err)
		if all := c.seen("/"); len(all) != 1 {
			t.Fatal(all)
		}
		check(t, lock.Release(t.Context()))
	}
}

func TestALockWhoseGrantWasNotReceivedIsFreed(t *testing.T) {
	t.Parallel()
	way, name, other := startProxy(t), unique(), connect(t)
	client := connect(t, way.Addr().String())
	isHeld := func() bool { _, _, err := other.GetLeader(t.Context(), name); return err == nil }
	way.setSilent(true)
	ctx, cancel := context.WithCancel(t.Context())
	failed := make(chan error, 1)
	go func() { _, err := client.Lock(ctx, name, TTL(time.Hour)); failed <- err }()
	eventually(t, "it is granted", isHeld)
	cancel()
	wants(t, <-failed, ErrUnknown)
	way.setSilent(false)
	eventually(t, "it is free", func() bool { return !isHeld() })
}

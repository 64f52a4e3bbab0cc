package tenure

import (
	"context"
	"encoding/json"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"tenure/internal/member"
)

// loopCall is a request of a receive loop.
type loopCall struct {
	Receipts []struct{ ID, Result string }
	Receiver string
	Sequence int
	Max      int
	Wait     int `json:"wait_ms"`
}

// parseLoopCall returns false for any other request, such as an ack that is sent alone.
func parseLoopCall(request string) (call loopCall, isLoopCall bool) {
	path, body, _ := strings.Cut(request, " ")
	if path != "/v1/queues:receive" && path != "/v1/queues:ack" {
		return call, false
	}

	var ack struct{ Receive json.RawMessage }
	json.Unmarshal([]byte(body), &ack)
	json.Unmarshal([]byte(body), &call)
	json.Unmarshal(ack.Receive, &call)
	return call, call.Receiver != ""
}

func (c *watchedClient) loopCalls() (calls []loopCall) {
	for _, request := range c.seen("/v1/queues:") {
		if call, ok := parseLoopCall(request); ok {
			calls = append(calls, call)
		}
	}
	return calls
}

// enqueueMany adds jobs in one commit, and returns their ids.
func enqueueMany(t *testing.T, queue string, count int) (ids []string) {
	t.Helper()
	var reply struct{ Jobs []struct{ ID string } }
	jobs := slices.Repeat([]Fields{{"payload": "a"}}, count)
	check(t, connect(t).Change(t.Context(), "queues:enqueue", Fields{"queue": queue, "jobs": jobs}, &reply))
	for _, job := range reply.Jobs {
		ids = append(ids, job.ID)
	}
	return ids
}

// gate blocks goroutines until it is opened, at the latest when the test ends.
type gate struct {
	opened context.Context
	open   func()
}

func newGate(t *testing.T) gate {
	opened, open := context.WithCancel(t.Context())
	return gate{opened, open}
}

func (g gate) pass() { <-g.opened.Done() }

// startLoop runs a worker whose calls never time out, and returns its slots.
func startLoop(t *testing.T, w *Worker) *slots {
	w.visibility = time.Hour
	w.receiveTimeout = time.Hour
	loop := newReceiveLoop(w, t.Context(), new(handover))

	var running sync.WaitGroup
	running.Go(func() {
		if err := loop.run(t.Context()); err != nil {
			t.Errorf("the loop ended with %v", err)
		}
		loop.slots.awaitIdle()
	})
	t.Cleanup(running.Wait)
	return loop.slots
}

// finishTogether runs all jobs in a worker with a backlog. It holds the call with the first ack,
// until all other jobs have finished. The second call with acks gets them all.
func finishTogether(t *testing.T, c *watchedClient, queue string, ids []string, handle func(context.Context, *Job) error) {
	firstAck, release := newGate(t), newGate(t)
	c.intercept = func(_ http.ResponseWriter, request string) bool {
		if call, ok := parseLoopCall(request); ok && len(call.Receipts) > 0 {
			firstAck.open()
			release.pass()
		}
		return false
	}

	slots := startLoop(t, c.Worker(queue, func(ctx context.Context, job *Job) error {
		if job.ID != ids[0] {
			firstAck.pass()
		}
		return handle(ctx, job)
	}, Concurrency(len(ids))))
	eventually(t, "the other jobs have finished", func() bool {
		slots.mu.Lock()
		defer slots.mu.Unlock()
		return len(slots.finished) == len(ids)-1 && firstAck.opened.Err() != nil
	})
	release.open()
}

func TestAnIdleWorkerAsksForAllItsSlotsInOnePoll(t *testing.T) {
	t.Parallel()
	c := connectWatched(t, nil)

	startLoop(t, c.Worker(unique(), succeed, Concurrency(8)))
	eventually(t, "it polls", func() bool { return len(c.loopCalls()) > 0 })

	calls := c.loopCalls()
	for _, call := range calls {
		if call.Max != 8 || call.Wait == 0 || call.Receiver != calls[0].Receiver {
			t.Fatalf("%+v", calls)
		}
	}
}

func TestAWorkerFillsMoreSlotsThanOneCallCanAndNoMore(t *testing.T) {
	t.Parallel()
	c, queue := connectWatched(t, nil), unique()
	enqueueMany(t, queue, 100)
	enqueueMany(t, queue, 30)

	var running atomic.Int32
	startLoop(t, c.Worker(queue, func(context.Context, *Job) error {
		running.Add(1)
		<-t.Context().Done()
		return nil
	}, Concurrency(120)))
	eventually(t, "all slots are taken", func() bool { return running.Load() >= 120 })

	if calls := c.loopCalls(); len(calls) != 2 || calls[0].Max != 100 || calls[1].Max != 20 {
		t.Fatalf("%+v", calls)
	}
}

func TestAnAckDoesNotWaitForAnOpenPoll(t *testing.T) {
	t.Parallel()
	c, queue, polling := connectWatched(t, nil), unique(), newGate(t)
	ids := enqueueMany(t, queue, 2)
	c.intercept = func(_ http.ResponseWriter, request string) bool {
		if call, ok := parseLoopCall(request); ok && call.Sequence == 2 {
			polling.open()
			<-t.Context().Done()
		}
		return false
	}

	startLoop(t, c.Worker(queue, func(_ context.Context, job *Job) error {
		polling.pass()
		if job.ID == ids[1] {
			<-t.Context().Done()
		}
		return nil
	}, Concurrency(3)))

	awaitDone(t, connect(t), ids[0])
}

func TestAStoppingWorkerSendsAnAckThatWaitedForTheNextCall(t *testing.T) {
	t.Parallel()
	c, queue, calling := connectWatched(t, nil), unique(), newGate(t)
	ids := enqueueMany(t, queue, 2)
	c.intercept = func(_ http.ResponseWriter, request string) bool {
		if call, ok := parseLoopCall(request); ok && len(call.Receipts) > 0 {
			calling.open()
			<-t.Context().Done()
		}
		return false
	}
	c.releaseTimeout = time.Hour // the open call outlasts the test's wait
	ctx, stop := context.WithCancel(t.Context())
	worker := c.Worker(queue, func(_ context.Context, job *Job) error {
		if job.ID == ids[1] {
			calling.pass()
			stop()
		}
		return nil
	}, Concurrency(2), Visibility(time.Hour), Grace(time.Hour))
	worker.receiveTimeout = time.Hour

	startWorkerUnder(ctx, t, worker)

	awaitDone(t, connect(t), ids[1])
}

func TestJobsThatFinishDuringACallShareTheNextOne(t *testing.T) {
	t.Parallel()
	c, direct, queue := connectWatched(t, nil), connect(t), unique()
	ids := enqueueMany(t, queue, 5)

	finishTogether(t, c, queue, ids, succeed)
	awaitDone(t, direct, ids[4])

	calls := c.loopCalls()
	if len(calls[1].Receipts) != 1 || calls[1].Max != 1 || calls[1].Wait != 0 {
		t.Errorf("the call beside running jobs is %+v", calls[1])
	}
	if len(calls[2].Receipts) != 4 || calls[2].Max != 5 {
		t.Errorf("the next call is %+v", calls[2])
	}
}

func TestACancelledJobDoesNotCostItsNeighboursTheirAcks(t *testing.T) {
	t.Parallel()
	c, direct, queue := connectWatched(t, nil), connect(t), unique()
	ids := enqueueMany(t, queue, 4)
	log := recordLog(c.Client)

	finishTogether(t, c, queue, ids, func(_ context.Context, job *Job) error {
		if job.ID != ids[2] {
			return nil
		}
		return direct.Change(t.Context(), "queues:cancel", Fields{"id": job.ID, "force": true}, nil)
	})

	for _, id := range []string{ids[0], ids[1], ids[3], enqueueMany(t, queue, 1)[0]} {
		awaitDone(t, direct, id)
	}
	eventually(t, "the refusal is logged", func() bool { return log.count("could not store") == 1 })
	if log.count("cannot receive jobs") != 0 {
		t.Error("the worker has reported an outage")
	}
}

func TestLargeResultsAreSpreadOverSeveralCalls(t *testing.T) {
	t.Parallel()
	c, direct, queue := connectWatched(t, nil), connect(t), unique()
	ids := enqueueMany(t, queue, 21)

	finishTogether(t, c, queue, ids, Returning(func(context.Context, *Job) (string, error) {
		return strings.Repeat("x", jobResultMax-len(`""`)), nil
	}))
	for _, id := range ids {
		awaitDone(t, direct, id)
	}

	calls := c.loopCalls()
	if len(calls) < 4 {
		t.Fatal("the worker has made only", len(calls), "calls")
	}
	if full, rest := calls[2], calls[3]; len(full.Receipts) != 16 || full.Wait != 0 || len(rest.Receipts) != 4 {
		t.Errorf("%d receipts with a wait of %d ms, then %d", len(full.Receipts), full.Wait, len(rest.Receipts))
	}
}

func TestQueuesTakeTurnsWithinOneCall(t *testing.T) {
	t.Parallel()
	first, second, queues := unique(), unique(), make(chan string, 8)
	enqueueMany(t, first, 4)
	enqueueMany(t, second, 4)
	handle := func(_ context.Context, job *Job) error {
		queues <- job.Queue
		<-t.Context().Done()
		return nil
	}

	startLoop(t, connect(t).Worker(first, handle, Also(second, handle), Concurrency(4)))

	counts := map[string]int{}
	for range 4 {
		counts[<-queues]++
	}
	if counts[first] != 2 {
		t.Fatal(counts)
	}
}

// startStale gives a worker a job whose lease is used up on the worker's clock. It reports whether
// the handler has run, and whether it had a valid lease then.
func startStale(ctx context.Context, t *testing.T, client *Client, before func(*Job)) (hasRun, wasValid bool) {
	queue := unique()
	enqueueMany(t, queue, 1)
	var reply struct{ Jobs []*Job }
	body := Fields{"queues": []string{queue}, "visibility_ms": time.Hour.Milliseconds()}
	check(t, connect(t).Change(t.Context(), "queues:receive", body, &reply))
	stale := reply.Jobs[0]
	stale.client = client
	stale.lease.sent = bootTime() - time.Hour
	before(stale)

	worker := client.Worker(queue, func(_ context.Context, job *Job) error {
		hasRun = true
		wasValid = job.Check() == nil
		return nil
	})
	if isDone := newReceiveLoop(worker, t.Context(), new(handover)).process(ctx, stale); isDone {
		stale.stopHeartbeat()
	}
	return hasRun, wasValid
}

func TestAHandlerWaitsForTheRenewalOfAStaleLease(t *testing.T) {
	t.Parallel()
	c := connectWatched(t, nil)
	var tries atomic.Int32
	c.intercept = func(w http.ResponseWriter, _ string) bool {
		if tries.Add(1) > 1 {
			return false
		}
		w.WriteHeader(http.StatusBadGateway)
		return true
	}

	_, wasValid := startStale(t.Context(), t, c.Client, func(*Job) {})

	if !wasValid {
		t.Fatal("the handler has not run with a renewed lease")
	}
}

func TestAHandlerDoesNotStartIfItsLeaseIsRefused(t *testing.T) {
	t.Parallel()
	client := connect(t)
	log := recordLog(client)

	hasRun, _ := startStale(t.Context(), t, client, func(job *Job) {
		check(t, client.Change(t.Context(), "queues:release", job.receipt(), nil))
	})

	if hasRun || log.count("lost before its handler started") != 1 {
		t.Fatal(hasRun, log.text.String())
	}
}

func TestAStoppingWorkerReturnsAJobWhoseLeaseItCannotRenew(t *testing.T) {
	t.Parallel()
	c := connectWatched(t, nil)
	ctx, stop := context.WithTimeout(t.Context(), member.Timeout)
	defer stop()
	c.intercept = func(w http.ResponseWriter, request string) bool {
		if !strings.HasPrefix(request, "/v1/queues:heartbeat") {
			return false
		}
		stop()
		w.WriteHeader(http.StatusBadGateway)
		return true
	}

	var id string
	hasRun, _ := startStale(ctx, t, c.Client, func(job *Job) { id = job.ID })

	if state, _ := readJob(t, connect(t), id); hasRun || state != "ready" {
		t.Fatal(hasRun, state)
	}
}

func TestAHeartbeatThatIsDueDoesNotShortenThePollOfAnAck(t *testing.T) {
	worker := connect(t).Worker("due", func(context.Context, *Job) error { return nil })
	loop := newReceiveLoop(worker, t.Context(), new(handover))
	hasNoLeaseLeft := new(Job)

	body := loop.nextReceive(receiveCall{finished: []*Job{hasNoLeaseLeft}, max: 1, mayWait: true})

	if body["wait_ms"] != receiveWait.Milliseconds() {
		t.Errorf("the call waits for %v ms", body["wait_ms"])
	}
}

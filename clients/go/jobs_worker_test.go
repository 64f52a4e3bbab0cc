package tenure

import (
	"context"
	"encoding/json"
	"errors"
	"net"
	"net/http"
	"os"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"tenure/internal/member"
)

// startWorker runs a worker until the test or stop ends it.
func startWorker(t *testing.T, w *Worker) (stop func()) {
	return startWorkerUnder(context.Background(), t, w)
}

func startWorkerUnder(ctx context.Context, t *testing.T, w *Worker) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	done := make(chan error, 1)
	go func() { done <- w.Run(ctx) }()

	stop = sync.OnceFunc(func() {
		cancel()
		if err := <-done; err != nil {
			t.Errorf("the worker ended with %v", err)
		}
	})
	t.Cleanup(stop)
	return stop
}

// readJob reads the state of a job and how often it was tried.
func readJob(t *testing.T, client *Client, id string) (state string, attempt int) {
	t.Helper()
	var reply struct {
		Job struct {
			State   string
			Attempt int
		}
	}
	check(t, client.Read(t.Context(), "jobs:get", Fields{"id": id}, &reply))
	return reply.Job.State, reply.Job.Attempt
}

func TestAJobThatEndsAfterTheWorkerWasStoppedIsDone(t *testing.T) {
	t.Parallel()
	client, runs, running := connect(t), atomic.Int32{}, make(chan bool)
	ctx, cancel := context.WithCancel(t.Context())
	finishing, finish := context.WithCancel(t.Context())
	defer finish()
	stop := startWorkerUnder(ctx, t, client.Worker("stopped", func(ctx context.Context, job *Job) error {
		runs.Add(1)
		running <- true
		<-finishing.Done()
		return ctx.Err() // the handler's context outlives the context of Run
	}, Visibility(renewedTTL), Grace(time.Hour)))
	added, err := client.Enqueue(t.Context(), "stopped", []byte("a"))
	check(t, err)
	<-running
	cancel()
	awaitServerTTL(t, client, renewedTTL) // longer than the job stays invisible without a heartbeat
	finish()
	stop()
	if state, _ := readJob(t, client, added.ID); state != "done" || runs.Load() != 1 {
		t.Fatalf("the job is %s after %d runs", state, runs.Load())
	}
}

func TestAHandlerDecisionAppliesEvenIfTheWorkerStops(t *testing.T) {
	t.Parallel()
	client := connect(t)
	blocked := errors.New("the card is blocked")
	verdicts := map[string]error{"dead": Reject(blocked), "backoff": RetryableAfter(time.Hour, blocked)}
	for wanted, verdict := range verdicts {
		added, err := client.Enqueue(t.Context(), "blocked", []byte("a"))
		check(t, err)
		ctx, stop := context.WithCancel(t.Context())
		check(t, client.Worker("blocked", func(ctx context.Context, _ *Job) error {
			stop()
			<-ctx.Done()
			return verdict
		}, Grace(100*time.Millisecond)).Run(ctx))
		if state, _ := readJob(t, client, added.ID); state != wanted {
			t.Errorf("the job is %s, not %s", state, wanted)
		}
	}
}

func TestAJobThatOutlastsTheGracePeriodIsLogged(t *testing.T) {
	t.Parallel()
	client, queue := connect(t), unique()
	log := recordLog(client)
	check(t, errorOf(client.Enqueue(t.Context(), queue, nil)))
	running, stop := context.WithCancel(t.Context())

	check(t, client.Worker(queue, func(ctx context.Context, _ *Job) error {
		stop()
		<-ctx.Done()
		return ctx.Err()
	}, Grace(0)).Run(running))

	log.wants(t, "a job is cut off", 1)
}

func TestAWorkerThatStopsWhileItReceivesTakesNoJob(t *testing.T) {
	t.Parallel()
	client := connect(t)
	check(t, client.Change(t.Context(), "queues:configure", Fields{"queue": "leaving"}, nil))
	for range 5 { // repeat, so that the job arrives at different moments
		ctx, cancel := context.WithCancel(t.Context())
		stop := startWorkerUnder(ctx, t, client.Worker("leaving", func(context.Context, *Job) error {
			return errors.New("a worker that was stopped has run a job")
		}, Visibility(time.Hour)))
		eventually(t, "the worker waits", func() bool {
			var reply struct{ Queue struct{ Receivers string } }
			check(t, client.Read(t.Context(), "queues:get", Fields{"name": "leaving"}, &reply))
			return reply.Queue.Receivers == "1"
		})
		cancel()
		added, err := client.Enqueue(t.Context(), "leaving", []byte("a"))
		check(t, err)
		stop()
		got := make(chan int, 1)
		next := startWorker(t, client.Worker("leaving", func(_ context.Context, job *Job) error {
			got <- job.Attempt
			return nil
		}))
		select {
		case attempt := <-got:
			if attempt != 1 {
				t.Fatalf("the worker that has left has cost %d attempts", attempt-1)
			}
		case <-time.After(time.Minute):
			t.Fatal("the next worker did not get the job")
		}
		next()
		if state, _ := readJob(t, client, added.ID); state != "done" {
			t.Fatal(state)
		}
	}
}

func TestWhatAHandlerReturnsDecidesAboutTheJob(t *testing.T) {
	t.Parallel()
	client := connect(t)
	// A failed job must stay in its backoff until the test has seen it there.
	settings := Fields{"backoff_first_ms": 3_600_000, "backoff_max_ms": 3_600_000, "jitter": false}
	check(t, client.Change(t.Context(), "queues:configure", Fields{"queue": "verdicts", "settings": settings}, nil))
	var seen sync.Map
	startWorker(t, client.Worker("verdicts", func(_ context.Context, job *Job) error {
		if _, again := seen.LoadOrStore(string(job.Payload), true); again {
			return nil
		}
		switch string(job.Payload) {
		case "later":
			return RetryableAfter(100*time.Millisecond, errors.New("no route"))
		case "never":
			return Reject(errors.New("no such address"))
		case "not now":
			return Snooze(0)
		case "lost lock":
			return ErrLost // refers to a lock of the handler: the worker still owns the job
		case "past":
			return RetryableAfter(time.Until(time.Now().Add(-time.Hour)), errors.New("at noon"))
		case "no reason":
			return RetryableAfter(time.Hour, nil)
		case "never, no reason":
			return Reject(nil)
		case "long":
			return errors.New(strings.Repeat("x", 5_000_000))
		case "panic":
			panic("a bug")
		case "exit":
			runtime.Goexit()
		}
		return errors.New("failed")
	}, Concurrency(4)))
	for payload, want := range map[string]struct {
		state   string
		attempt int
	}{"later": {"done", 2}, "never": {"dead", 1}, "not now": {"done", 1}, "fails": {"backoff", 1}, "panic": {"backoff", 1}, "exit": {"backoff", 1}, "lost lock": {"backoff", 1},
		"past": {"backoff", 1}, "no reason": {"backoff", 1}, "never, no reason": {"dead", 1}, "long": {"backoff", 1}} {
		added, err := client.Enqueue(t.Context(), "verdicts", []byte(payload))
		check(t, err)
		eventually(t, payload, func() bool {
			state, attempt := readJob(t, client, added.ID)
			return state == want.state && attempt == want.attempt
		})
	}
}

func TestACancelledJobEndsTheContextOfItsHandler(t *testing.T) {
	t.Parallel()
	client, running := connect(t), make(chan bool)
	ended := make(chan error, 1)
	startWorker(t, client.Worker("cancelled", func(ctx context.Context, _ *Job) error {
		running <- true
		<-ctx.Done()
		ended <- context.Cause(ctx)
		return ctx.Err()
	}, Visibility(renewedTTL)))
	added, err := client.Enqueue(t.Context(), "cancelled", []byte("a"))
	check(t, err)
	<-running
	check(t, client.Change(t.Context(), "queues:cancel", Fields{"id": added.ID}, nil))
	<-ended
	eventually(t, "it is cancelled", func() bool { state, _ := readJob(t, client, added.ID); return state == "cancelled" })
}

func TestAFrozenWorkerDetectsThatItsJobIsLost(t *testing.T) {
	t.Parallel()
	job := &Job{ID: "1-1", lease: workLease{ttl: 30 * time.Second, sent: bootTime()}}
	check(t, job.Check())
	job.lease.sent -= 40 * time.Second // as if the handler had blocked and no heartbeat had run
	wants(t, job.Check(), ErrLost)
}

func TestAWorkerWithAnInvalidQueueReturnsAnError(t *testing.T) {
	t.Parallel()
	nothing := func(context.Context, *Job) error { return nil }
	wants(t, connect(t).Worker("", nothing).Run(t.Context()), ErrInvalid)
	wants(t, connect(t).Worker("a", nothing, Visibility(30)).Run(t.Context()), ErrInvalid)
	wants(t, connect(t).Worker("a", nothing, JobTimeout(30)).Run(t.Context()), ErrInvalid)
	wants(t, connect(t).Worker("a", nothing, JobTimeout(-time.Hour)).Run(t.Context()), ErrInvalid)
}

func TestJobsOfAGroupKeepTheirOrder(t *testing.T) {
	t.Parallel()
	client := connect(t)
	var (
		mu    sync.Mutex
		order []string
	)
	for _, payload := range []string{"a", "b", "c"} {
		_, err := client.Enqueue(t.Context(), "groups", []byte(payload), Group("g"), IdempotencyKey(payload), Priority(1), Delay(-time.Hour))
		check(t, err)
	}
	startWorker(t, client.Worker("groups", func(_ context.Context, job *Job) error {
		mu.Lock()
		defer mu.Unlock()
		order = append(order, string(job.Payload))
		return nil
	}, Concurrency(3)))
	eventually(t, "all are done in order", func() bool {
		mu.Lock()
		defer mu.Unlock()
		return slices.Equal(order, []string{"a", "b", "c"})
	})
}

func addressOf(order map[string]*string) string { return *order["customer"] }

func TestErrorsAndPanicsOfAHandlerAreLoggedAndReported(t *testing.T) {
	t.Parallel()
	client, noRoute := connect(t), errors.New("no route")
	log, reports := recordLog(client), make(chan error, 10)
	settings := Fields{"max_attempts": 1}
	check(t, client.Change(t.Context(), "queues:configure", Fields{"queue": "bugs", "settings": settings}, nil))
	startWorker(t, client.Worker("bugs", func(_ context.Context, job *Job) error {
		if string(job.Payload) == "panic" {
			addressOf(nil)
		}
		return noRoute
	}, OnError(func(err error, _ *Job) {
		reports <- err
		panic("the tracker is down")
	})))
	fail := func(payload string) error {
		added, err := client.Enqueue(t.Context(), "bugs", []byte(payload))
		check(t, err)
		eventually(t, "it is dead", func() bool { state, _ := readJob(t, client, added.ID); return state == "dead" })
		return <-reports
	}
	wants(t, fail("error"), noRoute)
	var panicked *PanicError
	if err := fail("panic"); !errors.As(err, &panicked) || !strings.HasPrefix(err.Error(), "panic at jobs_worker_test.go:") {
		t.Error(err)
	}
	if log.count("no route") != 1 || log.count(".addressOf") != 1 || log.count("the tracker is down") != 2 {
		t.Error(log.text.String())
	}
}

func TestAWorkerLogsAnOutageOnceAndItsEnd(t *testing.T) {
	t.Parallel()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	t.Cleanup(func() { listener.Close() }) // runs after the worker has stopped
	const concurrency = 2
	var tries atomic.Int32
	go func() {
		for {
			conn, err := listener.Accept()
			if err != nil {
				return
			}
			if tries.Add(1) <= 2*concurrency {
				conn.Close()
			} else {
				go new(proxy).serve(conn)
			}
		}
	}()
	client := connect(t, listener.Addr().String())
	log := recordLog(client)
	startWorker(t, client.Worker("outage", func(context.Context, *Job) error { return nil }, Concurrency(concurrency)))
	eventually(t, "it is back", func() bool { return log.count("can receive jobs again") > 0 })
	if log.count("cannot receive jobs") != 1 || log.count(listener.Addr().String()) == 0 {
		t.Error(log.text.String())
	}
}

func TestAJobThatSucceedsAfterItsVisibilityIsDone(t *testing.T) {
	t.Parallel()
	client := connect(t)
	added, err := client.Enqueue(t.Context(), "late", []byte("a"))
	check(t, err)
	expired, expire := context.WithTimeout(t.Context(), member.Timeout)
	defer expire()
	running := make(chan int, 1)
	startWorker(t, client.Worker("late", func(_ context.Context, job *Job) error {
		job.lease.mu.Lock() // the heartbeats stop, as in a frozen process
		defer job.lease.mu.Unlock()
		running <- job.Attempt
		<-expired.Done()
		return nil
	}, Visibility(time.Second)))
	first := <-running // on a stalled machine, an earlier lease may have ended before its handler began
	eventually(t, "the visibility ends", func() bool { state, _ := readJob(t, client, added.ID); return state != "leased" })
	expire()
	eventually(t, "it is done", func() bool { state, _ := readJob(t, client, added.ID); return state == "done" })
	if _, attempt := readJob(t, client, added.ID); attempt != first {
		t.Fatal(attempt, "attempts")
	}
}

func awaitDone(t *testing.T, client *Client, id string) {
	t.Helper()
	eventually(t, "it is done", func() bool { state, _ := readJob(t, client, id); return state == "done" })
}

func succeed(context.Context, *Job) error { return nil }

func TestAnAckIsSentWithTheNextReceive(t *testing.T) {
	t.Parallel()
	c, direct, queue := connectWatched(t, nil), connect(t), unique()
	var last string
	for range 3 {
		added, err := direct.Enqueue(t.Context(), queue, []byte("a"))
		check(t, err)
		last = added.ID
	}
	stop := startWorker(t, c.Worker(queue, succeed, Visibility(time.Hour)))
	awaitDone(t, direct, last)
	stop()
	acks := c.seen("/v1/queues:ack")
	isAlone := func(ack string) bool { return !strings.Contains(ack, `"receive"`) }
	if len(acks) != 3 || slices.ContainsFunc(acks, isAlone) {
		t.Fatal(acks)
	}
}

func TestAnAckThatIsLostWithItsReceiveIsSentAloneWhileHeartbeatsContinue(t *testing.T) {
	t.Parallel()
	c, direct, queue := connectWatched(t, nil), connect(t), unique()
	held, fail := context.WithCancel(t.Context())
	defer fail()
	c.intercept = func(w http.ResponseWriter, request string) bool {
		if !strings.Contains(request, `"receive"`) {
			return false
		}
		<-held.Done()
		w.WriteHeader(http.StatusBadGateway)
		return true
	}
	added, err := direct.Enqueue(t.Context(), queue, []byte("a"))
	check(t, err)
	startWorker(t, c.Worker(queue, succeed, Visibility(renewedTTL)))
	eventually(t, "the ack is sent", func() bool { return len(c.seen("/v1/queues:ack")) > 0 })
	awaitServerTTL(t, direct, renewedTTL)
	if state, _ := readJob(t, direct, added.ID); state != "leased" && state != "done" {
		t.Fatal(state)
	}
	fail()
	awaitDone(t, direct, added.ID)
}

func TestEachTryOfAReceiveHasItsOwnNumber(t *testing.T) {
	t.Parallel()
	type try struct {
		Worker       string
		Sequence     int
		LastReceived int `json:"last_received"`
	}
	c, tries := connectWatched(t, nil), make(chan try, 4)
	c.intercept = func(w http.ResponseWriter, request string) bool {
		var got try
		json.Unmarshal([]byte(strings.TrimPrefix(request, "/v1/queues:receive")), &got)
		select {
		case tries <- got:
		default:
			return false
		}
		if got.Sequence > 1 {
			panic(http.ErrAbortHandler) // breaks a reused connection, which invites net/http to resend
		}
		w.Header().Set("Content-Type", mediaReply)
		w.Write([]byte(`{"header": {}}`))
		return true
	}
	worker := c.Worker(unique(), succeed)
	worker.receiveTimeout = member.Timeout
	stop := startWorker(t, worker)
	eventually(t, "four tries", func() bool { return len(tries) == cap(tries) })
	stop()
	for i := range cap(tries) {
		if got := <-tries; got != (try{hostname() + "/" + pid, i + 1, min(i, 1)}) {
			t.Errorf("try %d is %+v", i+1, got)
		}
	}
}

func TestAWorkerMakesProgressIfEveryResponseIsTooSlow(t *testing.T) {
	t.Parallel()
	client, queue := connect(t), unique()
	added, err := client.Enqueue(t.Context(), queue, []byte("a"))
	check(t, err)
	worker := client.Worker(queue, succeed, Visibility(time.Hour))
	worker.receiveTimeout = time.Nanosecond
	startWorker(t, worker)
	awaitDone(t, client, added.ID)
}

func TestAWorkerContinuesAfterARefusedAck(t *testing.T) {
	t.Parallel()
	client, queue := connect(t), unique()
	stale, err := client.Enqueue(t.Context(), queue, []byte("a"))
	check(t, err)
	next, err := client.Enqueue(t.Context(), queue, []byte("b"))
	check(t, err)
	log := recordLog(client)
	startWorker(t, client.Worker(queue, func(ctx context.Context, job *Job) error {
		if job.ID != stale.ID {
			return nil
		}
		return client.Change(ctx, "queues:nack", job.receipt().with(Fields{"dead": true}), nil)
	}, Visibility(time.Hour)))
	awaitDone(t, client, next.ID)
	if log.count("could not store the outcome") != 1 || log.count("cannot receive jobs") != 0 {
		t.Error(log.text.String())
	}
}

func TestAMalformedJobKeyIsRefused(t *testing.T) {
	t.Parallel()
	for _, key := range []string{"", "welcome-<nil>", "welcome-0xc000012345"} {
		if _, err := connect(t).Enqueue(t.Context(), t.Name(), nil, IdempotencyKey(key)); !errors.Is(err, ErrInvalid) {
			t.Errorf("%q: %v", key, err)
		}
	}
}

// lastError reads why the last attempt of a job has failed.
func lastError(t *testing.T, client *Client, id string) string {
	t.Helper()
	var reply struct {
		Job struct{ Attempts []struct{ Error string } }
	}
	check(t, client.Read(t.Context(), "jobs:get", Fields{"id": id}, &reply))
	if attempts := reply.Job.Attempts; len(attempts) > 0 {
		return attempts[len(attempts)-1].Error
	}
	return ""
}

// withLongBackoff creates a queue whose failed jobs stay in their backoff during the test.
func withLongBackoff(t *testing.T, client *Client) (queue string) {
	settings := Fields{"backoff_first_ms": 3_600_000, "backoff_max_ms": 3_600_000, "jitter": false}
	body := Fields{"queue": t.Name(), "settings": settings}
	check(t, client.Change(t.Context(), "queues:configure", body, nil))
	return t.Name()
}

func awaitState(t *testing.T, client *Client, id, want string) {
	t.Helper()
	eventually(t, "the job is "+want, func() bool {
		state, _ := readJob(t, client, id)
		return state == want
	})
}

func TestAnErrorAfterTheTimeoutIsATimeoutUnlessItIsADecision(t *testing.T) {
	t.Parallel()
	const timedOut = "the attempt timed out after 20ms"
	for name, c := range map[string]struct {
		returns       error
		state, reason string
	}{
		"cancelled": {context.DeadlineExceeded, "backoff", timedOut},
		"failed":    {errors.New("no route"), "backoff", timedOut + ": no route"},
		"lost lock": {ErrLost, "backoff", timedOut + ": lost"},
		"rejected":  {Reject(errors.New("too large")), "dead", "too large"},
	} {
		t.Run(name, func(t *testing.T) {
			client := connect(t)
			queue, log, reported := withLongBackoff(t, client), recordLog(client), error(nil)
			worker := client.Worker(queue, func(ctx context.Context, job *Job) error {
				<-ctx.Done()
				if _, ok := ctx.Deadline(); !ok || !errors.Is(context.Cause(ctx), ErrJobTimeout) {
					t.Error("the context has ended with", context.Cause(ctx))
				}
				return c.returns
			}, JobTimeout(20*time.Millisecond), OnError(func(err error, _ *Job) { reported = err }))
			worker.abandonAfter = time.Hour
			stop := startWorker(t, worker)
			added, err := client.Enqueue(t.Context(), queue, nil)
			check(t, err)
			awaitState(t, client, added.ID, c.state)
			stop()
			if reason := lastError(t, client, added.ID); reason != c.reason {
				t.Errorf("the reason is %q", reason)
			}
			isTimeout := c.state == "backoff"
			isLogged := log.count("job="+added.ID+` attempt=1 error="`+timedOut) == 1
			if errors.Is(reported, ErrJobTimeout) != isTimeout || isLogged != isTimeout {
				t.Error(reported, log.text.String())
			}
		})
	}
}

func TestAHandlerKeepsItsJobWhileItEndsAfterItsTimeout(t *testing.T) {
	t.Parallel()
	client, timedOut := connect(t), make(chan *Job, 1)
	finishing, finish := context.WithCancel(t.Context())
	defer finish()
	worker := client.Worker(t.Name(), func(ctx context.Context, job *Job) error {
		<-ctx.Done()
		timedOut <- job
		<-finishing.Done()
		return nil
	}, JobTimeout(time.Millisecond), Visibility(renewedTTL))
	worker.abandonAfter = time.Hour
	startWorker(t, worker)
	_, err := client.Enqueue(t.Context(), t.Name(), nil)
	check(t, err)
	running, since := <-timedOut, bootTime()
	eventually(t, "the job is extended", func() bool {
		check(t, running.Check())
		sent, _ := running.lease.period()
		return sent > since
	})
}

func TestAHandlerThatIgnoresItsTimeoutIsAbandoned(t *testing.T) {
	t.Parallel()
	client, hanging, reports := connect(t), make(chan *Job, 1), make(chan error, 1)
	queue, log := withLongBackoff(t, client), recordLog(client)
	worker := client.Worker(queue, func(_ context.Context, job *Job) error {
		hanging <- job
		<-t.Context().Done()
		panic("too late")
	}, JobTimeout(time.Millisecond), OnError(func(err error, _ *Job) { reports <- err }))
	worker.abandonAfter = time.Millisecond
	stop := startWorker(t, worker)
	for range 2 { // the only slot takes the second job while the first handler hangs
		added, err := client.Enqueue(t.Context(), queue, nil)
		check(t, err)
		awaitState(t, client, added.ID, "backoff")
		wants(t, (<-hanging).Check(), ErrLost)
		wants(t, <-reports, ErrJobTimeout)
		if reason := lastError(t, client, added.ID); reason != "the attempt timed out after 1ms" {
			t.Errorf("the reason is %q", reason)
		}
	}
	stop()
	if log.count("still running") != 2 {
		t.Error(log.text.String())
	}
}

func TestAJobTimeoutOfZeroSetsNoDeadline(t *testing.T) {
	t.Parallel()
	client, hasDeadline := connect(t), make(chan bool, 1)
	startWorker(t, client.Worker(t.Name(), func(ctx context.Context, _ *Job) error {
		_, ok := ctx.Deadline()
		hasDeadline <- ok
		return nil
	}, JobTimeout(0)))
	_, err := client.Enqueue(t.Context(), t.Name(), nil)
	check(t, err)
	if <-hasDeadline {
		t.Fatal("the handler has a deadline")
	}
}

func TestACallOfAHandlerKeepsTheTimeoutOfItsClient(t *testing.T) {
	t.Parallel()
	client := connect(t)
	away, err := New(Options{Endpoints: []string{nowhere}, Timeout: time.Millisecond})
	check(t, err)
	startWorker(t, client.Worker(t.Name(), func(ctx context.Context, _ *Job) error {
		away.Get(ctx, "a") // under the job's deadline, this would outlast the test's wait
		return nil
	}, Grace(0)))
	added, err := client.Enqueue(t.Context(), t.Name(), nil)
	check(t, err)
	awaitState(t, client, added.ID, "done")
}

func TestJobsNeedNoTracerAndNoOtherModule(t *testing.T) {
	t.Parallel()
	module, err := os.ReadFile("go.mod")
	check(t, err)
	if strings.Contains(string(module), "require") {
		t.Errorf("the client has a dependency:\n%s", module)
	}
	client, jobs := connect(t), make(chan *Job, 1)
	startWorker(t, client.Worker(t.Name(), func(_ context.Context, job *Job) error {
		jobs <- job
		return nil
	}))
	_, err = client.Enqueue(t.Context(), t.Name(), nil)
	check(t, err)
	if job := <-jobs; job.Traceparent != "" {
		t.Error(job.Traceparent)
	}
}

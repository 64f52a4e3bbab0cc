package tenure

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
)

// keyedJobs returns jobs whose keys and payloads are their indexes.
func keyedJobs(count int) (jobs []NewJob) {
	for i := range count {
		jobs = append(jobs, NewJob{fmt.Append(nil, i), []JobOption{IdempotencyKey(fmt.Sprint("job-", i))}})
	}
	return jobs
}

// wantsOutcomes checks that this many jobs were enqueued, that the next ones are unknown, and that
// the rest were not enqueued.
func wantsOutcomes(t *testing.T, err error, enqueued, unknown, rest int) []EnqueueOutcome {
	t.Helper()
	failed, ok := errors.AsType[*EnqueueManyError](err)
	if !ok {
		t.Fatalf("got %v, not an EnqueueManyError", err)
	}

	wanted := slices.Concat(slices.Repeat([]EnqueueStatus{Enqueued}, enqueued),
		slices.Repeat([]EnqueueStatus{EnqueueUnknown}, unknown), slices.Repeat([]EnqueueStatus{NotEnqueued}, rest))
	matches := func(got EnqueueOutcome, status EnqueueStatus) bool {
		return got.Status == status && (got.Job.ID != "") == (status == Enqueued)
	}
	if !slices.EqualFunc(failed.Outcomes, wanted, matches) {
		t.Fatalf("wrong outcomes of %v: %v", err, failed.Outcomes)
	}
	return failed.Outcomes
}

func TestManyJobsAreEnqueuedInOrderAndInPieces(t *testing.T) {
	t.Parallel()
	ctx, c, queue := t.Context(), connectWatched(t, nil), unique()

	added, err := c.EnqueueMany(ctx, queue, keyedJobs(250))

	check(t, err)
	if requests := len(c.seen("/v1/queues:enqueue")); requests != 3 || len(added) != 250 {
		t.Fatalf("%d requests have added %d jobs", requests, len(added))
	}
	for i := 0; i < len(added); {
		var reply struct {
			Jobs []struct{ ID, Payload string }
		}
		body := Fields{"queues": []string{queue}, "max": 50, "visibility_ms": 3_600_000}
		check(t, c.Change(ctx, "queues:receive", body, &reply))
		if len(reply.Jobs) == 0 {
			t.Fatalf("the queue has only %d jobs", i)
		}
		for _, job := range reply.Jobs {
			if job.ID != added[i].ID || job.Payload != fmt.Sprint(i) || added[i].key != fmt.Sprint("job-", i) {
				t.Fatalf("job %d is %v, and its result is %v", i, job, added[i])
			}
			i++
		}
	}
}

func TestPiecesOfLargeJobsFitIntoARequest(t *testing.T) {
	t.Parallel()
	jobs := slices.Concat(
		slices.Repeat([]NewJob{{Payload: bytes.Repeat([]byte("a"), 50<<10)}}, 40),
		slices.Repeat([]NewJob{{Payload: bytes.Repeat([]byte{0xff}, 256<<10)}}, 2))

	added, err := connect(t).EnqueueMany(t.Context(), unique(), jobs)

	if err != nil || len(added) != len(jobs) {
		t.Fatal(len(added), err)
	}
}

func TestNoRequestIsSentForNoJobsOrIfOneIsInvalid(t *testing.T) {
	t.Parallel()
	c := connectWatched(t, nil)

	added, err := c.EnqueueMany(t.Context(), unique(), nil)
	if err != nil || len(added) > 0 {
		t.Fatal(added, err)
	}
	for _, mistake := range []NewJob{
		{Options: []JobOption{IdempotencyKey("")}},
		{Options: []JobOption{Fields{"tenant": make(chan int)}}},
		{Payload: []byte("last"), Options: []JobOption{MergeKey("index")}},
		{Payload: make([]byte, payloadMax+1)},
	} {
		_, err := c.EnqueueMany(t.Context(), unique(), append(keyedJobs(150), mistake))
		if !errors.Is(err, ErrInvalid) || !strings.HasPrefix(err.Error(), "jobs[150]: ") {
			t.Error(err)
		}
	}

	if requests := c.seen("/"); len(requests) > 0 {
		t.Fatal(requests)
	}
}

func TestARefusedPieceStopsTheCallAndARepeatAddsOnlyTheRest(t *testing.T) {
	t.Parallel()
	ctx, client, queue := t.Context(), connect(t), unique()
	check(t, client.ConfigureQueue(ctx, queue, Fields{"jobs_max": 150}))

	_, refusal := client.EnqueueMany(ctx, queue, keyedJobs(250))
	check(t, client.ConfigureQueue(ctx, queue, Fields{"jobs_max": 250}))
	repeat, err := client.EnqueueMany(ctx, queue, keyedJobs(250))

	wants(t, refusal, ErrQuota)
	check(t, err)
	for i, first := range wantsOutcomes(t, refusal, 100, 0, 150) {
		if repeat[i].Duplicate != (first.Status == Enqueued) || repeat[i].Duplicate && repeat[i].ID != first.Job.ID {
			t.Fatalf("job %d was %v, and is now %v", i, first, repeat[i])
		}
	}
}

func TestOnlyThePieceWithoutAResponseIsUnknown(t *testing.T) {
	t.Parallel()
	c := connectWatched(t, nil)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	c.intercept = func(_ http.ResponseWriter, request string) bool {
		if strings.Contains(request, `"job-100"`) {
			cancel()
			panic(http.ErrAbortHandler)
		}
		return false
	}

	_, err := c.EnqueueMany(ctx, unique(), keyedJobs(250))

	wants(t, err, ErrUnknown)
	wantsOutcomes(t, err, 100, 100, 50)
}

func TestAPieceThatWasAppliedWithoutAResponseIsUnknown(t *testing.T) {
	t.Parallel()
	c := connectWatched(t, nil)
	c.intercept = func(w http.ResponseWriter, request string) bool {
		if !strings.Contains(request, `"job-100"`) {
			return false
		}
		w.Header().Set("Content-Type", mediaProblem)
		w.WriteHeader(http.StatusTooManyRequests)
		fmt.Fprint(w, `{"code": "RATE_LIMITED", "outcome": "applied"}`)
		return true
	}

	_, err := c.EnqueueMany(t.Context(), unique(), keyedJobs(250))

	wantsOutcomes(t, err, 100, 100, 50)
}

func TestAPieceThatNetHTTPHasSentAgainIsUnknownAfterARefusal(t *testing.T) {
	t.Parallel()
	for _, code := range []Code{ErrDenied, ErrRateLimited} {
		var tries atomic.Int32
		client := connect(t, startRefusingProxy(t, func(_, body string) Code {
			if !strings.Contains(body, `"job-100"`) {
				return ""
			}
			if tries.Add(1) == 1 {
				panic(http.ErrAbortHandler) // breaks the connection that the first piece has used
			}
			return code
		}))
		jobs := keyedJobs(250)
		for i := range jobs {
			jobs[i].Payload = bytes.Repeat([]byte("a"), 1000) // too large for a batch
		}

		_, err := client.EnqueueMany(t.Context(), unique(), jobs)

		wantsOutcomes(t, err, 100, 100, 50)
	}
}

func TestAPieceWhoseResponseIsLostIsAddedOnce(t *testing.T) {
	t.Parallel()
	way, queue := startProxy(t), unique()
	client := connect(t, way.Addr().String())
	check(t, client.ConfigureQueue(t.Context(), queue, Fields{"jobs_max": 150}))
	way.loseNextResponse()

	_, err := client.EnqueueMany(t.Context(), queue, make([]NewJob, 150))

	check(t, err)
}

func TestAnEndedAttemptEnqueuesNoJobs(t *testing.T) {
	t.Parallel()
	client := connect(t)
	refusals := make(chan error, 1)
	lose := func(context.Context, Attempt) (string, error) { return "", &failure{kind: ErrUnknown} }

	startJobWithAttempts(t, client, 1, func(ctx context.Context, job *Job) error {
		Step(ctx, job, "charge", lose)
		refusals <- errorOf(client.EnqueueMany(ctx, unique(), keyedJobs(2)))
		return nil
	})

	err := <-refusals
	wants(t, err, ErrAttemptEnded)
	wantsOutcomes(t, err, 0, 0, 2)
}

package tenure

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"strings"
	"testing"
	"time"
)

// working starts a worker on a new queue, and adds a job.
func working(t *testing.T, client *Client, handle func(context.Context, *Job) error) EnqueuedJob {
	queue := unique()
	check(t, client.ConfigureQueue(t.Context(), queue, MaxAttempts(1), Visibility(time.Hour)))
	started(t, client.Worker(queue, handle))
	added, err := client.Enqueue(t.Context(), queue, nil)
	check(t, err)
	return added
}

func TestAStepThatHasFailedCanBeCalledAgain(t *testing.T) {
	t.Parallel()
	added := working(t, connect(t), Returning(func(ctx context.Context, job *Job) (limits, error) {
		Step(ctx, job, "charge", failing(&RefusedError{Code: ErrFenced}), Retry) // not about the job
		return Step(ctx, job, "charge", returning(limits{7}), Retry)
	}))
	var result limits
	check(t, added.Result(t.Context(), &result, Forever))
	if result != (limits{7}) {
		t.Fatal(result)
	}
}

func TestOnlyALaterAttemptMissesAResultThatCannotBeStored(t *testing.T) {
	t.Parallel()
	seen := make(chan float64, 1)
	added := working(t, connect(t), func(ctx context.Context, job *Job) error {
		value, err := Step(ctx, job, "charge", returning(math.NaN()))
		if err != nil {
			return err
		}
		seen <- value
		return Snooze(time.Millisecond)
	})
	err := added.Result(t.Context(), nil, Forever)
	if !strings.Contains(fmt.Sprint(err), "once reconcile charge@") || len(seen) != 1 || !math.IsNaN(<-seen) {
		t.Fatal(err)
	}
}

func TestAHandlerThatReturnsDuringAStepHasFailed(t *testing.T) {
	t.Parallel()
	added := working(t, connect(t), func(ctx context.Context, job *Job) error {
		begun := make(chan struct{})
		go Step(ctx, job, "charge", func(context.Context, Attempt) (string, error) {
			close(begun)
			<-t.Context().Done()
			return "", nil
		}, Retry)
		<-begun
		return nil
	})
	if err := added.Result(t.Context(), nil, Forever); !strings.Contains(fmt.Sprint(err), "a step was running") {
		t.Fatal(err)
	}
}

// refusingSteps returns a client for which every begin is refused.
func refusingSteps(t *testing.T, code Code) *Client {
	forward := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: address})
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if !strings.HasSuffix(r.URL.Path, ":begin") {
			forward.ServeHTTP(w, r)
			return
		}
		w.Header().Set("Content-Type", "application/problem+json")
		w.WriteHeader(http.StatusTooManyRequests)
		fmt.Fprintf(w, `{"code": %q, "outcome": "not_applied"}`, code)
	}))
	server.Config.Protocols = new(http.Protocols)
	server.Config.Protocols.SetHTTP1(true)
	server.Config.Protocols.SetUnencryptedHTTP2(true)
	server.Start()
	t.Cleanup(server.Close)
	return connect(t, server.Listener.Addr().String())
}

func TestALimitAtTheBeginOfAStepUsesNoAttempt(t *testing.T) {
	t.Parallel()
	for _, code := range []Code{ErrQuota, ErrRateLimited} {
		client := refusingSteps(t, code)
		added := working(t, client, Returning(func(ctx context.Context, job *Job) (string, error) {
			return Step(ctx, job, "charge", returning("paid"))
		}))
		awaitState(t, client, added.ID, "backoff")
	}
}

func TestAnUnavailableStoreUsesNoAttempt(t *testing.T) {
	t.Parallel()
	client := refusingSteps(t, ErrStoreUnavailable)
	added := working(t, client, func(ctx context.Context, _ *Job) error {
		_, err := client.Once(ctx, unique(), returning("paid"))
		return err
	})
	awaitState(t, client, added.ID, "backoff")
}

func TestAStepThatIsRefusedAsCancelledStopsItsHandler(t *testing.T) {
	t.Parallel()
	causes := make(chan error, 1)
	working(t, refusingSteps(t, ErrCancelled), func(ctx context.Context, job *Job) error {
		_, err := Step(ctx, job, "charge", returning("paid"))
		causes <- context.Cause(ctx)
		return err
	})
	wants(t, <-causes, ErrCancelled)
}

func TestAFencedStepStopsItsHandler(t *testing.T) {
	t.Parallel()
	client, errs := connect(t), make(chan error, 2)
	working(t, client, func(ctx context.Context, job *Job) error {
		client.Change(ctx, "queues:cancel", Fields{"id": job.ID, "force": true}, nil)
		_, err := Step(ctx, job, "charge", returning("paid"))
		errs <- err
		errs <- context.Cause(ctx)
		return err
	})
	wants(t, <-errs, ErrLost)
	wants(t, <-errs, ErrLost)
}

func TestASnoozeClearsOnlyTheInnermostWork(t *testing.T) {
	t.Parallel()
	client := connect(t)
	added := working(t, client, func(ctx context.Context, job *Job) error {
		_, err := Step(ctx, job, "outer", func(ctx context.Context, _ Attempt) (string, error) {
			return Step(ctx, job, "inner", failing(fmt.Errorf("busy: %w", Snooze(2*time.Hour))))
		})
		return err
	})
	awaitState(t, client, added.ID, "backoff")
	var reply struct {
		Job struct {
			Remaining int64 `json:"remaining_ms,string"`
			Steps     []struct{ State string }
		}
	}
	check(t, client.Read(t.Context(), "jobs:get", Fields{"id": added.ID}, &reply))
	steps := reply.Job.Steps
	if millis(reply.Job.Remaining) < time.Hour || steps[0].State != "needs-reconcile" || steps[1] == steps[0] {
		t.Fatal(reply)
	}
}

func TestResultsThatCannotBeEncodedAreDroppedWithOneWarning(t *testing.T) {
	t.Parallel()
	client, first, second, log := connect(t), unique(), unique(), new(strings.Builder)
	client.log = slog.New(slog.NewTextHandler(log, nil))
	giving := func(result any) func(context.Context, *Job) error {
		return Returning(func(context.Context, *Job) (any, error) { return result, nil })
	}
	stop := started(t, client.Worker(first, giving(math.NaN()), Also(second, giving(struct{ hidden int }{1}))))
	for _, queue := range []string{first, second} {
		added, err := client.Enqueue(t.Context(), queue, nil)
		check(t, err)
		wants(t, added.Result(t.Context(), nil, Forever), ErrResultNotRetained)
	}
	if stop(); strings.Count(log.String(), "cannot be stored") != 1 {
		t.Fatal(log)
	}
	wants(t, client.Worker(first, giving(1), Also(first, giving(2))).Run(t.Context()), ErrInvalid)
}

func TestAHandleFindsItsJobAfterACancellationHasFreedTheKey(t *testing.T) {
	t.Parallel()
	ctx, client, queue := t.Context(), connect(t), unique()
	check(t, client.ConfigureQueue(ctx, queue,
		Paused(true), InFlight(1), DoneMax(5), Backoff(time.Second, time.Minute), Retention(time.Hour)))
	added, err := client.Enqueue(ctx, queue, nil, IdempotencyKey(7))
	check(t, err)
	check(t, client.Change(ctx, "queues:cancel", Fields{"id": added.ID}, nil))
	var failed *JobFailedError
	if err := added.Result(ctx, nil); !errors.As(err, &failed) || failed.State != "cancelled" {
		t.Fatal(err)
	}
	_, err = client.Enqueue(ctx, queue, []byte("another"), IdempotencyKey(7))
	check(t, err)
	if err := added.Result(ctx, nil); !errors.As(err, &failed) || failed.ID != added.ID {
		t.Fatal(err)
	}
}

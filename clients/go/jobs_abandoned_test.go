package tenure

import (
	"context"
	"io"
	"testing"
	"time"
)

// heldGroup is a group whose first handler has been abandoned, and has yet to return.
type heldGroup struct {
	first, second EnqueuedJob
	finish        chan error
	log           *logBook
	stopWorker    func()
}

func abandonInGroup(t *testing.T, holdMin time.Duration, options ...WorkerOption) heldGroup {
	client := connect(t)
	queue := withLongBackoff(t, client)
	g := heldGroup{finish: make(chan error, 1), log: recordLog(client)}
	t.Cleanup(func() { close(g.finish) })

	handle := func(_ context.Context, job *Job) error {
		if string(job.Payload) == "hangs" {
			return <-g.finish
		}
		return nil
	}
	worker := client.Worker(queue, handle, append(options, JobTimeout(time.Millisecond))...)
	worker.abandonAfter, worker.groupHoldMin = 0, holdMin
	g.stopWorker = startWorker(t, worker)

	var err error
	g.first, err = client.Enqueue(t.Context(), queue, []byte("hangs"), Group("ada"))
	check(t, err)
	g.second, err = client.Enqueue(t.Context(), queue, nil, Group("ada"))
	check(t, err)
	eventually(t, "the handler is abandoned", func() bool { return g.log.count("keeps the job") > 0 })
	return g
}

func wantsAttemptEnd(t *testing.T, added EnqueuedJob, how string) {
	t.Helper()
	awaitState(t, added.client, added.ID, "backoff")

	var reply struct {
		Job struct{ Attempts []struct{ How string } }
	}
	check(t, added.client.Read(t.Context(), "jobs:get", Fields{"id": added.ID}, &reply))
	if attempts := reply.Job.Attempts; len(attempts) != 1 || attempts[0].How != how {
		t.Errorf("wanted one attempt that is %s, got %v", how, attempts)
	}
}

func TestAnAbandonedHandlerFreesItsSlotButHoldsUpItsGroupUntilItReturns(t *testing.T) {
	t.Parallel()
	g := abandonInGroup(t, time.Hour)
	client := g.first.client

	other, err := client.Enqueue(t.Context(), g.first.queue, nil)
	check(t, err)
	awaitDone(t, client, other.ID)
	if state, _ := readJob(t, client, g.first.ID); state != "leased" {
		t.Fatalf("the job is %s", state)
	}

	g.finish <- nil
	awaitDone(t, client, g.first.ID)
	awaitDone(t, client, g.second.ID)
	g.log.wants(t, "gives the job up", 0)
}

func TestALateErrorInAGroupFailsTheAttemptWithItsTimeout(t *testing.T) {
	t.Parallel()
	g := abandonInGroup(t, time.Hour)

	g.finish <- io.EOF

	wantsAttemptEnd(t, g.first, "failed")
	if got := lastError(t, g.first.client, g.first.ID); got != "the attempt timed out after 1ms" {
		t.Error(got)
	}
}

func TestAWorkerGivesAGroupsJobUpAtItsLimitAndStillReportsALateSuccess(t *testing.T) {
	t.Parallel()
	g := abandonInGroup(t, 0)

	wantsAttemptEnd(t, g.first, "abandoned")
	eventually(t, "it is logged", func() bool { return g.log.count("gives the job up") > 0 })

	g.finish <- nil
	awaitDone(t, g.first.client, g.first.ID)
}

func TestAWorkerGivesAGroupsJobUpBeforeItStops(t *testing.T) {
	t.Parallel()
	g := abandonInGroup(t, time.Hour, Grace(time.Millisecond))

	g.stopWorker()

	if state, _ := readJob(t, g.first.client, g.first.ID); state != "backoff" {
		t.Fatalf("the job is %s", state)
	}
	wantsAttemptEnd(t, g.first, "abandoned")
}

package tenuretest_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"tenure"
	"tenure/tenuretest"
)

func TestARetryChargesOnce(t *testing.T) {
	server, charges := tenuretest.Start(t), 0
	charge := func(context.Context, tenure.Attempt) (string, error) {
		charges++
		return "receipt", nil
	}
	for range 2 {
		done, err := server.Client.Once(t.Context(), "order-7", charge, tenure.Scope("charge"))
		if err != nil || done.Result != "receipt" || charges != 1 {
			t.Fatal(done, err, charges)
		}
	}
}

func TestAfterACrashTheNextCallerMustReconcile(t *testing.T) {
	server := tenuretest.Start(t)
	charge := func(context.Context, tenure.Attempt) (string, error) { return "receipt", nil }
	server.Client.Once(t.Context(), "order-7", func(context.Context, tenure.Attempt) (string, error) {
		server.ExpireAttempt("order-7") // as if this process had died here
		if _, err := server.Client.Once(t.Context(), "order-7", charge, tenure.Scope("charge")); !errors.Is(err, tenure.ErrNeedsReconcile) {
			t.Error(err)
		}
		return "", tenure.ErrUnknown
	}, tenure.Scope("charge"))
}

func TestAWorkerRepeatsACrashedStepWithTheSameKey(t *testing.T) {
	server := tenuretest.Start(t)
	keys := make(chan string, 10)
	charge := func(_ context.Context, attempt tenure.Attempt) (string, error) {
		keys <- attempt.EffectKey
		return "receipt", nil
	}
	checkout := func(ctx context.Context, job *tenure.Job) (string, error) {
		return tenure.Step(ctx, job, "charge", charge, tenure.Retry)
	}
	go server.Client.Worker("checkouts", tenure.Returning(checkout)).Run(t.Context())

	server.CrashStep("charge")
	job, err := server.Client.Enqueue(t.Context(), "checkouts", []byte("order-7"))
	if err != nil {
		t.Fatal(err)
	}

	if err := job.Result(t.Context(), nil, tenure.Wait(time.Minute)); err != nil {
		t.Fatal(err)
	}
	if len(keys) != 2 || <-keys != <-keys {
		t.Fatal("the provider must get the same key twice")
	}
}

func TestALostLockCannotWrite(t *testing.T) {
	server := tenuretest.Start(t)
	lock, err := server.Client.Lock(t.Context(), "report")
	if err != nil {
		t.Fatal(err)
	}
	defer lock.Release(t.Context())
	server.RevokeLock("report")
	_, err = server.Client.Put(t.Context(), "total", "7", tenure.RequireLock(lock))
	if !errors.Is(err, tenure.ErrFenced) && !errors.Is(err, tenure.ErrLost) {
		t.Fatal(err)
	}
}

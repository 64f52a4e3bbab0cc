package tenuretest_test

import (
	"context"
	"errors"
	"testing"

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
		done, err := server.Client.Once(t.Context(), "order-7", charge)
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
		if _, err := server.Client.Once(t.Context(), "order-7", charge); !errors.Is(err, tenure.ErrNeedsReconcile) {
			t.Error(err)
		}
		return "", tenure.ErrUnknown
	})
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

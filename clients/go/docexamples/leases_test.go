package docexamples

import (
	"context"
	"errors"
	"testing"
	"time"

	"tenure"
)

func writeReport(ctx context.Context, client *tenure.Client, buildReport func(context.Context) string) error {
	lock, err := client.Lock(ctx, "jobs/nightly", tenure.TTL(15*time.Second))
	if err != nil {
		return err
	}
	defer lock.Release(ctx)

	report := buildReport(lock.Context())
	_, err = client.Put(lock.Context(), "report", report) // refused if the lock was lost
	return err
}

func TestTheHolderOfALockWritesTheReport(t *testing.T) {
	ctx, client, _ := start(t)

	check(t, writeReport(ctx, client, func(context.Context) string { return "sales" }))

	report, err := client.Get(ctx, "report")
	check(t, err)
	wantsEqual(t, report.Value, "sales")
}

func TestAWriteIsRefusedAfterALostLock(t *testing.T) {
	ctx, client, server := start(t)

	err := writeReport(ctx, client, func(context.Context) string {
		server.RevokeLock("jobs/nightly")
		return "stale"
	})

	if !errors.Is(err, tenure.ErrLost) {
		wantsError(t, err, tenure.ErrFenced)
	}
	_, err = client.Get(ctx, "report")
	wantsError(t, err, tenure.ErrNotFound)
}

func TestALockKeepsOthersOutAndItsTokenGrows(t *testing.T) {
	ctx, client, _ := start(t)
	var tokens []uint64
	report := func(ctx context.Context, token uint64) error {
		tokens = append(tokens, token)
		_, err := client.Lock(ctx, "jobs/nightly")
		wantsError(t, err, tenure.ErrHeld)
		return nil
	}
	example := func() error {
		lock, err := client.Lock(ctx, "jobs/nightly")
		if err != nil {
			return err // tenure.ErrHeld if another process holds it
		}
		defer lock.Release(ctx)
		return report(lock.Context(), lock.Token())
	}

	check(t, example())
	check(t, example())

	if tokens[1] <= tokens[0] {
		t.Fatal(tokens)
	}
}

func buySeat(ctx context.Context, client *tenure.Client, bank *provider, order string) error {
	pay := bank.pay

	seat, err := client.Reserve(ctx, "concert", 1, tenure.IdempotencyKey(order))
	if err != nil {
		return err
	}
	if err := seat.Confirm(ctx); err != nil {
		return err
	}

	_, err = pay(ctx, order, seat.EffectKey())
	if errors.Is(err, ErrDeclined) {
		return seat.GiveBack(ctx)
	}
	return err
}

func TestAnOrderWithAnUnknownOutcomeKeepsItsSeatAndItsEffectKey(t *testing.T) {
	ctx, client, _ := start(t)
	check(t, client.Pool("concert").Create(ctx, 1))
	bank := &provider{errs: []error{errNoReply}}

	wantsError(t, buySeat(ctx, client, bank, "order-ann"), errNoReply)
	wantsError(t, buySeat(ctx, client, bank, "order-bob"), tenure.ErrHeld)
	check(t, buySeat(ctx, client, bank, "order-ann"))

	wantsOneKeyTwice(t, bank.keys...)
}

func TestADeclinedOrderGivesItsSeatBack(t *testing.T) {
	ctx, client, _ := start(t)
	check(t, client.Pool("concert").Create(ctx, 1))

	check(t, buySeat(ctx, client, &provider{errs: []error{ErrDeclined}}, "order-ann"))

	available, err := client.Pool("concert").Available(ctx)
	check(t, err)
	wantsEqual(t, available, 1)
}

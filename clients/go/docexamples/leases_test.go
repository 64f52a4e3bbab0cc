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

func buySeat(ctx context.Context, client *tenure.Client, bank *provider, order string) (string, error) {
	pay := bank.pay

	seat, err := client.Reserve(ctx, "concert", 1, tenure.IdempotencyKey(order))
	if refused, ok := errors.AsType[*tenure.RefusedError](err); ok && refused.Facts["state"] == "returned" {
		return "declined", nil
	} else if errors.Is(err, tenure.ErrHeld) || errors.Is(err, tenure.ErrConflict) {
		return "sold out", nil
	} else if err != nil {
		return "", err
	}
	if err := seat.Confirm(ctx); err != nil {
		return "", err
	}

	charge := func(ctx context.Context, _ tenure.Attempt) (Receipt, error) {
		return pay(ctx, order, seat.EffectKey())
	}
	_, err = tenure.OnceJSON(ctx, client, order, charge, tenure.Scope("concert-charge"), tenure.Retry,
		tenure.FailsWith(ErrDeclined), tenure.Retention(400*24*time.Hour), tenure.Wait(30*time.Second))
	if _, declined := errors.AsType[*tenure.FailedError](err); declined {
		return "declined", seat.GiveBack(ctx)
	} else if err != nil {
		return "", err
	}
	return "paid", nil
}

func wantsOrder(t *testing.T, client *tenure.Client, bank *provider, order, expected string) {
	t.Helper()
	outcome, err := buySeat(t.Context(), client, bank, order)
	check(t, err)
	wantsEqual(t, outcome, expected)
}

func TestAnOrderWithAnUnknownOutcomeKeepsItsSeatAndItsEffectKey(t *testing.T) {
	ctx, client, _ := start(t)
	check(t, client.Pool("concert").Create(ctx, 1))
	bank := &provider{errs: []error{errNoReply}}

	_, err := buySeat(ctx, client, bank, "order-ann")
	wantsError(t, err, errNoReply)
	wantsOrder(t, client, bank, "order-bob", "sold out")
	wantsOrder(t, client, bank, "order-ann", "paid")

	wantsOneKeyTwice(t, bank.keys...)
}

func TestARepeatOfAPaidOrderDoesNotCallTheProvider(t *testing.T) {
	ctx, client, _ := start(t)
	check(t, client.Pool("concert").Create(ctx, 1))
	bank := &provider{}

	wantsOrder(t, client, bank, "order-ann", "paid")
	wantsOrder(t, client, bank, "order-ann", "paid")

	sale, err := client.Reserve(ctx, "concert", 1, tenure.IdempotencyKey("order-ann"))
	check(t, err)
	wantsEqual(t, bank.keys, []string{sale.EffectKey()})
}

func TestADeclinedOrderGivesItsSeatBack(t *testing.T) {
	ctx, client, _ := start(t)
	check(t, client.Pool("concert").Create(ctx, 1))

	wantsOrder(t, client, &provider{errs: []error{ErrDeclined}}, "order-ann", "declined")
	wantsOrder(t, client, &provider{}, "order-ann", "declined")

	available, err := client.Pool("concert").Available(ctx)
	check(t, err)
	wantsEqual(t, available, 1)
}

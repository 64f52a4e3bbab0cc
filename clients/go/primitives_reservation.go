package tenure

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"runtime"
	"sync/atomic"
	"time"
)

const (
	// expiryMargin is the time that a repeat allows for the server to expire a dead process's hold.
	expiryMargin = 5 * time.Second
	// decisionMargin is the time that a program has for Confirm or Cancel after its work has ended,
	// before the hold is logged as undecided.
	decisionMargin = time.Second
)

// Reservation holds units of a pool, such as seats while their buyer pays.
type Reservation struct {
	client         *Client
	pool           string
	quantity       int
	key, effectKey string
	id, token      uint64
	lease          *workLease
	stopRenewals   func() // called by Confirm and Cancel
	closeHold      func() // nil if an earlier call has confirmed the units

	isConfirming atomic.Bool // Confirm was called, even if it failed
	isConfirmed  atomic.Bool
}

// Renew says whether a hold is renewed, which is the default. With Renew(false), it ends after its
// TTL, like a cart that is kept for ten minutes. Give a cart an IdempotencyKey, so that any process
// can use Pool.Confirm.
type Renew bool

func (r Renew) apply(o *options) error {
	o.isFixed = !bool(r)
	return nil
}

func (Renew) forReserve() {}

// Reserve holds units of a pool until Confirm or Cancel. If too few are left, it returns ErrHeld
// at once, or waits as long as Wait allows. Without an IdempotencyKey, it is fenced like a Put.
//
// The hold is renewed until ctx ends. With the context of a Worker, Once or Idempotent, it is
// renewed until that work returns instead. Renewals also end if the Reservation is garbage
// collected. The client then logs a warning, and the units return to the pool after the TTL.
//
// A repeat with the same IdempotencyKey depends on the first reservation:
//   - While that is open, the repeat waits for up to Wait + TTL + 5 s, and then gets ErrInFlight.
//     With Renew(false), it does not wait for the TTL.
//   - After Confirm, it takes no units, and gets a Reservation that is already Confirmed.
//   - After GiveBack, it gets ErrConflict.
//   - After Cancel or an expiry, it reserves again.
func (c *Client) Reserve(
	ctx context.Context, pool string, quantity int, options ...ReserveOption,
) (_ *Reservation, err error) {
	defer observeFailure(ctx, &err)
	ctx = unobserved(ctx)
	o, err := collect(options)
	if err != nil {
		return nil, err
	}
	if !o.hasTTL {
		o.ttl = time.Minute
	}
	if o.wait > waitMax {
		o.wait = waitMax // only waits under a session may exceed waitMax
	}

	// A renewed hold may belong to a dead process. One with a fixed time is meant to stay.
	limit := o.wait + expiryMargin
	if !o.isFixed {
		limit += o.ttl
	}

	var reservation *Reservation
	w := write{isUnfenced: o.isUnfenced || !lacksKey(o.fields)}
	send := func(locks []Fields) (err error) {
		reservation, err = c.reserve(ctx, pool, quantity, locks, o)
		return err
	}
	err = retryWhileInFlight(ctx, limit, func() error { return w.send(ctx, c, send) })
	return reservation, err
}

// retryWhileInFlight repeats a call while another reservation with its key is open.
func retryWhileInFlight(ctx context.Context, limit time.Duration, call func() error) error {
	deadline := time.Now().Add(limit)
	for {
		err := call()
		var refused *RefusedError
		isInFlight := errors.As(err, &refused) && refused.Code == ErrInFlight
		if !isInFlight || time.Now().After(deadline) {
			return err
		}

		pause := min(max(refused.RetryAfter, pauseMin), time.Until(deadline))
		if !sleep(ctx, pause) {
			return errors.Join(err, ctx.Err())
		}
	}
}

// reserve makes one call to reserve units, and starts renewing the hold if it needs that.
func (c *Client) reserve(
	ctx context.Context, pool string, quantity int, locks []Fields, o options,
) (*Reservation, error) {
	handler := handlerOf(ctx)
	if err := handler.check(); err != nil {
		return nil, err
	}

	var reply struct {
		ID        uint64 `json:"id,string"`
		Token     uint64 `json:"token,string"`
		Hold      int64  `json:"hold_ms,string"`
		Waited    int64  `json:"waited_ms,string"`
		EffectKey string `json:"effect_key"`
		Confirmed bool
	}
	body := o.fields.with(Fields{"pool": pool, "quantity": quantity, "hold_ms": o.ttl.Milliseconds()})
	var sent time.Duration
	reserve := request{call: "reservations:reserve", body: withLocks(body, locks), leaseStart: &sent}
	life := context.WithoutCancel(ctx)
	withdraw := func(ctx context.Context, r request) error { return c.cancelWait(ctx, pool, r) }
	if err := c.grant(ctx, life, reserve, o, &reply, withdraw); err != nil {
		return nil, withCallName("reserve", err)
	}

	r := &Reservation{
		client:       c,
		pool:         pool,
		quantity:     quantity,
		effectKey:    reply.EffectKey,
		id:           reply.ID,
		token:        reply.Token,
		stopRenewals: func() {},
		lease:        &workLease{handler: handler, ttl: millis(reply.Hold), sent: sent + millis(reply.Waited)},
	}
	r.key, _ = o.fields["key"].(string)
	r.isConfirmed.Store(reply.Confirmed)
	if !reply.Confirmed {
		r.closeHold = handler.openHold()
	}

	// A handler that was abandoned during the wait must not keep the units.
	if err := handler.check(); err != nil {
		r.Cancel(ctx)
		return nil, err
	}

	if !reply.Confirmed && !o.isFixed {
		if err := r.startRenewals(ctx, life); err != nil {
			cleanUpBriefly(func() { r.Cancel(life) })
			return nil, fmt.Errorf("tenure: %w: the hold was not renewed in time: %w", ErrLost, err)
		}
	}
	return r, nil
}

// startRenewals renews a new hold until the work of ctx ends, or r is garbage collected. life is
// ctx without its cancellation.
func (r *Reservation) startRenewals(ctx, life context.Context) error {
	c := r.client
	ttl := r.lease.ttl
	extension := r.ref().with(Fields{"hold_ms": ttl.Milliseconds()})

	// If the response has waited for the end of an outage, only a renewal proves that the hold lives.
	if bootTime()-r.lease.sent > ttl*2/3 {
		renewal := request{call: "reservations:extend", body: extension, leaseStart: &r.lease.sent}
		if err := c.do(ctx, renewal, nil); err != nil {
			return err
		}
	}

	// The renewals must not refer to r, or it would never be collected.
	renew := func(timeout time.Duration) (time.Duration, error) {
		return ttl, c.once(life, timeout, c.renewals, "reservations:extend", extension, nil)
	}
	stop := r.lease.keep(workLifetime(ctx), renew, func(error) {})

	// A hold that is given up without a decision may be a paid seat whose Confirm was forgotten.
	pool, key, lease := r.pool, r.key, r.lease
	var isSettled atomic.Bool
	giveUp := func() {
		if !lease.isReporting.Load() && !isSettled.Swap(true) {
			c.log.Warn("tenure: a reservation has ended without Confirm or Cancel, so its units will be free again",
				"pool", pool, "key", key)
		}
	}
	unregister := context.AfterFunc(unobserved(workLifetime(ctx)), func() { time.AfterFunc(decisionMargin, giveUp) })

	r.stopRenewals = func() {
		isSettled.Store(true)
		unregister()
		stop()
	}
	runtime.AddCleanup(r, func(stop func()) {
		giveUp()
		stop()
	}, r.stopRenewals)
	return nil
}

// cancelWait leaves the queue of a pool, and cancels the reservation if it was already granted.
func (c *Client) cancelWait(ctx context.Context, pool string, r request) error {
	var reply struct {
		Waits int `json:"waits,string"`
	}
	err := c.Change(ctx, "reservations:cancel-wait", Fields{"pool": pool, "reserve": r.id}, &reply)
	if err != nil || reply.Waits > 0 {
		return err
	}

	// The request no longer waits, so a retry with the same id returns its outcome at once. If the
	// request had not arrived before, the retry waits, and the next call of cancelWait ends that.
	var hold struct {
		ID, Token string
		Confirmed bool
	}
	r.maxWait = 0
	r.tryTime = 0
	retrying, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	err = c.do(retrying, r, &hold)
	if hold.Confirmed || errors.Is(err, ErrInFlight) {
		return nil // the units belong to another call with this key
	}
	if err != nil {
		return err
	}

	return c.Change(ctx, "reservations:cancel", Fields{"pool": pool, "id": hold.ID, "token": hold.Token}, nil)
}

// Token is the fencing token of the hold.
func (r *Reservation) Token() uint64 { return r.token }

// EffectKey is the idempotency key for a payment provider. It is the same for every reservation
// with this pool and IdempotencyKey, and empty without one.
func (r *Reservation) EffectKey() string { return r.effectKey }

// Confirmed reports whether this reservation, or an earlier one with its key, has been confirmed.
// Check, Confirm and Cancel then do nothing.
func (r *Reservation) Confirmed() bool { return r.isConfirmed.Load() }

// Check returns ErrLost if the hold has ended, or may have. It reads the clock.
func (r *Reservation) Check() error {
	if r.Confirmed() {
		return nil
	}
	return cmp.Or(r.lease.handler.check(), r.lease.check())
}

// Confirm takes the units out of the pool, even after ctx has ended. If the hold has expired, it
// returns ErrFenced: another caller may have reserved the units.
//
// It retries until a server responds. After an hour, or the client's Timeout after the end of ctx,
// it returns ErrUnknown and continues in the background.
func (r *Reservation) Confirm(ctx context.Context) error {
	if r.Confirmed() {
		return nil
	}
	// After this refusal, a deferred Cancel must still release the hold.
	if err := callContextOf(ctx).scope.admitCall("reservations:confirm", r.ref()); err != nil {
		return err
	}

	defer r.closeHold()
	r.isConfirming.Store(true)
	r.lease.isReporting.Store(true)

	c := r.client
	// All tries share an id, which the server remembers for longer than a confirmed hold.
	id, done := c.changeIDs.begin()
	body := r.ref()
	if r.key != "" {
		// With the key, the server recognises the sale even after it has forgotten the hold.
		body = body.with(Fields{"key": r.key, "quantity": r.quantity})
	}
	confirm := func(ctx context.Context) error {
		err := c.do(unscoped(ctx), request{call: "reservations:confirm", body: body, id: &id}, nil)
		if err == nil {
			r.isConfirmed.Store(true)
		}
		return err
	}
	return r.deliver(ctx, "confirm", confirm, func() {
		done()
		r.stopRenewals()
	})
}

// deliver is [Client.deliver], but waits for the client's Timeout after the end of ctx.
func (r *Reservation) deliver(
	ctx context.Context, call string, report func(context.Context) error, finished func(),
) error {
	waiting, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	unregister := context.AfterFunc(unobserved(ctx), func() { time.AfterFunc(r.client.timeout, cancel) })
	defer unregister()

	return r.client.deliver(waiting, call, r.pool, report, finished)
}

// Cancel returns the units to the pool, even after ctx has ended. After Confirm it does nothing,
// so it can be deferred. This is true even if Confirm has failed, because the units may have been
// paid for.
func (r *Reservation) Cancel(ctx context.Context) error {
	if r.isConfirming.Load() || r.Confirmed() {
		return nil
	}
	r.stopRenewals()
	r.closeHold()
	r.lease.end(fmt.Errorf("tenure: %w: the reservation of %q was released", ErrLost, r.pool))

	ctx, cancel := r.client.releaseContext(ctx)
	defer cancel()
	return r.client.Change(ctx, "reservations:cancel", r.ref(), nil)
}

// GiveBack returns confirmed units to the pool, as after a refund, even after ctx has ended. A
// repeat changes nothing. Before Confirm, it is Cancel. It returns ErrInvalid without an
// IdempotencyKey, and ErrNotFound if the confirmation has not arrived. It retries like Confirm.
func (r *Reservation) GiveBack(ctx context.Context) error {
	if r.key == "" {
		return invalid("GiveBack needs a key: pass tenure.IdempotencyKey to Reserve")
	}
	if !r.isConfirming.Load() && !r.Confirmed() {
		return r.Cancel(ctx)
	}

	body := Fields{"name": r.pool, "quantity": r.quantity, "key": r.key}
	giveBack := func(ctx context.Context) error { return r.client.Change(ctx, "pools:return", body, nil) }
	return r.deliver(ctx, "give back", giveBack, func() {})
}

func (r *Reservation) ref() Fields { return Fields{"pool": r.pool, "id": r.id, "token": r.token} }

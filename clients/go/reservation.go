package tenure

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"
)

// Reservation holds units of a pool for a limited time, such as seats while their buyer pays.
type Reservation struct {
	client    *Client
	pool      string
	id, token uint64
	deadline  time.Duration // end of the hold, as a bootTime value
	confirmed atomic.Bool   // Confirm was called, even if it failed
}

// CreatePool creates a pool of equal units. If the name is taken, it returns ErrConflict.
func (c *Client) CreatePool(ctx context.Context, name string, capacity int) error {
	return c.Change(ctx, "pools:create", Fields{"name": name, "capacity": capacity}, nil)
}

// Reserve takes units of a pool. They return to the pool after the TTL, unless Confirm is called
// before. If too few are left, Reserve returns ErrHeld at once, or waits as long as Wait allows.
func (c *Client) Reserve(
	ctx context.Context, pool string, quantity int, options ...ReserveOption,
) (*Reservation, error) {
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
	var reply struct {
		ID     uint64 `json:"id,string"`
		Token  uint64 `json:"token,string"`
		Hold   int64  `json:"hold_ms,string"`
		Waited int64  `json:"waited_ms,string"`
	}
	body := Fields{"pool": pool, "quantity": quantity, "hold_ms": o.ttl.Milliseconds()}
	sent := bootTime()
	life := context.WithoutCancel(ctx)
	err = c.grant(ctx, life, "reservations:reserve", body, o, &reply, func(ctx context.Context, r request) error {
		return c.cancelWait(ctx, pool, r)
	})
	if err != nil {
		return nil, withCallName("reserve", err)
	}
	deadline := sent + millis(reply.Waited) + usable(millis(reply.Hold))
	return &Reservation{client: c, pool: pool, id: reply.ID, token: reply.Token, deadline: deadline}, nil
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
	var hold struct{ ID, Token string }
	r.maxWait, r.tryTime = 0, 0
	retrying, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	if err := c.do(retrying, r, &hold); err != nil {
		return err
	}
	return c.Change(ctx, "reservations:cancel", Fields{"pool": pool, "id": hold.ID, "token": hold.Token}, nil)
}

// Token is the fencing token of the hold.
func (r *Reservation) Token() uint64 { return r.token }

// Check returns ErrLost once the hold has ended, or may have.
func (r *Reservation) Check() error {
	if bootTime() >= r.deadline {
		return fmt.Errorf("tenure: %w: the reservation of %q was not confirmed in time", ErrLost, r.pool)
	}
	return nil
}

// Confirm takes the units out of the pool permanently, even after ctx has ended. If the TTL has
// passed, it returns ErrFenced: another caller may have reserved the units.
func (r *Reservation) Confirm(ctx context.Context) error {
	r.confirmed.Store(true)
	ctx, cancel := r.client.detachedContext(ctx)
	defer cancel()
	return r.settle(ctx, "reservations:confirm")
}

// Release returns the units to the pool, even after ctx has ended. After Confirm it does nothing,
// so it can be deferred. This is true even if Confirm has failed, because the units may have been
// paid for.
func (r *Reservation) Release(ctx context.Context) error {
	if r.confirmed.Load() {
		return nil
	}
	ctx, cancel := r.client.releaseContext(ctx)
	defer cancel()
	return r.settle(ctx, "reservations:cancel")
}

func (r *Reservation) settle(ctx context.Context, call string) error {
	return r.client.Change(ctx, call, Fields{"pool": r.pool, "id": r.id, "token": r.token}, nil)
}

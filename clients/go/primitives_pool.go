package tenure

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"
)

// takeWait is how long Take waits while a hold has its key, or earlier callers wait.
const takeWait = 20 * time.Second

// ReservationInfo is a hold or a sale, as any process can read it by its key.
type ReservationInfo struct {
	Key       string        // as given to Reserve or Take
	State     string        // held, confirmed, or returned once all of its units were given back
	Quantity  int           // the number of units that were reserved
	Returned  int           // how many of them were given back
	Remaining time.Duration // until the hold expires, or the key of the sale is forgotten
	EffectKey string        // the idempotency key for a payment provider, as in Reservation
}

// Sales describes the confirmed units of a pool.
type Sales struct {
	Listed   []ReservationInfo // the sales whose keys are kept, including those that were given back
	Unlisted int               // the number of confirmed units without a kept key
}

// Pool is a set of equal units that can be reserved, such as seats.
type Pool struct {
	client *Client
	name   string
}

// Pool returns the pool with this name, which need not exist yet.
func (c *Client) Pool(name string) Pool { return Pool{c, name} }

// Create creates the pool with size units. If the name is taken, it returns ErrConflict, unless it
// has the option IfAbsent. KeyRetention sets how long the keys of its sales are kept.
func (p Pool) Create(ctx context.Context, size int, options ...PoolOption) error {
	o, err := collect(options)
	if err != nil {
		return err
	}
	return p.client.Change(ctx, "pools:create", o.fields.with(Fields{"name": p.name, "capacity": size}), nil)
}

// IfAbsent lets Create succeed if the pool exists, so that every process can call it at its start.
// The pool keeps its size, and takes the KeyRetention if there is one.
func IfAbsent() PoolOption { return ifAbsent{} }

type ifAbsent struct{}

func (ifAbsent) apply(o *options) error {
	o.fields["if_absent"] = true
	return nil
}

func (ifAbsent) forPool() {}

// Resize sets the total number of units. It returns ErrConflict if more are held or confirmed.
func (p Pool) Resize(ctx context.Context, size int) error {
	return p.client.Change(ctx, "pools:resize", Fields{"name": p.name, "capacity": size}, nil)
}

// Restock adds units to the pool, or returns ErrNotFound if it does not exist. Each call adds them
// again, so use GiveBack to return the units of an order.
func (p Pool) Restock(ctx context.Context, quantity int) error {
	return p.client.Change(ctx, "pools:restock", Fields{"name": p.name, "quantity": quantity}, nil)
}

// Available returns how many units are free now, or ErrNotFound if the pool does not exist.
func (p Pool) Available(ctx context.Context) (int, error) {
	var reply struct {
		Pool struct {
			Available int `json:"available,string"`
		}
	}
	err := p.client.Read(ctx, "pools:get", Fields{"name": p.name}, &reply)
	return reply.Pool.Available, err
}

// Take takes units out of the pool, once for each key, such as an order id. It returns true if the
// key has its units, even from an earlier call. It returns false if too few are free, and
// ErrConflict if the key has given its units back. After another error, repeat the call.
//
// While a hold has the same key, or earlier callers wait for the free units, Take waits for up to
// 20 s, and then returns ErrInFlight.
func (p Pool) Take(ctx context.Context, key Key, quantity int, options ...TakeOption) (_ bool, err error) {
	defer observeFailure(ctx, &err)
	ctx = unobserved(ctx)
	o, err := collect(options)
	if err != nil {
		return false, err
	}
	text, err := KeyText(key)
	if err != nil {
		return false, err
	}

	body := o.fields.with(Fields{"pool": p.name, "quantity": quantity, "key": text, "confirm": true})
	err = retryWhileInFlight(ctx, takeWait, func() error {
		if err := handlerOf(ctx).check(); err != nil {
			return err
		}
		return p.client.Change(ctx, "reservations:reserve", body, nil)
	})
	// Unless a conflict is about the key, it says that the whole pool is too small.
	if isAny(err, ErrHeld, ErrConflict) && refusedState(err) == "" {
		return false, nil
	}
	return err == nil, withCallName("take", err)
}

// Reservation reads the hold or the sale that has this key. It returns ErrNotFound if there is
// neither.
func (p Pool) Reservation(ctx context.Context, key Key) (ReservationInfo, error) {
	text, err := KeyText(key)
	if err != nil {
		return ReservationInfo{}, err
	}
	var reply struct{ Reservation keyedReservation }
	err = p.client.Read(ctx, "reservations:get", Fields{"pool": p.name, "key": text}, &reply)
	return reply.Reservation.info(), err
}

// Confirm confirms the hold that has this key, whichever process has reserved it. A repeat succeeds
// for as long as the key is kept. It returns ErrNotFound if there is no hold, ErrMismatch if the
// hold has another quantity, and ErrConflict if the units were given back.
func (p Pool) Confirm(ctx context.Context, key Key, quantity int) error {
	return p.changeKey(ctx, "reservations:confirm", key, Fields{"pool": p.name, "quantity": quantity})
}

// Cancel cancels the hold that has this key, if there is one. It returns ErrFenced if the hold is
// confirmed.
func (p Pool) Cancel(ctx context.Context, key Key) error {
	return p.changeKey(ctx, "reservations:cancel", key, Fields{"pool": p.name})
}

// Extend makes the hold that has this key last at least ttl from now. It returns ErrNotFound if
// there is no hold, and ErrFenced if it is confirmed.
func (p Pool) Extend[D Duration](ctx context.Context, key Key, ttl D) error {
	if err := checkUnit("Extend", ttl); err != nil {
		return err
	}
	return p.changeKey(ctx, "reservations:extend", key, Fields{"pool": p.name, "hold_ms": wholeMillis(ttl)})
}

// GiveBack returns whatever is left of the sale that has this key. quantity is that of the whole
// sale. A repeat changes nothing. It returns ErrNotFound if the key has taken no units, or if its
// retention has passed.
func (p Pool) GiveBack(ctx context.Context, key Key, quantity int) error {
	return p.changeKey(ctx, "pools:return", key, Fields{"name": p.name, "quantity": quantity})
}

// GiveBackPart returns quantity units of a sale, once for each refund, such as the id of a credit
// note. It returns ErrConflict if fewer units are left, and ErrNotFound like GiveBack.
func (p Pool) GiveBackPart(ctx context.Context, key Key, quantity int, refund Key) error {
	id, err := KeyText(refund)
	if err != nil {
		return err
	}
	return p.changeKey(ctx, "pools:return", key, Fields{"name": p.name, "quantity": quantity, "refund": id})
}

// Sales lists all sales whose keys are still kept, sorted by key.
func (p Pool) Sales(ctx context.Context) (Sales, error) {
	var listed []ReservationInfo
	for after := ""; ; {
		var page struct {
			Sales    []keyedReservation
			Next     string
			Unlisted int `json:"unlisted,string"`
		}
		if err := p.client.Read(ctx, "pools:sales", Fields{"name": p.name, "limit": 1000, "after": after}, &page); err != nil {
			return Sales{}, err
		}
		for _, sale := range page.Sales {
			listed = append(listed, sale.info())
		}

		if page.Next == "" {
			slices.SortFunc(listed, func(a, b ReservationInfo) int { return cmp.Compare(a.Key, b.Key) })
			return Sales{Listed: listed, Unlisted: page.Unlisted}, nil
		}
		after = page.Next
	}
}

func (p Pool) changeKey(ctx context.Context, call string, key Key, body Fields) error {
	text, err := KeyText(key)
	if err != nil {
		return err
	}
	return p.client.Change(ctx, call, body.with(Fields{"key": text}), nil)
}

// refusedState returns the fact `state` of a refusal, or "" if it has none.
func refusedState(err error) string {
	if refused, ok := errors.AsType[*RefusedError](err); ok {
		return refused.Facts["state"]
	}
	return ""
}

// keyedReservation is a ReservationInfo as the server sends it.
type keyedReservation struct {
	Key, State string
	Quantity   int    `json:"quantity,string"`
	Returned   int    `json:"returned,string"`
	Remaining  int64  `json:"remaining_ms,string"`
	EffectKey  string `json:"effect_key"`
}

func (k keyedReservation) info() ReservationInfo {
	return ReservationInfo{k.Key, k.State, k.Quantity, k.Returned, millis(k.Remaining), k.EffectKey}
}

package tenure

import (
	"context"
	"reflect"
	"slices"
	"time"
)

// Transaction has conditions and changes that are applied in one step, or not at all.
//
//	won, err := client.Transaction().
//		If(tenure.KeyAbsent("seat/12")).
//		Then(tenure.OpPut("seat/12", "ann"), tenure.OpAdd(client.Counter("sold"), 1)).
//		Commit(ctx)
type Transaction struct {
	client *Client
	body   Fields
	locks  []*Lock
	err    error
}

// Condition is a condition of a transaction.
type Condition Fields

// Op is a change in a transaction.
type Op Fields

// Transaction begins a transaction.
func (c *Client) Transaction() *Transaction { return &Transaction{client: c, body: Fields{}} }

// If adds conditions. If all of them hold, Then runs, and otherwise Else.
func (t *Transaction) If(all ...Condition) *Transaction { return t.add("compares", list(all)) }

// Require adds locks that this process must hold. Otherwise the whole transaction is refused with
// ErrFenced, or with ErrLost before it is sent.
func (t *Transaction) Require(locks ...*Lock) *Transaction {
	for _, lock := range locks {
		if err := lock.Check(); err != nil {
			t.err = err
		}
	}
	t.locks = append(t.locks, locks...)
	return t
}

// Then adds changes.
func (t *Transaction) Then(all ...Op) *Transaction { return t.add("then", list(all)) }

// Else adds the changes that run if a condition does not hold.
func (t *Transaction) Else(all ...Op) *Transaction { return t.add("otherwise", list(all)) }

// Commit runs the transaction, and returns whether the conditions held. It is fenced like a Put.
func (t *Transaction) Commit(ctx context.Context, options ...FenceOption) (held bool, err error) {
	if t.err != nil {
		return false, t.err
	}
	w := write{body: t.client.traceContext(ctx).addToTxn(t.body), locks: slices.Clone(t.locks)}
	for _, option := range options {
		if err := option.applyTo(&w); err != nil {
			return false, err
		}
	}

	var reply struct{ Succeeded bool }
	err = w.send(ctx, t.client, func(locks []Fields) error {
		var requires []Fields
		for _, lock := range locks {
			requires = append(requires, Fields{"lock_held": lock})
		}
		return t.client.Change(ctx, "txn:run", w.body.with(Fields{"requires": requires}), &reply)
	})
	return reply.Succeeded, withCallName("commit", err)
}

func (t *Transaction) add(name string, more []Fields) *Transaction {
	known, _ := t.body[name].([]Fields)
	t.body[name] = append(known, more...)
	return t
}

func list[F ~map[string]any](all []F) []Fields {
	plain := make([]Fields, len(all))
	for i, one := range all {
		plain[i] = Fields(one)
	}
	return plain
}

// KeyIs requires that the key has this value.
func KeyIs(key, value string) Condition {
	return Condition{"key": Fields{}.set("key", []byte(key)).set("value", []byte(value))}
}

// KeyAbsent requires that the key does not exist.
func KeyAbsent(key string) Condition { return KeyAt(key, 0) }

// KeyAtRevision requires that the key still has this Revision of a Record, or for 0 does not exist.
func KeyAtRevision(key string, revision uint64) Condition {
	return Condition{"key": Fields{"mod_revision": revision}.set("key", []byte(key))}
}

// KeyAt is like KeyAtRevision for the Version, which starts at 1 again after a deletion.
func KeyAt(key string, version uint64) Condition {
	return Condition{"key": Fields{"version": version}.set("key", []byte(key))}
}

// CounterWithin requires that the counter is within these bounds.
func CounterWithin(counter Counter, bounds ...Bound) Condition {
	body := Fields{"name": counter.name}
	for _, bound := range bounds {
		bound(body)
	}
	return Condition{"counter": body}
}

// OpPut sets a key.
func OpPut(key, value string) Op {
	return Op{"put": Fields{}.set("key", []byte(key)).set("value", []byte(value))}
}

// OpDelete deletes a key.
func OpDelete(key string) Op { return Op{"delete": Fields{}.set("key", []byte(key))} }

// OpAdd adds to a counter. If the sum exceeds a bound, the whole transaction is refused.
func OpAdd(counter Counter, delta int64, bounds ...Bound) Op {
	return Op{"counter_add": counter.addition(delta, bounds)}
}

// OpEnqueue adds a job to a queue. The job carries the trace of the context passed to Commit.
func OpEnqueue(queue string, payload []byte, options ...JobOption) Op {
	job, err := newJob(payload, options)
	if err != nil {
		job = Fields{"key": invalidField{err}}
	}
	return Op{"job_enqueue": Fields{"queue": queue, "jobs": []Fields{job}}}
}

// invalidField makes Commit fail.
type invalidField struct{ err error }

func (i invalidField) MarshalText() ([]byte, error) { return nil, i.err }

// OpAck marks a job as done. The whole transaction is refused with ErrFenced if another worker has
// the job. The handler of a Worker that has committed this returns nil as usual.
func OpAck(job *Job) Op {
	return Op{"job_ack": Fields{"receipts": []Fields{{"id": job.ID, "token": job.Token}}}}
}

// OpOnce makes changes once: the first transaction with this key and [Scope] makes them, and for 30
// days later ones skip them. The rest of the transaction is carried out in any case.
func OpOnce(key Key, scope Scope, changes ...Op) Op { return opOnce(key, scope, Fields{}, changes) }

// OpOnceFor is OpOnce with another retention.
func OpOnceFor(retention Retention, key Key, scope Scope, changes ...Op) Op {
	if err := retention.check(); err != nil {
		return opOnce(key, scope, Fields{"retention_ms": invalidField{err}}, changes)
	}
	return opOnce(key, scope, Fields{"retention_ms": time.Duration(retention).Milliseconds()}, changes)
}

func opOnce(key Key, scope Scope, settings Fields, changes []Op) Op {
	record := settings.with(Fields{"key": checkedKey{key}, "scope": string(scope)})
	return Op{"once": Fields{"record": record, "ops": list(changes)}}
}

// checkedKey makes Commit fail if the key is invalid.
type checkedKey struct{ key Key }

func (c checkedKey) MarshalText() ([]byte, error) {
	text, err := keyText(reflect.ValueOf(c.key))
	return []byte(text), err
}

package tenure

import (
	"context"
	"errors"
	"math/rand/v2"
)

const (
	listTries   = 5
	updateTries = 100 // a key with more contention needs a lock
)

type header struct {
	Revision uint64 `json:"revision,string"`
}

// Get reads a key. It returns ErrNotFound if the key does not exist.
func (c *Client) Get(ctx context.Context, key string) (Record, error) {
	var reply struct{ Record Record }
	err := c.Read(ctx, "kv:get", Fields{}.set("key", []byte(key)), &reply)
	return reply.Record, err
}

// List reads all keys with this prefix, in order, all at the same revision. If that revision is
// compacted meanwhile, it starts again, and returns ErrCompacted after five tries.
func (c *Client) List(ctx context.Context, prefix string) ([]Record, error) {
	all, _, err := c.list(ctx, prefix)
	return all, err
}

func (c *Client) list(ctx context.Context, prefix string) (all []Record, revision uint64, err error) {
	first := Fields{"prefix": true}.set("key", []byte(prefix))
	for body, tries := first, 1; ; {
		var page struct {
			Header  header
			Records []Record
			Next    string
		}
		err := c.Read(ctx, "kv:range", body, &page)
		if errors.Is(err, ErrCompacted) && tries < listTries {
			all, body, tries = nil, first, tries+1
			continue
		}
		if err != nil {
			return nil, 0, err
		}
		if all == nil { // later headers have the current revision, not that of their records
			revision = page.Header.Revision
		}
		all = append(all, page.Records...)
		if page.Next == "" {
			return all, revision, nil
		}
		body = first.with(Fields{"resume": page.Next, "revision": revision})
	}
}

// Update replaces the value of a key with the result of change, and returns the revision of the
// write. If the key does not exist, change gets the zero Record. An error of change is returned.
//
// If another caller writes the key in the meantime, change runs again, so it must have no side
// effects. After 100 tries, Update returns ErrConflict. After ErrUnknown, the update was applied
// once or not at all. The write is fenced like a Put.
func (c *Client) Update(
	ctx context.Context, key string, change func(Record) (string, error), options ...FenceOption,
) (uint64, error) {
	if err := callContextOf(ctx).scope.admitCall(updateCall, Fields{"key": key}); err != nil {
		return 0, err
	}

	for tries := 1; ; tries++ {
		before, err := c.Get(ctx, key)
		if err != nil && !errors.Is(err, ErrNotFound) {
			return 0, err
		}
		value, err := change(before)
		if err != nil {
			return 0, err
		}
		conditions := []PutOption{IfRevision(before.Revision)}
		for _, option := range options {
			conditions = append(conditions, option)
		}
		revision, err := c.Put(ctx, key, value, conditions...)
		if !errors.Is(err, ErrConflict) || tries == updateTries {
			return revision, err
		}
		sleep(unobserved(ctx), rand.N(millis(10*int64(tries))))
	}
}

// Put sets a key and returns the revision of the change.
//
// If ctx comes from a lock's Context or from the work of RunAsLeader, the write is fenced: it
// requires that lock, as with RequireLock. This needs the same cluster and namespace.
func (c *Client) Put(ctx context.Context, key, value string, options ...PutOption) (uint64, error) {
	body := Fields{}.set("key", []byte(key)).set("value", []byte(value))
	var reply struct{ Header header }
	err := c.writeKey(ctx, "kv:put", body, options, &reply)
	return reply.Header.Revision, err
}

// Delete deletes a key. It succeeds even if the key does not exist. It is fenced like a Put.
func (c *Client) Delete(ctx context.Context, key string, options ...PutOption) error {
	return c.writeKey(ctx, "kv:delete", Fields{}.set("key", []byte(key)), options, nil)
}

func (c *Client) writeKey(ctx context.Context, call string, body Fields, options []PutOption, reply any) error {
	w := write{body: body}
	for _, option := range options {
		if err := option.applyTo(&w); err != nil {
			return err
		}
	}
	return w.change(ctx, c, call, reply)
}

// PutOption is an option of Put and Delete.
type PutOption interface{ applyTo(*write) error }

// FenceOption is an option of Put, Delete, Update and Commit: RequireLock or Unfenced.
type FenceOption interface {
	PutOption
	forFence()
}

type putOption func(*write) error

func (p putOption) applyTo(w *write) error { return p(w) }

type fenceOption struct{ putOption }

func (fenceOption) forFence() {}

// RequireLock refuses the change with ErrFenced unless this process still holds the lock. The
// server checks this in the same step, so a process that was frozen before its write changes
// nothing. If the client already knows that the lock is lost, it sends nothing and returns ErrLost.
//
// A write needs this option only if its context does not come from the lock.
func RequireLock(lock *Lock) FenceOption {
	return fenceOption{func(w *write) error {
		w.locks = append(w.locks, lock)
		return lock.Check()
	}}
}

func (UnfencedOption) applyTo(w *write) error {
	w.isUnfenced = true
	return nil
}

func (UnfencedOption) forFence() {}

// IfRevision refuses the change with ErrConflict unless the key has this Revision of a Record.
// Revision 0 means that the key does not exist.
func IfRevision(revision uint64) PutOption { return expect("mod_revision", revision) }

// IfVersion is like IfRevision for the Version, which starts at 1 again after a deletion. So use
// IfRevision to replace a value that you have read.
func IfVersion(version uint64) PutOption { return expect("version", version) }

func expect(field string, number uint64) PutOption {
	return putOption(func(w *write) error {
		if w.body["expect"] != nil {
			return invalid("a change takes only one IfRevision or IfVersion: use a Transaction for several conditions")
		}

		w.body["expect"] = Fields{field: number}
		if number == 0 {
			w.body["expect"] = Fields{"absent": true}
		}
		return nil
	})
}

// EndsWith deletes the key when the session ends.
func EndsWith(session *Session) PutOption {
	return putOption(func(w *write) error {
		w.body["session"] = session.id
		return session.noteKey()
	})
}

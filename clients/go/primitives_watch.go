package tenure

import (
	"context"
	"errors"
	"time"
)

// pollWait is how long one call of a watch waits for a change.
const pollWait = 5 * time.Second

// EventType says what happened to a key.
type EventType string

// The types of events.
const (
	EventPut    EventType = "put"    // the key was created or changed
	EventDelete EventType = "delete" // the key was deleted, by a call or by the end of its session
)

// WatchEvent is one change of one key.
type WatchEvent struct {
	Type   EventType // EventPut or EventDelete
	Record           // the new state; after a deletion, only Key and Revision
}

// WatchStart is where a watch begins. The default is the next change.
type WatchStart struct{ revision *uint64 }

// Existing begins with an EventPut for each key that exists, in the order of the keys.
func Existing() WatchStart { return WatchStart{} }

// FromRevision begins with the changes of this revision. Watch returns ErrCompacted if they are no
// longer stored, and ErrInvalid if the revision is later than the next one.
func FromRevision(revision uint64) WatchStart { return WatchStart{&revision} }

// Watch reports changes in order, without gaps or repeats, even across reconnects. It holds no
// resources between calls of Next, so it need not be closed. Goroutines cannot share it.
type Watch struct {
	client *Client
	body   Fields // the next poll
	events []WatchEvent
}

type pollReply struct {
	Events []struct {
		Type   string
		Record Record
	}
	Resume string
}

// Watch follows all keys with this prefix. It reports every change that is made after it has
// returned. More than one start is ErrInvalid.
func (c *Client) Watch(ctx context.Context, prefix string, start ...WatchStart) (*Watch, error) {
	w := &Watch{client: c, body: Fields{"prefix": true}.set("key", []byte(prefix))}
	first := Fields{"wait_ms": 0}
	switch {
	case len(start) == 0:
	case len(start) > 1:
		return nil, invalid("a watch has one start: use either Existing or FromRevision")
	case start[0] == Existing():
		all, revision, err := c.list(ctx, prefix)
		if err != nil {
			return nil, withCallName("watch", err)
		}
		for _, record := range all {
			w.events = append(w.events, WatchEvent{EventPut, record})
		}
		first["revision"] = revision + 1
	default:
		first["revision"] = *start[0].revision
	}
	var reply pollReply
	if err := c.Read(ctx, "watch:poll", w.body.with(first), &reply); err != nil {
		return nil, withCallName("watch", err)
	}
	w.body["wait_ms"] = pollWait.Milliseconds()
	w.advance(reply)
	return w, nil
}

// Next waits for the next change, even through an outage. If ctx ends, it returns the context's
// error, and can be called again.
//
// It returns ErrCompacted if changes were lost, because the history was compacted or the cluster
// was restored. Then discard what you know about the keys, and watch again with Existing.
func (w *Watch) Next(ctx context.Context) (WatchEvent, error) {
	c := w.client
	for failures := 0; len(w.events) == 0; {
		var reply pollReply
		err := c.once(unobserved(ctx), pollWait+c.timeout, c.waits, "watch:poll", w.body, &reply)
		switch {
		case err == nil:
			failures = 0
			w.advance(reply)
		case ctx.Err() != nil:
			return WatchEvent{}, ctx.Err()
		case isPermanent(err) || errors.Is(err, ErrCompacted):
			return WatchEvent{}, err
		default:
			if failures++; failures == len(c.endpoints)+1 {
				c.log.Warn("tenure: a watch cannot reach a server, and keeps trying", "prefix", w.body["key"], "error", err)
			}
			if failures > len(c.endpoints) {
				sleep(unobserved(ctx), pauseMax)
			}
		}
	}
	event := w.events[0]
	w.events = w.events[1:]
	return event, nil
}

func (w *Watch) advance(reply pollReply) {
	w.body["resume"] = reply.Resume
	for _, event := range reply.Events {
		switch event.Type {
		case "PUT":
			w.events = append(w.events, WatchEvent{EventPut, event.Record})
		case "DELETE":
			w.events = append(w.events, WatchEvent{EventDelete, event.Record})
		}
	}
}

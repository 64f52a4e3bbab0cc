package tenure

import (
	"context"
	"errors"
	"fmt"
)

// asCandidate makes the dashboard show the lock as an election.
var asCandidate = lockOption{"campaign": true}

// Leader waits until this process is the leader, or until ctx ends. A leader is the holder of a
// lock, and publishes a Value such as its address. Its Context therefore fences the writes of a
// former leader, and Release passes leadership to the next candidate.
//
// With Wait, Leader returns ErrHeld or ErrTimeoutWaiting if another process still leads after that
// time. Leader suits a program that exits at a loss. Other programs use RunAsLeader.
func (c *Client) Leader(ctx context.Context, name string, options ...LockOption) (*Lock, error) {
	return c.Lock(ctx, name, append([]LockOption{Forever, asCandidate}, options...)...)
}

// Publish replaces the Value of the lock.
func (l *Lock) Publish(ctx context.Context, value string) error {
	if err := l.Check(); err != nil {
		return err
	}
	return l.session.client.Change(ctx, "locks:publish", l.required().set("value", []byte(value)), nil)
}

// LeaderInfo describes the leader of an election.
type LeaderInfo struct {
	Value string // what the leader publishes, such as its address
	Token uint64 // its fencing token
}

// GetLeader returns the value that the leader publishes, and its token. It returns ErrNotFound if
// there is no leader.
func (c *Client) GetLeader(ctx context.Context, name string) (value string, token uint64, err error) {
	leader, err := readLeader(ctx, c.Read, name)
	if err != nil {
		return "", 0, err
	}
	if leader == nil {
		return "", 0, fmt.Errorf("tenure: %q has no leader (%w)", name, ErrNotFound)
	}
	return leader.Value, leader.Token, nil
}

// readLeader returns nil if there is no leader.
func readLeader(ctx context.Context, read readFunc, name string) (*LeaderInfo, error) {
	var reply struct {
		Lock struct {
			Holders []struct {
				Value      string
				ValueBytes []byte `json:"value_bytes"`
				Token      uint64 `json:"token,string"`
				Depth      int    // 0 if the lock was released, but its release delay has not ended
			}
		}
	}
	body := Fields{"name": name, "waiters_limit": 1, "events_limit": 0}
	if err := read(ctx, "locks:get", body, &reply); err != nil && !errors.Is(err, ErrNotFound) {
		return nil, err
	}

	for _, holder := range reply.Lock.Holders {
		if holder.Depth > 0 {
			return &LeaderInfo{either(holder.Value, holder.ValueBytes), holder.Token}, nil
		}
	}
	return nil, nil
}

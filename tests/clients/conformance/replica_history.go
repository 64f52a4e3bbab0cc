package main

// The safety check of -replicas. It trusts no client: the changes of the key and of the lock both
// come from the cluster, and their revisions say who held the lock at each write.

import (
	"cmp"
	"fmt"
	"slices"
)

// tokenChange is a write of a token into the key, or a change of the lock's holder. The token of a
// free lock is 0.
type tokenChange struct{ revision, token uint64 }

// writeHistory is what has been read and checked so far.
type writeHistory struct {
	holders   []tokenChange
	lastWrite tokenChange
}

// check reads the new writes, and returns an error if one of them was stale.
func (h *writeHistory) check(c *cluster) error {
	writes, err := readChanges(c, object{"key": writtenKey}, h.lastWrite.revision)
	if err != nil || len(writes) == 0 {
		return err
	}

	// The lock is read second, so its history covers all these writes.
	var known uint64
	if len(h.holders) > 0 {
		known = h.holders[len(h.holders)-1].revision
	}
	holders, err := readChanges(c, object{"kind": "lock", "name": electionName}, known)
	if err != nil {
		return err
	}
	h.holders = append(h.holders, holders...)

	for _, write := range writes {
		if err := h.add(write); err != nil {
			return err
		}
	}
	return nil
}

func (h *writeHistory) add(write tokenChange) error {
	var holder uint64
	next, _ := slices.BinarySearchFunc(h.holders, write.revision, func(change tokenChange, revision uint64) int {
		return cmp.Compare(change.revision, revision)
	})
	if next > 0 {
		holder = h.holders[next-1].token
	}

	if write.token != holder || write.token < h.lastWrite.token {
		return fmt.Errorf("a stale write was accepted: token %d at revision %d, when the lock had token %d, and the key %d",
			write.token, write.revision, holder, h.lastWrite.token)
	}
	h.lastWrite = write
	return nil
}

// readChanges returns the changes of a key or a lock after a revision.
func readChanges(c *cluster, watch object, after uint64) (changes []tokenChange, _ error) {
	watch["revision"], watch["wait_ms"] = after+1, 0
	for {
		var reply struct {
			Resume string
			Events []struct {
				Revision uint64 `json:",string"`
				Record   struct {
					Value uint64 `json:",string"`
				}
				Facts struct {
					Token uint64 `json:",string"`
				}
			}
		}
		if err := c.call("watch:poll", watch, &reply); err != nil || len(reply.Events) == 0 {
			return changes, err
		}

		for _, event := range reply.Events {
			changes = append(changes, tokenChange{event.Revision, cmp.Or(event.Record.Value, event.Facts.Token)})
		}
		delete(watch, "revision")
		watch["resume"] = reply.Resume
	}
}

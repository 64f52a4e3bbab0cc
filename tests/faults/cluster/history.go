package main

import (
	"fmt"
	"slices"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// history contains all calls of the clients and their responses, with times from one monotonic
// clock.
type history struct {
	began time.Time

	mu     sync.Mutex
	ops    []op        // calls on registers
	stale  []staleRead // serializable reads, each from one member
	added  []addition  // keys that are written once
	holds  []hold      // periods as the owner of a mutex or as a leader
	counts []count     // writes to the register that only the owner of the mutex may change
	leases []leaseEvent
	events []event // events of watchers for the keys that are written once
}

type kind uint8

const (
	read kind = iota
	write
	swap   // write if the value is Expect
	remove // delete whatever is there
	take   // delete if the value is Expect
)

func (k kind) String() string { return [...]string{"read", "write", "swap", "remove", "take"}[k] }

type outcome uint8

const (
	acknowledged outcome = iota
	refused              // the server reported that nothing was done
	unknown
)

func (o outcome) String() string { return [...]string{"acknowledged", "refused", "unknown"}[o] }

// op is one call on one register. No value is written twice, and "" means that there is none.
type op struct {
	Client  int
	At      string // the called member, or "any"
	Key     string
	Kind    kind
	Expect  string
	Arg     string
	Call    int64
	Return  int64
	Outcome outcome
	Done    bool   // the compare of a conditional write or delete was true
	Got     string // the value before the call took effect
	GotRev  int64  // the mod_revision of Got; 0 without a value, or if it is unknown
	Rev     int64  // the revision in the header of the response
	Error   string
}

func (o op) String() string {
	return fmt.Sprintf("%.3f-%.3f s client %d at %s: %s %s expect=%q arg=%q %s done=%v got=%q@%d revision %d %s", float64(o.Call)/1e9, float64(o.Return)/1e9,
		o.Client, o.At, o.Kind, o.Key, o.Expect, o.Arg, o.Outcome, o.Done, o.Got, o.GotRev, o.Rev, o.Error)
}

// staleRead is a serializable read. It may be old, but not older than an earlier one from the same
// run of the member's process, and may only return values that were written.
type staleRead struct {
	At     int
	Life   int
	ID     uint64 // a rejoin starts a new member, possibly in the same process
	Key    string
	Got    string
	GotRev int64
	Rev    int64
	Call   int64
	Return int64
}

// addition is a write of a key that is written only once.
type addition struct {
	Key     string
	Outcome outcome
	Rev     int64
}

// event is an event that a watcher has received. They are in the order of their arrival.
type event struct {
	Watcher int
	At      string
	Key     string
	Rev     int64
}

// hold is a period during which a client considered itself the owner, based on its own view of its
// lease.
type hold struct {
	Name   string
	Client int
	Token  int64 // create revision of the owner's key
	From   int64
	Until  int64
}

// count is an increment of the register that the mutex protects. Its transaction only checks the
// ownership, so two simultaneous owners would write the same number.
type count struct {
	Number  int64
	Token   int64
	Outcome outcome
}

// leaseEvent is something that a client has done with a lease, or learned about it.
type leaseEvent struct {
	Lease  int64
	Kind   leaseEventKind
	Call   int64
	Return int64
	TTL    int64 // in seconds; set for the kinds granted and renewed
	How    string
}

type leaseEventKind uint8

const (
	granted   leaseEventKind = iota // granted or renewed: the lease lives for at least TTL, counted from Call
	gone                            // the server reported that the lease does not exist
	revoking                        // the client is revoking the lease
	abandoned                       // the lease is no longer renewed, so its key must disappear
)

func newHistory() *history { return &history{began: time.Now()} }

// now returns the time since the start, from the monotonic clock.
func (h *history) now() int64 { return int64(time.Since(h.began)) }

func record[T any](h *history, list *[]T, entry T) {
	h.mu.Lock()
	defer h.mu.Unlock()
	*list = append(*list, entry)
}

func (h *history) length() int {
	h.mu.Lock()
	defer h.mu.Unlock()
	return len(h.ops)
}

// copied returns a copy, so that the self-check can modify it.
func (h *history) copied() *history {
	h.mu.Lock()
	defer h.mu.Unlock()
	return &history{began: h.began, ops: slices.Clone(h.ops), stale: slices.Clone(h.stale), added: slices.Clone(h.added), holds: slices.Clone(h.holds),
		counts: slices.Clone(h.counts), leases: slices.Clone(h.leases),
		events: slices.Clone(h.events)}
}

func (h *history) summary() string {
	h.mu.Lock()
	defer h.mu.Unlock()
	outcomes, additions := [3]int{}, [3]int{}
	for _, o := range h.ops {
		outcomes[o.Outcome]++
	}
	for _, a := range h.added {
		additions[a.Outcome]++
	}
	ids := map[int64]bool{}
	for _, e := range h.leases {
		ids[e.Lease] = true
	}
	return fmt.Sprintf("register calls: %d acknowledged, %d refused, %d unknown; stale reads: %d; keys added: %d acknowledged, %d refused, %d unknown; owners: %d; guarded counts: %d; leases: %d; events: %d",
		outcomes[acknowledged], outcomes[refused], outcomes[unknown], len(h.stale), additions[acknowledged], additions[refused], additions[unknown], len(h.holds), len(h.counts), len(ids), len(h.events))
}

// classifyError derives the outcome of a change from its error. Only errors that the server returns
// before it proposes the change count as refused.
func classifyError(err error) outcome {
	switch rpctypes.ErrorDesc(err) {
	case "etcdserver: no leader", "etcdserver: too many requests", "etcdserver: mvcc: database space exceeded", "etcdserver: request is too large":
		return refused
	}
	return unknown
}

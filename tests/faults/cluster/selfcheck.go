package main

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"tenure.dev/tests/harness/launch"
)

// mutation modifies a correct history, or the data of the members, in one small way that no correct
// cluster can cause. It returns false if the history has nothing to modify.
type mutation struct {
	name  string
	found string // the check that must detect it
	spoil func(*history, *finalState) bool
}

func mutations() []mutation {
	return []mutation{
		{"a read returns the value before the last acknowledged write", byRegisters, func(h *history, _ *finalState) bool {
			return change(h.ops, func(o *op) bool {
				if o.Kind != read || o.Outcome != acknowledged {
					return false
				}
				for _, w := range h.ops {
					if w.Kind == write && w.Outcome == acknowledged && w.Key == o.Key && w.Return < o.Call && w.Arg == o.Got && w.Got != "" {
						o.Got, o.GotRev = w.Got, w.GotRev
						return true
					}
				}
				return false
			})
		}},
		{"an acknowledged write of a register was never made", byRegisters, func(h *history, _ *finalState) bool {
			seen := observed(h)
			for i, o := range h.ops {
				if o.Kind == write && o.Outcome == acknowledged && seen[o.Arg] {
					h.ops = slices.Delete(h.ops, i, i+1)
					return true
				}
			}
			return false
		}},
		{"the last read misses an acknowledged write", byRegisters, func(h *history, _ *finalState) bool {
			// A deletion with an unknown outcome may take effect at any time, so skip keys that
			// have one.
			open := map[string]bool{}
			for _, o := range h.ops {
				open[o.Key] = open[o.Key] || o.Outcome != acknowledged
			}
			return change(h.ops, func(o *op) bool {
				if o.Client != -1 || o.Got == "" || open[o.Key] {
					return false
				}
				o.Got, o.GotRev = "", 0
				return true
			})
		}},
		{"two swaps from one value succeed", byRegisters, func(h *history, _ *finalState) bool {
			return change(h.ops, func(o *op) bool {
				if o.Kind != swap || o.Outcome != acknowledged || o.Done || o.Got == "" {
					return false
				}
				o.Done, o.Got = true, o.Expect
				return true
			})
		}},
		{"a read returns half of a transaction", byRegisters, func(h *history, _ *finalState) bool {
			return change(h.ops, func(o *op) bool {
				if o.Key[:4] != "pair" || o.Kind != read || o.Got == "" {
					return false
				}
				o.Got = "half a transaction"
				return true
			})
		}},
		{"a write with an unknown outcome takes effect twice", byRegisters, func(h *history, _ *finalState) bool {
			for i, o := range h.ops {
				if o.Kind != write || o.Outcome != acknowledged || o.Got == "" {
					continue
				}
				// Add a read after this write that returns the value that the write replaced.
				late := o
				late.Kind, late.Arg, late.Call, late.Return, late.Got = read, "", o.Return+1, o.Return+2, o.Got
				for _, other := range h.ops {
					if other.Key == o.Key && other.Outcome == acknowledged && other.Kind != read && other.Return > o.Call && other.Call < late.Return && other.Arg != o.Arg {
						late.Key = ""
					}
				}
				if late.Key != "" {
					h.ops = slices.Insert(h.ops, i+1, late)
					return true
				}
			}
			return false
		}},
		{"a read has an older revision than the write before it", byRevisions, func(h *history, _ *finalState) bool {
			first := h.ops[slices.IndexFunc(h.ops, func(o op) bool { return o.Outcome == acknowledged })]
			return change(h.ops, func(o *op) bool {
				if o.Kind != read || o.Outcome != acknowledged || o.Call <= first.Return {
					return false
				}
				o.Rev = first.Rev - 1
				return true
			})
		}},
		{"a write takes effect twice, so its value has two revisions", byContents, func(h *history, e *finalState) bool {
			return change(h.ops, func(o *op) bool {
				if o.Client != -1 || o.GotRev == 0 || o.Key[:3] != "reg" {
					return false
				}
				for _, image := range e.images {
					for i, kv := range image {
						if string(kv.Key) == o.Key {
							image[i] = proto.Clone(kv).(*mvccpb.KeyValue)
							image[i].ModRevision++
						}
					}
				}
				return true
			})
		}},
		{"a refused write is visible", byRefused, func(h *history, _ *finalState) bool {
			seen := observed(h)
			return change(h.ops, func(o *op) bool {
				if o.Kind != write || !seen[o.Arg] {
					return false
				}
				o.Outcome = refused
				return true
			})
		}},
		{"an acknowledged key is lost", byAdditions, func(h *history, e *finalState) bool {
			return loseOne(h, e)
		}},
		{"a stale read returns a value that was never written", byStale, func(h *history, _ *finalState) bool {
			return change(h.stale, func(s *staleRead) bool {
				s.Got = "never written"
				return true
			})
		}},
		{"a member goes back in time", byStale, func(h *history, _ *finalState) bool {
			s := h.stale[0]
			s.Call, s.Return, s.Rev, s.Got, s.GotRev = s.Return+1, s.Return+2, s.Rev-1, "", 0
			h.stale = append(h.stale, s)
			return true
		}},
		{"a second owner begins before the lease of the first one has ended", byHolds, func(h *history, _ *finalState) bool {
			for before, after := range successions(h) {
				h.holds[slices.Index(h.holds, before)].Until = after.From + 1
				return true
			}
			return false
		}},
		{"a token is issued twice", byTokens, func(h *history, _ *finalState) bool {
			for before, after := range successions(h) {
				h.holds[slices.Index(h.holds, after)].Token = before.Token
				return true
			}
			return false
		}},
		{"two owners write the same number", byCounts, func(h *history, _ *finalState) bool {
			again := h.counts[slices.IndexFunc(h.counts, isCounted)]
			again.Token++
			h.counts = append(h.counts, again)
			return true
		}},
		{"a lease that is renewed is reported as gone", byLeases, func(h *history, _ *finalState) bool {
			return change(h.leases, func(e *leaseEvent) bool {
				if e.Kind != granted || e.Return-e.Call > int64(time.Second) {
					return false
				}
				again := *e
				again.Kind, again.Return = gone, e.Return+1
				h.leases = append(h.leases, again)
				return true
			})
		}},
		{"an abandoned lease stays alive", byAbandoned, func(h *history, e *finalState) bool {
			if len(h.leases) == 0 || len(e.images[0]) == 0 {
				return false
			}
			kv := proto.Clone(e.images[0][0]).(*mvccpb.KeyValue)
			kv.Lease = h.leases[0].Lease
			e.images[0][0] = kv
			return true
		}},
		{"a watcher gets an event twice", byEvents, func(h *history, _ *finalState) bool {
			for i, e := range h.events {
				if e.Key != "" {
					h.events = slices.Insert(h.events, i, e)
					return true
				}
			}
			return false
		}},
		{"a watcher misses an event", byEvents, func(h *history, _ *finalState) bool {
			for i, e := range h.events {
				if e.Key != "" {
					h.events = slices.Delete(h.events, i, i+1)
					return true
				}
			}
			return false
		}},
		{"one member has lost a key", byImages, func(_ *history, e *finalState) bool {
			last := len(e.images) - 1
			e.images[last] = e.images[last][1:]
			return true
		}},
		{"one member has another value", byImages, func(_ *history, e *finalState) bool {
			kv := proto.Clone(e.images[1][0]).(*mvccpb.KeyValue)
			kv.Value = append(kv.Value, '!')
			e.images[1][0] = kv
			return true
		}},
	}
}

// change modifies the first entry for which f returns true.
func change[T any](list []T, f func(*T) bool) bool {
	for i := range list {
		if f(&list[i]) {
			return true
		}
	}
	return false
}

func loseOne(h *history, e *finalState) bool {
	for _, a := range h.added {
		if a.Outcome == acknowledged {
			for i := range e.images {
				e.images[i] = slices.DeleteFunc(e.images[i], func(kv *mvccpb.KeyValue) bool { return string(kv.Key) == a.Key })
			}
			return true
		}
	}
	return false
}

// selfcheck records the history of a short run in which the leader is killed. The checks must
// accept it, and must detect every modification. The checks that call members are tested where they
// must fail.
func (t *test) selfcheck() error {
	c := t.cluster
	t.history = newHistory()
	clients, err := startClients(c, t.history, t.o.seed)
	if err != nil {
		return err
	}
	defer clients.stop()
	n := &nemesis{test: t, cluster: c, clients: clients}
	if err := launch.Until(5*launch.Timeout, t.history.hasEnough); err != nil {
		return err
	}
	n.round("an unmodified history", faultNamed("kill -9 of the leader"))
	clients.stop()
	e, err := readFinalState(c, t.history)
	if err != nil {
		return err
	}
	evidence := filepath.Join(c.directory, "evidence")
	t.check("an unmodified history", firstProblem(checkHistory(t.history, e, evidence)))
	scratch := filepath.Join(c.directory, "spoiled")
	if err := os.MkdirAll(scratch, 0o755); err != nil {
		return err
	}
	for _, s := range mutations() {
		h, spoiled := t.history.copied(), e.copied()
		if !s.spoil(h, spoiled) {
			t.check("modified: "+s.name, errors.New("the history has nothing to modify"))
			continue
		}
		err := errors.New("no check has detected it")
		for _, v := range checkHistory(h, spoiled, scratch) {
			if v.name == s.found && v.err() != nil {
				err = nil
			}
		}
		if t.check("modified: "+s.name, err) {
			fmt.Println("ok   detected: " + s.name)
		}
	}
	t.checkLiveChecks(n)
	fmt.Println(t.history.summary())
	return nil
}

func isCounted(c count) bool { return c.Outcome == acknowledged }

// hasEnough returns nil when the history contains something for every mutation to modify.
func (h *history) hasEnough() error {
	h.mu.Lock()
	defer h.mu.Unlock()
	// One mutation needs a key that is no longer used, and whose calls were all acknowledged.
	open, isSettled := map[string]bool{}, false
	for _, o := range h.ops {
		open[o.Key] = open[o.Key] || o.Outcome != acknowledged
	}
	for _, o := range h.ops {
		isOld := (o.Call/int64(epoch)+1)*int64(epoch)+int64(callLimit) < h.now()
		isSettled = isSettled || isOld && o.Key[:4] == "pair" && o.Kind == write && !open[o.Key]
	}
	if !isSettled || len(h.ops) < 400 || len(h.stale) == 0 || len(h.holds) < 5 || len(h.events) < 50 || !slices.ContainsFunc(h.counts, isCounted) {
		return errors.New("the history is too short")
	}
	return nil
}

func firstProblem(verdicts []*verdict) error {
	for _, v := range verdicts {
		if err := v.err(); err != nil {
			return fmt.Errorf("%s: %w", v.name, err)
		}
	}
	return nil
}

func (e *finalState) copied() *finalState {
	images := make([][]*mvccpb.KeyValue, len(e.images))
	for i, image := range e.images {
		images[i] = slices.Clone(image)
	}
	return &finalState{revision: e.revision, images: images}
}

// checkLiveChecks tests the checks that call members, in situations where they must fail.
func (t *test) checkLiveChecks(n *nemesis) {
	c := t.cluster
	noticed := func(name string, yes bool) {
		var err error
		if !yes {
			err = errors.New("it was not detected")
		}
		if t.check(name, err) {
			fmt.Println("ok   detected: " + name)
		}
	}
	if _, err := c.progress(all(t.o.members), progressLimit); err != nil {
		t.check("the cluster is healthy", err)
		return
	}
	// The cluster is healthy, so five of the nine checks for refusals must fail: the writes and
	// reads of both waves, and /readyz.
	wrong := slices.DeleteFunc(n.refusals([]int{0}), func(a checkResult) bool { return a.err == nil })
	noticed("a healthy cluster does not refuse like a minority", len(wrong) == 5)
	if c.net != nil {
		wanted := noCuts(t.o.members)
		wanted.both(0, 1)
		noticed("the network is open where it should be blocked", c.net.verify(wanted, time.Second) != nil)
		err := c.net.set(wanted)
		noticed("the network is blocked where it should be open", err == nil && c.net.verify(noCuts(t.o.members), time.Second) != nil)
		_ = c.net.set(noCuts(t.o.members))
	}
	for _, m := range c.members[:t.o.members/2+1] {
		_ = m.Freeze()
	}
	_, err := c.anyProgress(all(t.o.members), 2*time.Second)
	noticed("a cluster without a majority makes no progress", err != nil)
	for _, m := range c.members[:t.o.members/2+1] {
		_ = m.Resume()
	}
	_ = syscall.Kill(c.members[0].Pid(), syscall.SIGKILL)
	<-c.members[0].Done()
	noticed("a member has exited", c.members[0].endedByItself())
}

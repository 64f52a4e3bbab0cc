package main

import (
	"context"
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/anishathalye/porcupine"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"tenure.dev/tests/harness/launch"
)

// finalState contains the data of the members after the last heal, when all abandoned leases must
// have ended.
type finalState struct {
	revision int64
	images   [][]*mvccpb.KeyValue // the data of each member at that revision, read from the member itself
}

// leaseGrace is how much longer than its TTL an abandoned lease may live after the last fault. A
// new leader gives it its whole TTL again, and ends it slightly late.
const leaseGrace = 5 * time.Second

// readFinalState waits until the abandoned leases have ended. It then reads every register as part
// of the history, and the data of each member.
func readFinalState(c *cluster, h *history) (*finalState, error) {
	if _, err := c.progress(all(len(c.members)), progressLimit); err != nil {
		return nil, err
	}
	// If a lease remains, checkAbandoned reports its keys.
	_ = launch.Until(launch.Limit(leaseTTL*time.Second+leaseGrace), func() error {
		return c.call(0, progressLimit, func(ctx context.Context, conn *grpc.ClientConn) error {
			list, err := pb.NewLeaseClient(conn).LeaseLeases(ctx, &pb.LeaseLeasesRequest{})
			if err == nil && len(list.Leases) > 0 {
				err = errors.New("leases remain")
			}
			return err
		})
	})
	e := &finalState{}
	if err := despiteElections(func() error { return c.readRegisters(h, e) }); err != nil {
		return nil, err
	}
	for i := range c.members {
		image, err := c.image(i, e.revision)
		if err != nil {
			return nil, fmt.Errorf("the state of %s: %w", c.members[i].Name, err)
		}
		e.images = append(e.images, image)
	}
	return e, nil
}

func (c *cluster) readRegisters(h *history, e *finalState) error {
	keys := map[string]bool{}
	for _, o := range h.ops {
		keys[o.Key] = true
	}
	return c.call(0, launch.Timeout, func(ctx context.Context, conn *grpc.ClientConn) error {
		kv := pb.NewKVClient(conn)
		sent := h.now()
		everything, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
		if err != nil {
			return err
		}
		e.revision = everything.Header.Revision
		there := map[string]*mvccpb.KeyValue{}
		for _, kv := range everything.Kvs {
			there[string(kv.Key)] = kv
		}
		for key := range keys {
			o := op{Client: -1, At: "n0", Key: key, Kind: read, Call: sent, Return: h.now(), Rev: e.revision}
			if strings.HasPrefix(key, "pair/") {
				left, right := there[key+"/left"], there[key+"/right"]
				if string(left.GetValue()) != string(right.GetValue()) {
					o.Got = fmt.Sprintf("half a transaction at the end: %q and %q", left.GetValue(), right.GetValue())
				} else {
					o.Got, o.GotRev = string(left.GetValue()), left.GetModRevision()
				}
			} else if kv := there[key]; kv != nil {
				o.Got, o.GotRev = string(kv.Value), kv.ModRevision
			}
			record(h, &h.ops, o)
		}
		return nil
	})
}

// image returns the data of one member at a revision, as soon as it has reached that revision.
func (c *cluster) image(index int, revision int64) (kvs []*mvccpb.KeyValue, err error) {
	err = launch.Until(progressLimit, func() error {
		return c.call(index, progressLimit, func(ctx context.Context, conn *grpc.ClientConn) error {
			response, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, Serializable: true, Revision: revision})
			if kvs = response.GetKvs(); err == nil && response.Header.Revision < revision {
				err = fmt.Errorf("it has not reached revision %d", revision)
			}
			return err
		})
	})
	return kvs, err
}

func (o *op) saw(kvs []*mvccpb.KeyValue) {
	if len(kvs) > 0 {
		o.Got, o.GotRev = string(kvs[0].Value), kvs[0].ModRevision
	}
}

// verdict is one check of the whole history.
type verdict struct {
	name     string
	problems []string
}

func (v *verdict) add(format string, args ...any) {
	v.problems = append(v.problems, fmt.Sprintf(format, args...))
}

func (v *verdict) err() error {
	if len(v.problems) == 0 {
		return nil
	}
	lines := v.problems[:min(len(v.problems), 8)]
	more := ""
	if len(v.problems) > len(lines) {
		more = fmt.Sprintf("\n  and %d more", len(v.problems)-len(lines))
	}
	return errors.New(strings.Join(lines, "\n  ") + more)
}

// The names of the checks.
const (
	byRegisters = "every register is linearizable (porcupine)"
	byRevisions = "revisions never go back"
	byContents  = "a value has one revision"
	byRefused   = "no refused change takes effect"
	byAdditions = "no acknowledged write is lost"
	byStale     = "stale reads return written values, and never go back at one member"
	byHolds     = "a name never has two owners"
	byTokens    = "tokens rise from owner to owner"
	byCounts    = "the register of the mutex counts without a gap"
	byLeases    = "no lease ends before its time"
	byAbandoned = "abandoned leases end"
	byEvents    = "watchers get every event once, in order"
	byImages    = "all members have the same data"
)

func checkHistory(h *history, e *finalState, evidence string) []*verdict {
	return []*verdict{
		checkRegisters(h, evidence), checkRevisions(h), checkContents(h, e), checkRefused(h, e), checkAdditions(h, e), checkStale(h),
		checkHolds(h), checkTokens(h), checkCounts(h, e), checkLeases(h), checkAbandoned(h, e), checkEvents(h, e), checkImages(e),
	}
}

// model is one register. No value is written twice, so the value alone is the state.
var model = porcupine.Model{
	Init: func() any { return "" },
	Step: func(state, input, output any) (bool, any) {
		there, in, out := state.(string), input.(op), output.(op)
		known := out.Outcome == acknowledged
		switch in.Kind {
		case read:
			return there == out.Got, there
		case write:
			return !known || there == out.Got, in.Arg
		case remove:
			return !known || there == out.Got, ""
		}
		holds := there == in.Expect
		if known && (holds != out.Done || there != out.Got) {
			return false, there
		}
		if holds {
			return true, in.Arg // Arg is "" for a conditional delete (take)
		}
		return true, there
	},
	DescribeOperation: func(input, output any) string { return output.(op).String() },
	DescribeState:     func(state any) string { return fmt.Sprintf("%q", state) },
}

// observed returns every value that a client has read.
func observed(h *history) map[string]bool {
	seen := map[string]bool{}
	for _, o := range h.ops {
		if o.Outcome == acknowledged {
			seen[o.Got] = true
		}
	}
	for _, s := range h.stale {
		seen[s.Got] = true
	}
	return seen
}

// checkerInput returns the calls on one register for the checker. Calls with an unknown outcome may
// take effect at any later time, or never. An unknown write whose value was never read is left out.
// Every acknowledged change returns the value that it has replaced. So if the history is
// linearizable with that write, it is linearizable without it, too.
func checkerInput(ops []op, seen map[string]bool) []porcupine.Operation {
	var list []porcupine.Operation
	for i, o := range ops {
		finalState := o.Return
		switch {
		case o.Outcome == refused, o.Outcome == unknown && o.Kind == read:
			continue
		case o.Outcome == unknown && (o.Kind == write || o.Kind == swap) && !seen[o.Arg]:
			continue
		case o.Outcome == unknown:
			finalState = math.MaxInt64
		}
		list = append(list, porcupine.Operation{ClientId: i, Input: o, Call: o.Call, Output: o, Return: finalState})
	}
	return list
}

func checkRegisters(h *history, evidence string) *verdict {
	v := &verdict{name: byRegisters}
	registers := map[string][]op{}
	for _, o := range h.ops {
		registers[o.Key] = append(registers[o.Key], o)
	}
	seen := observed(h)
	for key, ops := range registers {
		list := checkerInput(ops, seen)
		switch porcupine.CheckOperationsTimeout(model, list, 5*time.Minute) {
		case porcupine.Ok:
			continue
		case porcupine.Unknown:
			v.add("%s: the checker has no result after 5 min for %d calls", key, len(list))
			continue
		}
		v.add("%s is not linearizable: %s", key, explain(list, ops, filepath.Join(evidence, strings.ReplaceAll(key, "/", "_"))))
	}
	return v
}

// explain returns the calls around the point where no valid order was found. It also writes the
// whole history and a picture to files.
func explain(list []porcupine.Operation, ops []op, file string) string {
	var story strings.Builder
	for _, o := range ops {
		fmt.Fprintln(&story, o)
	}
	_ = os.WriteFile(file+".txt", []byte(story.String()), 0o644)
	_, info := porcupine.CheckOperationsVerbose(model, list, 10*time.Second)
	_ = porcupine.VisualizePath(model, info, file+".html")
	// The longest partial linearizations end just before the call that cannot be linearized.
	reached := 0
	for _, partition := range info.PartialLinearizations() {
		for _, order := range partition {
			reached = max(reached, len(order))
		}
	}
	slices.SortFunc(list, func(a, b porcupine.Operation) int { return int(a.Return/1000 - b.Return/1000) })
	var lines []string
	for i, o := range list {
		if i >= reached-3 && i <= reached+2 {
			lines = append(lines, fmt.Sprint(o.Output))
		}
	}
	return fmt.Sprintf("%d of %d calls have a valid order, then:\n    %s", reached, len(list), strings.Join(lines, "\n    "))
}

// checkRevisions: a response never has a lower revision than a response that came before its call
// was sent, even at another member.
func checkRevisions(h *history) *verdict {
	v := &verdict{name: byRevisions}
	byCall, byReturn := []op{}, []op{}
	for _, o := range h.ops {
		if o.Outcome == acknowledged {
			byCall, byReturn = append(byCall, o), append(byReturn, o)
		}
	}
	slices.SortFunc(byCall, func(a, b op) int { return int(a.Call - b.Call) })
	slices.SortFunc(byReturn, func(a, b op) int { return int(a.Return - b.Return) })
	next := 0
	var highest op
	for _, o := range byCall {
		for ; next < len(byReturn) && byReturn[next].Return < o.Call; next++ {
			if byReturn[next].Rev > highest.Rev {
				highest = byReturn[next]
			}
		}
		if o.Rev < highest.Rev {
			v.add("%v\n    after %v", o, highest)
		}
	}
	return v
}

// checkContents: every client sees the same mod_revision for a value, and the same value for a
// mod_revision.
func checkContents(h *history, e *finalState) *verdict {
	v := &verdict{name: byContents}
	revisions, values := map[string]int64{}, map[string]string{}
	check := func(key, value string, revision int64, where string) {
		if value == "" || revision == 0 {
			return
		}
		if first, known := revisions[key+"="+value]; known && first != revision {
			v.add("%s=%s has mod_revision %d and, %s, %d", key, value, first, where, revision)
		}
		revisions[key+"="+value] = revision
		describeNetwork := fmt.Sprintf("%s@%d", key, revision)
		if first, known := values[describeNetwork]; known && first != value {
			v.add("%s is %s and, %s, %s", describeNetwork, first, where, value)
		}
		values[describeNetwork] = value
	}
	for _, o := range h.ops {
		if o.Outcome != acknowledged {
			continue
		}
		check(o.Key, o.Got, o.GotRev, "in a response")
		if o.Kind == write || o.Kind == swap && o.Done {
			check(o.Key, o.Arg, o.Rev, "in its acknowledgement")
		}
		if o.GotRev > o.Rev {
			v.add("a response contains a later revision than its own: %v", o)
		}
	}
	for _, s := range h.stale {
		check(s.Key, s.Got, s.GotRev, "in a stale read")
	}
	for _, image := range e.images {
		for _, kv := range image {
			check(string(kv.Key), string(kv.Value), kv.ModRevision, "at the end")
		}
	}
	return v
}

// checkRefused: a change that the server has refused never takes effect.
func checkRefused(h *history, e *finalState) *verdict {
	v := &verdict{name: byRefused}
	seen := observed(h)
	for _, o := range h.ops {
		if o.Outcome == refused && o.Arg != "" && seen[o.Arg] {
			v.add("%s was seen after %v", o.Arg, o)
		}
	}
	there := e.keys()
	for _, a := range h.added {
		if a.Outcome == refused && there[a.Key] != nil {
			v.add("%s was refused, but exists", a.Key)
		}
	}
	return v
}

func (e *finalState) keys() map[string]*mvccpb.KeyValue {
	there := map[string]*mvccpb.KeyValue{}
	for _, kv := range e.images[0] {
		there[string(kv.Key)] = kv
	}
	return there
}

func checkAdditions(h *history, e *finalState) *verdict {
	v := &verdict{name: byAdditions}
	there := e.keys()
	for _, a := range h.added {
		kv := there[a.Key]
		switch {
		case a.Outcome != acknowledged:
		case kv == nil:
			v.add("%s was acknowledged at revision %d, but is lost", a.Key, a.Rev)
		case kv.ModRevision != a.Rev || string(kv.Value) != a.Key || kv.Version != 1:
			v.add("%s was acknowledged at revision %d, but is now %q at %d, version %d", a.Key, a.Rev, kv.Value, kv.ModRevision, kv.Version)
		}
	}
	return v
}

func checkStale(h *history) *verdict {
	v := &verdict{name: byStale}
	written := map[string]bool{"": true}
	for _, o := range h.ops {
		if o.Outcome != refused {
			written[o.Key+"="+o.Arg] = true
		}
	}
	for _, s := range h.stale {
		if s.Got != "" && !written[s.Key+"="+s.Got] {
			v.add("n%d returned %s=%s, which was never written", s.At, s.Key, s.Got)
		}
		if s.GotRev > s.Rev {
			v.add("n%d returned %s of revision %d at revision %d", s.At, s.Key, s.GotRev, s.Rev)
		}
	}
	for life, reads := range livesOf(h.stale) {
		highest, next := int64(0), 0
		byReturn := slices.Clone(reads)
		slices.SortFunc(reads, func(a, b staleRead) int { return int(a.Call - b.Call) })
		slices.SortFunc(byReturn, func(a, b staleRead) int { return int(a.Return - b.Return) })
		for _, s := range reads {
			for ; next < len(byReturn) && byReturn[next].Return < s.Call; next++ {
				highest = max(highest, byReturn[next].Rev)
			}
			if s.Rev < highest {
				v.add("n%d in its life %d went back from revision %d to %d", life[0], life[1], highest, s.Rev)
			}
		}
	}
	return v
}

func livesOf(reads []staleRead) map[[3]int][]staleRead {
	lives := map[[3]int][]staleRead{}
	for _, s := range reads {
		life := [3]int{s.At, s.Life, int(s.ID)}
		lives[life] = append(lives[life], s)
	}
	return lives
}

func checkHolds(h *history) *verdict {
	v := &verdict{name: byHolds}
	for before, after := range successions(h) {
		if after.From < before.Until {
			v.add("%s: by its own view, client %d (token %d) owned it until %.3f s, but client %d (token %d) from %.3f s", before.Name, before.Client, before.Token,
				float64(before.Until)/1e9, after.Client, after.Token, float64(after.From)/1e9)
		}
	}
	return v
}

func checkTokens(h *history) *verdict {
	v := &verdict{name: byTokens}
	for before, after := range successions(h) {
		if after.Token <= before.Token {
			v.add("%s: token %d of client %d at %.3f s, then token %d of client %d at %.3f s", before.Name, before.Token, before.Client,
				float64(before.From)/1e9, after.Token, after.Client, float64(after.From)/1e9)
		}
	}
	return v
}

// successions returns, for each name, every pair of an owner and the next one.
func successions(h *history) func(func(hold, hold) bool) {
	holds := slices.Clone(h.holds)
	slices.SortFunc(holds, func(a, b hold) int { return int(a.From - b.From) })
	return func(yield func(hold, hold) bool) {
		last := map[string]hold{}
		for _, h := range holds {
			if before, known := last[h.Name]; known && !yield(before, h) {
				return
			}
			last[h.Name] = h
		}
	}
}

func checkCounts(h *history, e *finalState) *verdict {
	v := &verdict{name: byCounts}
	tokens := map[int64]int64{}
	highest := int64(0)
	for _, c := range h.counts {
		if c.Outcome != acknowledged {
			continue
		}
		if token, known := tokens[c.Number]; known {
			v.add("%d was written twice, with the tokens %d and %d", c.Number, token, c.Token)
		}
		tokens[c.Number] = c.Token
		highest = max(highest, c.Number)
	}
	kv := e.keys()[register]
	var number, token int64
	if kv != nil {
		_, _ = fmt.Sscan(string(kv.Value), &number, &token)
	}
	if number < highest {
		v.add("%d was acknowledged, but the register is %d", highest, number)
	}
	// Each write increments the register by one, so the key's version must equal its value.
	if number != kv.GetVersion() {
		v.add("the register was written %d times, but is %d", kv.GetVersion(), number)
	}
	return v
}

// checkLeases: no client learns that a lease is gone before its TTL has passed since the last
// successful renewal was sent.
func checkLeases(h *history) *verdict {
	v := &verdict{name: byLeases}
	deadlines, ended := map[int64]int64{}, map[int64]bool{}
	events := slices.Clone(h.leases)
	slices.SortFunc(events, func(a, b leaseEvent) int { return int(a.Return - b.Return) })
	for _, e := range events {
		switch e.Kind {
		case granted:
			deadlines[e.Lease] = max(deadlines[e.Lease], e.Call+e.TTL*int64(time.Second))
		case revoking:
			ended[e.Lease] = true
		case gone:
			if !ended[e.Lease] && e.Return < deadlines[e.Lease] {
				v.add("lease %x: at %.3f s %s, although it was valid until %.3f s", e.Lease, float64(e.Return)/1e9, e.How, float64(deadlines[e.Lease])/1e9)
			}
		}
	}
	return v
}

// checkAbandoned: leases that are no longer renewed end, with their keys.
func checkAbandoned(h *history, e *finalState) *verdict {
	v := &verdict{name: byAbandoned}
	left := map[int64]bool{}
	for _, event := range h.leases {
		left[event.Lease] = true
	}
	for key, kv := range e.keys() {
		if kv.Lease != 0 && left[kv.Lease] {
			v.add("%s of lease %x still exists", key, kv.Lease)
		}
	}
	return v
}

// checkEvents: up to its last event, each watcher got every key once, in the order of the
// revisions.
func checkEvents(h *history, e *finalState) *verdict {
	v := &verdict{name: byEvents}
	last, received := map[int]int64{}, map[int]map[string]int64{}
	there := e.keys()
	for _, event := range h.events {
		if event.Key == "" {
			received[event.Watcher] = map[string]int64{}
			continue
		}
		if event.Rev <= last[event.Watcher] {
			v.add("watcher %d at %s: revision %d after %d", event.Watcher, event.At, event.Rev, last[event.Watcher])
		}
		if there[event.Key].GetModRevision() != event.Rev {
			v.add("watcher %d at %s: %s at %d, but it is at %d", event.Watcher, event.At, event.Key, event.Rev, there[event.Key].GetModRevision())
		}
		last[event.Watcher], received[event.Watcher][event.Key] = event.Rev, event.Rev
	}
	for watcher, keys := range received {
		for key, kv := range there {
			if strings.HasPrefix(key, "set/") && kv.ModRevision <= last[watcher] && keys[key] == 0 {
				v.add("watcher %d never got %s at %d, but got %d", watcher, key, kv.ModRevision, last[watcher])
			}
		}
	}
	return v
}

func checkImages(e *finalState) *verdict {
	v := &verdict{name: byImages}
	for i, image := range e.images {
		if len(image) != len(e.images[0]) {
			v.add("n%d has %d keys at revision %d, but n0 has %d", i, len(image), e.revision, len(e.images[0]))
			continue
		}
		for k, kv := range image {
			if !proto.Equal(kv, e.images[0][k]) {
				v.add("n%d has %v, but n0 has %v", i, kv, e.images[0][k])
			}
		}
	}
	return v
}

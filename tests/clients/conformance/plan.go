package main

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"time"
)

// plan is a generated scenario: handlers that run at once, under one schedule of faults. A seed
// determines the plan, but not the timing of the processes that run it.
type plan struct {
	Lease    millis    `json:"lease_ms"`
	Grace    millis    `json:"grace_ms"`
	Slots    int       `json:"slots"` // of each worker
	IsAsync  bool      `json:"async"` // for a client that has both threads and an event loop
	Faults   []fault   `json:"faults"`
	Handlers []handler `json:"handlers"`

	HasCleanups bool `json:"cleanups"`
}

type millis int

func (m millis) duration() time.Duration { return time.Duration(m) * time.Millisecond }

// fault begins after a pause, which counts from the previous fault or from the enqueue.
type fault struct {
	Kind  string `json:"kind"`
	After millis `json:"after_ms"`
	Lasts millis `json:"lasts_ms,omitempty"`
}

// README.md describes the kinds of faults.
const (
	noFault       = "none"
	deploy        = "deploy"
	serverOutage  = "server-outage"
	storeOutage   = "store-outage"
	serverRestart = "server-restart"
	reset         = "reset"
	lostResponses = "lost-responses"
	kill          = "kill"
	freeze        = "freeze"
	cutOff        = "cut-off"
)

var faultKinds = []string{
	noFault, deploy, serverOutage, storeOutage, serverRestart, reset, lostResponses, kill, freeze, cutOff,
}

// isHarmful reports whether a fault may leave the outcome of a step unknown.
func isHarmful(kind string) bool { return kind == kill || kind == freeze || kind == cutOff }

// handler is one job. Each start has an effect outside of steps, and then runs the steps.
type handler struct {
	Name        string        `json:"name"`
	Delay       millis        `json:"delay_ms,omitempty"`
	MaxAttempts int           `json:"max_attempts"`
	Effect      work          `json:"effect"`
	Steps       []handlerStep `json:"steps,omitempty"`

	Mistake string `json:"mistake,omitempty"` // a part of the error with which the job must die
	Joins   bool   `json:"joins,omitempty"`   // by mistake, each step is a branch of a join
	Cancels bool   `json:"cancels,omitempty"` // that join is a task group

	// By mistake, each start also enqueues a job without a key, outside of steps.
	RepeatsEnqueue bool `json:"repeats_enqueue,omitempty"`

	Change *codeChange `json:"change,omitempty"` // a deployment between its attempts

	Questions []question `json:"questions,omitempty"` // what its cleanup asks
}

func (h handler) hasUndo() bool { return len(h.Steps) > 0 && h.Steps[len(h.Steps)-1].Undoes }

// work is a call to the provider.
type work struct {
	Takes millis `json:"takes_ms,omitempty"`
	// The responses to the first runs. All later runs succeed. Once a step is paid or declined, its
	// idempotency key decides instead.
	Responses []string `json:"responses,omitempty"`
	// After a success, the work enqueues a job with a key, which needs the record store.
	Enqueues bool `json:"enqueues,omitempty"`
}

// The responses of the provider.
const (
	paid        = "paid"
	declined    = "declined"
	busy        = "busy"         // 429: nothing was done
	broken      = "broken"       // 500: nothing was done, but the client cannot know that
	hangsUp     = "hangs-up"     // the effect has happened, but there is no response
	slow        = "slow"         // 504: the effect has happened, and its request runs until a repeat has met it
	lostDecline = "lost-decline" // declined, but there is no response

	conflict = "conflict" // 409: the first request with this key still runs; never planned

	undecided = "undecided" // 503 for a settle function, which cannot decide yet
)

// handlerStep has the options of a driver's step. Its name is its position.
type handlerStep struct {
	work
	Policy      string `json:"policy,omitempty"` // retry, skip or settle; empty for the default
	Declare     bool   `json:"declare,omitempty"`
	Catch       bool   `json:"catch,omitempty"`
	Cancellable bool   `json:"cancellable,omitempty"`
	Retry       millis `json:"retry_ms,omitempty"`

	// How many of the first questions of its settle function get no answer.
	Undecided int `json:"undecided,omitempty"`
	// By mistake, it is called in the work of another step.
	IsNested bool `json:"nested,omitempty"`
	// Only for the last step: it runs if a failure leaves the others, and refunds their charges.
	Undoes bool `json:"undoes,omitempty"`

	Wait *plannedWait `json:"wait,omitempty"` // if set, only Catch and IsNested apply too
}

// stepLease is long enough that a step cannot expire before its job. So the job's history shows
// whether a worker has missed its renewals.
func (p plan) stepLease() millis { return p.Lease * 3 / 2 }

func (p plan) needsStore() bool {
	return slices.ContainsFunc(p.Faults, func(f fault) bool { return f.Kind == storeOutage })
}

// check finds mistakes in a plan that was edited by hand.
func (p plan) check() error {
	if p.Lease < 1000 || p.Slots < 1 || len(p.Handlers) == 0 {
		return errors.New("a scenario needs handlers, slots, and a lease_ms of at least 1000")
	}
	for _, f := range p.Faults {
		if err := checkFaultKind(f.Kind); err != nil {
			return err
		}
	}

	for _, h := range p.Handlers {
		if h.Change != nil && !h.Change.fits(h.Steps) {
			return fmt.Errorf("%s: its change needs a kind, one of its steps, and versions such as \"01\"", h.Name)
		}

		responses := slices.Clone(h.Effect.Responses)
		for _, s := range h.Steps {
			if !slices.Contains([]string{"", "retry", "skip", "settle"}, s.Policy) {
				return fmt.Errorf("%s: unknown policy %q", h.Name, s.Policy)
			}
			responses = append(responses, s.Responses...)
		}
		for _, q := range h.Questions {
			if q.Step < 0 || q.Step >= len(h.Steps) || h.Steps[q.Step].Wait != nil {
				return fmt.Errorf("%s: its cleanup asks about %d, which is not a step", h.Name, q.Step)
			}
			responses = append(responses, q.Then.Responses...)
		}
		for _, response := range responses {
			if _, isKnown := statusOf[response]; !isKnown {
				return fmt.Errorf("%s: unknown response %q", h.Name, response)
			}
		}
	}
	return nil
}

func checkFaultKind(kind string) error {
	if !slices.Contains(faultKinds, kind) {
		return fmt.Errorf("unknown fault %q: use %s", kind, strings.Join(faultKinds, ", "))
	}
	return nil
}

// String returns the plan as JSON, with one handler per line.
func (p plan) String() string {
	var handlers []string
	for _, h := range p.Handlers {
		handlers = append(handlers, show(h))
	}
	return fmt.Sprintf("{\"lease_ms\": %d, \"grace_ms\": %d, \"slots\": %d, \"async\": %t, "+
		"\"cleanups\": %t, \"faults\": %s, \"handlers\": [\n %s\n]}",
		p.Lease, p.Grace, p.Slots, p.IsAsync, p.HasCleanups, show(p.Faults), strings.Join(handlers, ",\n "))
}

// ---- From a seed ----

const handlersPerSeed = 100

type generator struct {
	*rand.Rand
	plan
}

// generate makes the plan of a seed. The kinds take turns as the first fault, so that few seeds
// cover them all. After the first round, a seed has up to two more faults.
func generate(seed uint64, kinds []string) plan {
	g := generator{rand.New(rand.NewPCG(seed, 0)), plan{Lease: 6000, Grace: 4000}}

	// Jobs wait for free slots, as in any worker with a backlog.
	g.Slots = pick(g, 48, 64, 80)
	for i := range handlersPerSeed {
		g.Handlers = append(g.Handlers, g.handler(i))
	}
	for i := range changedPerSeed {
		g.Handlers = append(g.Handlers, g.changedHandler(i))
	}

	round := uint64(len(kinds))
	first := kinds[seed%round]
	g.addFault(first)
	if seed < round {
		return g.withCleanups()
	}

	// Every other kind of first fault is asynchronous, and they swap in the next round.
	g.IsAsync = (seed%round+seed/round)%2 == 0

	// A harmful fault excuses much, so most seeds must have none.
	for range 2 {
		if kind := pick(g, kinds...); isHarmful(first) || !isHarmful(kind) {
			g.addFault(kind)
		}
	}

	// Some seeds keep a worker with one queue, and dead jobs that a late success can always finish.
	if seed%4 == 2 {
		return g.plan
	}
	return g.withCleanups()
}

func pick[T any](g generator, choices ...T) T { return choices[g.IntN(len(choices))] }

func (g generator) chance(percent int) bool { return g.IntN(100) < percent }

func (g generator) between(low, high millis) millis { return low + millis(g.IntN(int(high-low))) }

func (g *generator) addFault(kind string) {
	f := fault{Kind: kind, After: g.between(1000, 2500)}
	switch kind {
	case serverOutage, freeze, cutOff:
		f.Lasts = g.stepLease() + g.between(1000, 4000)
	case storeOutage:
		f.Lasts = g.between(2000, 6000)
	case lostResponses:
		f.Lasts = g.between(200, 800)
	}
	g.Faults = append(g.Faults, f)
}

// handler chooses the shape by the index, so that every seed has the rare ones.
func (g generator) handler(index int) handler {
	name := fmt.Sprint("job-", index)
	h := handler{Name: name, Delay: g.between(0, 2500), MaxAttempts: 10}

	// After a crash, last attempts run one at a time. Long jobs with two would take minutes.
	long := handler{Name: name, MaxAttempts: pick(g, 1, 5, 5)}

	switch {
	case index < 18: // no steps
		h.MaxAttempts = pick(g, 1, 1, 2, 3)
		h.Effect = g.work(busy, busy, declined, broken, hangsUp)
	case index < 30: // a job that outlasts the grace period, in steps that would each fit into it
		h = long
		for range 16 {
			h.Steps = append(h.Steps, handlerStep{work: work{Takes: g.between(g.Grace/6, g.Grace/3)}, Cancellable: true})
		}
	case index < 35: // a step that is still running when a fault has used up its leases
		h = long
		h.Steps = []handlerStep{{work: work{Takes: 2 * g.Lease}, Cancellable: true}}
	case index < 39: // nothing but waits
		h.Steps = []handlerStep{g.wait(), g.wait()}
	case index < 39+len(mistakes):
		mistakes[index-39](g, &h)
	case index < 50: // an unknown outcome, about which the provider cannot answer at once
		lost := work{Takes: g.between(0, 500), Responses: []string{pick(g, broken, hangsUp, lostDecline)}}
		h.Steps = []handlerStep{{work: lost, Policy: "settle", Declare: true, Catch: true, Undecided: 1 + g.IntN(2)}}
	case index < 58: // any options with any responses, which often ends badly
		h.MaxAttempts = pick(g, 1, 2, 5, 5)
		g.addSteps(&h, g.carelessStep)
	case index < 75: // an order that is undone after a failure
		g.addOrder(&h)
	default:
		g.addSteps(&h, g.carefulStep)
	}
	return h
}

// addSteps adds steps, and waits between them.
func (g generator) addSteps(h *handler, step func() handlerStep) {
	for range 1 + g.IntN(5) {
		h.Steps = append(h.Steps, step())
	}

	// A keyed call outside of steps would be a mistake before a wait.
	h.Effect.Enqueues = g.chance(10)
	if !h.Effect.Enqueues {
		g.insertWaits(h)
	}
}

// addOrder adds steps whose failures reach one `catch`, which refunds the order.
func (g generator) addOrder(h *handler) {
	for range 2 + g.IntN(2) {
		s := g.carefulStep()
		s.Catch = false
		h.Steps = append(h.Steps, s)
	}
	g.insertWaits(h)

	refund := handlerStep{work: g.work(busy, broken, hangsUp, slow), Policy: "retry", Undoes: true}
	h.Steps = append(h.Steps, refund)
}

// mistakes must each make a job dead, whatever the timing is.
var mistakes = []func(generator, *handler){
	func(g generator, h *handler) { g.join(h, g.carefulStep(), g.carefulStep()) },
	func(g generator, h *handler) { g.join(h, g.carefulStep(), g.wait()) },
	generator.nestStep,
	generator.waitAfterKeyedCall,
	generator.sleepAfterEnqueue,
}

func (g generator) join(h *handler, steps ...handlerStep) {
	g.Shuffle(len(steps), func(i, j int) { steps[i], steps[j] = steps[j], steps[i] })

	// No client can refuse the change that a `catch` makes in a foreign task.
	for i := range steps {
		steps[i].Catch = false
	}

	h.Steps = steps
	h.Joins = true
	h.Cancels = g.chance(50)
	h.Mistake = notOneAtATime
}

func (g generator) nestStep(h *handler) {
	inner := g.carefulStep()
	inner.IsNested = true
	h.Steps = []handlerStep{inner}
	h.Mistake = notOneAtATime
}

func (g generator) waitAfterKeyedCall(h *handler) {
	h.Effect.Enqueues = true
	h.Steps = []handlerStep{{work: work{Takes: g.between(0, 1500)}, Policy: "retry"}, g.wait()}
	h.Mistake = outsideOfStep
}

func (g generator) sleepAfterEnqueue(h *handler) {
	h.RepeatsEnqueue = true
	h.Steps = []handlerStep{{Wait: &plannedWait{Timeout: g.between(1, 2500), IsSleep: true}, Catch: g.chance(50)}}
	h.Mistake = outsideOfStep
}

// carefulStep has options that can deal with all responses that it gets.
func (g generator) carefulStep() handlerStep {
	s := g.carelessStep()
	s.Policy = pick(g, "", "skip", "retry", "retry", "settle")
	s.Declare = true

	responses := []string{busy, declined}
	if s.mayRepeat() {
		responses = append(responses, broken, hangsUp, slow, slow, lostDecline)
	}
	s.work = g.work(responses...)

	s.Catch = s.Catch || slices.Contains(s.Responses, declined) || slices.Contains(s.Responses, lostDecline)
	return s
}

func (g generator) carelessStep() handlerStep {
	return handlerStep{
		work:        g.work(busy, busy, declined, declined, broken, hangsUp, slow, lostDecline),
		Policy:      pick(g, "", "", "retry", "skip", "settle"),
		Declare:     g.chance(70),
		Catch:       g.chance(50),
		Cancellable: g.chance(60),
		Retry:       pick[millis](g, 0, 0, 100),
		Undecided:   pick(g, 0, 0, 1),
	}
}

// work may get some of these responses before it succeeds.
func (g generator) work(responses ...string) work {
	w := work{Takes: pick(g, 0, g.between(0, 1500), g.between(0, 1500)), Enqueues: g.chance(35)}
	if g.chance(3) {
		// This work needs renewals.
		w.Takes = g.stepLease() + g.between(500, 1500)
		return w
	}

	for len(w.Responses) < 3 && g.chance(35) {
		w.Responses = append(w.Responses, pick(g, responses...))
	}
	return w
}

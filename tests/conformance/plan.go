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
	IsAsync  bool      `json:"async"` // for a client that has both threads and an event loop
	Faults   []fault   `json:"faults"`
	Handlers []handler `json:"handlers"`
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
}

// work is a call to the provider.
type work struct {
	Takes millis `json:"takes_ms,omitempty"`
	// The responses to the first runs. All later runs succeed.
	Responses []string `json:"responses,omitempty"`
	// After a success, the work enqueues a job with a key, which needs the record store.
	Enqueues bool `json:"enqueues,omitempty"`
}

// The responses of the provider.
const (
	paid     = "paid"
	declined = "declined"
	busy     = "busy"     // 429: nothing was done
	broken   = "broken"   // 500: nothing was done, but the client cannot know that
	hangsUp  = "hangs-up" // the effect has happened, but there is no response
)

// handlerStep has the options of a driver's step. Its name is its position.
type handlerStep struct {
	work
	Policy      string `json:"policy,omitempty"` // retry, skip or settle; empty for the default
	Declare     bool   `json:"declare,omitempty"`
	Catch       bool   `json:"catch,omitempty"`
	Beside      bool   `json:"beside,omitempty"`
	Cancellable bool   `json:"cancellable,omitempty"`
	Retry       millis `json:"retry_ms,omitempty"`

	Wait *plannedWait `json:"wait,omitempty"` // if set, only Catch and Beside apply too
}

// stepLease is long enough that a step cannot expire before its job. So the job's history shows
// whether a worker has missed its renewals.
func (p plan) stepLease() millis { return p.Lease * 3 / 2 }

func (p plan) needsStore() bool {
	return slices.ContainsFunc(p.Faults, func(f fault) bool { return f.Kind == storeOutage })
}

// check finds mistakes in a plan that was edited by hand.
func (p plan) check() error {
	if p.Lease < 1000 || len(p.Handlers) == 0 {
		return errors.New("a scenario needs handlers, and a lease_ms of at least 1000")
	}
	for _, f := range p.Faults {
		if err := checkFaultKind(f.Kind); err != nil {
			return err
		}
	}

	for _, h := range p.Handlers {
		responses := slices.Clone(h.Effect.Responses)
		for _, s := range h.Steps {
			if !slices.Contains([]string{"", "retry", "skip", "settle"}, s.Policy) {
				return fmt.Errorf("%s: unknown policy %q", h.Name, s.Policy)
			}
			responses = append(responses, s.Responses...)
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
	return fmt.Sprintf("{\"lease_ms\": %d, \"grace_ms\": %d, \"async\": %t, \"faults\": %s, \"handlers\": [\n %s\n]}",
		p.Lease, p.Grace, p.IsAsync, show(p.Faults), strings.Join(handlers, ",\n "))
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
	for i := range handlersPerSeed {
		g.Handlers = append(g.Handlers, g.handler(fmt.Sprint("job-", i)))
	}

	round := uint64(len(kinds))
	first := kinds[seed%round]
	g.addFault(first)
	if seed < round {
		return g.plan
	}

	// Every other kind of first fault is asynchronous, and they swap in the next round.
	g.IsAsync = (seed%round+seed/round)%2 == 0

	// A harmful fault excuses much, so most seeds must have none.
	for range 2 {
		if kind := pick(g, kinds...); isHarmful(first) || !isHarmful(kind) {
			g.addFault(kind)
		}
	}
	return g.plan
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

func (g generator) handler(name string) handler {
	h := handler{Name: name, Delay: g.between(0, 2500), MaxAttempts: pick(g, 1, 2, 5, 5)}

	// After a crash, last attempts run one at a time. Long jobs with two would take minutes.
	long := handler{Name: name, MaxAttempts: pick(g, 1, 5, 5)}

	switch shape := g.IntN(100); {
	case shape < 25: // no steps
		h.MaxAttempts = pick(g, 1, 1, 2, 3)
		h.Effect = g.work()
	case shape < 40: // a job that outlasts the grace period, in steps that would each fit into it
		h = long
		for range 16 {
			h.Steps = append(h.Steps, handlerStep{work: work{Takes: g.between(g.Grace/6, g.Grace/3)}, Cancellable: true})
		}
	case shape < 45: // a step that is still running when a fault has used up its leases
		h = long
		h.Steps = []handlerStep{{work: work{Takes: 2 * g.Lease}, Cancellable: true}}
	case shape < 50: // nothing but waits
		h.Steps = []handlerStep{g.wait(), g.wait()}
	default:
		h.Effect.Enqueues = g.chance(10)
		for range 1 + g.IntN(5) {
			h.Steps = append(h.Steps, g.step())
		}
		for len(h.Steps) < 7 && g.chance(35) {
			h.Steps = slices.Insert(h.Steps, g.IntN(len(h.Steps)+1), g.wait())
		}
	}
	return h
}

func (g generator) step() handlerStep {
	return handlerStep{
		work:        g.work(),
		Policy:      pick(g, "", "", "retry", "skip", "settle"),
		Declare:     g.chance(70),
		Catch:       g.chance(50),
		Beside:      g.chance(25),
		Cancellable: g.chance(60),
		Retry:       pick[millis](g, 0, 0, 100),
	}
}

func (g generator) work() work {
	w := work{Takes: pick(g, 0, g.between(0, 1500), g.between(0, 1500)), Enqueues: g.chance(35)}
	if g.chance(4) {
		// This work needs renewals.
		w.Takes = g.stepLease() + g.between(500, 1500)
		return w
	}

	for len(w.Responses) < 3 && g.chance(30) {
		w.Responses = append(w.Responses, pick(g, busy, busy, declined, declined, broken, hangsUp))
	}
	return w
}

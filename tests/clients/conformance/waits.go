package main

// The waits and sleeps of generated handlers: their plan, their senders, and their promise.

import (
	"errors"
	"slices"
	"strconv"
	"sync"
	"time"

	"tenure.dev/tests/harness/launch"
)

// plannedWait replaces the work of a handlerStep.
type plannedWait struct {
	Timeout millis        `json:"timeout_ms"`
	IsSleep bool          `json:"sleep,omitempty"`
	Sends   []plannedSend `json:"sends,omitempty"`
}

// plannedSend is a value that the trial sends, at a time that counts from the enqueue.
type plannedSend struct {
	After millis `json:"after_ms"`
	Value string `json:"value"`
}

// What a handler sees when the time has run out.
const (
	timedOutOutcome = "timed-out"
	sleptOutcome    = "slept"
)

// wait makes a sleep, or a wait whose values come early, late, twice, in conflict or never.
func (g generator) wait() handlerStep {
	w := &plannedWait{Timeout: pick(g, 0, g.between(1, 2500), g.between(1, 2500)), IsSleep: g.chance(30)}
	for !w.IsSleep && len(w.Sends) < 3 && g.chance(65) {
		w.Sends = append(w.Sends, plannedSend{g.between(0, 6000), pick(g, "yes", "yes", "no")})
	}

	// No timeout hides it if this job misses its wake.
	if len(w.Sends) > 0 && g.chance(50) {
		w.Timeout = 3_600_000
	}

	return handlerStep{Wait: w, Catch: g.chance(50)}
}

func (g generator) insertWaits(h *handler) {
	for len(h.Steps) < 7 && g.chance(35) {
		h.Steps = slices.Insert(h.Steps, g.IntN(len(h.Steps)+1), g.wait())
	}
}

// ---- Senders ----

// startSenders sends the planned values in the background. ids has the job of each handler.
func (t *trial) startSenders(ids []string) (await func() error) {
	var results []func() error
	for index, h := range t.Handlers {
		for step, s := range h.Steps {
			if s.Wait == nil {
				continue
			}
			for _, planned := range s.Wait.Sends {
				result := sync.OnceValue(func() error { return t.send(ids[index], index, step, planned) })
				results = append(results, result)
				go result()
			}
		}
	}

	return func() (err error) {
		for _, result := range results {
			err = errors.Join(err, result())
		}
		return err
	}
}

// send repeats a value until the member responds, as a provider does with a webhook.
func (t *trial) send(id string, index, step int, planned plannedSend) error {
	time.Sleep(planned.After.duration())

	var reply struct{ Outcome string }
	body := object{"id": id, "name": strconv.Itoa(step), "value": show(planned.Value)}
	err := launch.Until(launch.Timeout, func() error { return t.cluster.call("jobs:send", body, &reply) })

	t.recorder.record(index, &event{kind: sendEvent, step: step, response: reply.Outcome, value: planned.Value})
	return err
}

// ---- Promise 5: the handler and the senders agree on one outcome, and waiting uses no attempt ----

func (h history) checkWait(step int) (findings []finding) {
	w := h.Steps[step].Wait
	add := func(summary string) { findings = append(findings, finding{5, violated, summary, step}) }

	accepted := h.acceptedValues(step)
	if len(accepted) > 1 {
		add("a wait accepted two values")
	}

	outcome := timedOutOutcome
	if w.IsSleep {
		outcome = sleptOutcome
	} else if len(accepted) > 0 {
		outcome = accepted[0]
	}
	seen := h.outcomes(step)
	if slices.ContainsFunc(seen, func(e event) bool { return e.value != outcome }) {
		add("a handler and the senders disagree on the outcome of a wait")
	}

	// The margin allows for a member's clock, which advances in ticks.
	const margin = 250 * time.Millisecond
	hasRunOut := len(accepted) == 0 && len(seen) > 0
	if hasRunOut && seen[0].at+margin < h.starts()[0].at+w.Timeout.duration() {
		add("a wait or a sleep ended before its time")
	}
	return findings
}

// acceptedValues includes repeats, because the response to the first copy may have been lost.
func (h history) acceptedValues(step int) (values []string) {
	for _, sent := range selectEvents(h.events, sendEvent, step) {
		isAccepted := sent.response == "stored" || sent.response == "repeat"
		if isAccepted && !slices.Contains(values, sent.value) {
			values = append(values, sent.value)
		}
	}
	return values
}

// checkSuspensions finds a failed attempt of a handler that has nothing but waits, and met no fault.
func (h history) checkSuspensions() []finding {
	hasWork := slices.ContainsFunc(h.Steps, func(s handlerStep) bool { return s.Wait == nil })
	if hasWork || h.Mistake != "" || len(h.Steps) == 0 || len(h.Effect.Responses) > 0 {
		return nil
	}

	for _, past := range h.job.Attempts {
		if past.How == "failed" && !h.metIncident(past.Token) {
			return []finding{{5, violated, "waiting used an attempt", noStep}}
		}
	}
	return nil
}

package main

// The money of generated handlers: the provider's idempotency keys, its ledger, and their promise.
//
// A charge enters the ledger when its request arrives. The step that undoes an order refunds all
// charges that have arrived before it.

import (
	"encoding/json"
	"slices"
	"time"
)

// firstRequest is what the provider remembers under an idempotency key.
type firstRequest struct {
	value string
	ends  time.Duration
}

// replay returns the response to a later request with the same key.
func (f *firstRequest) replay(s handlerStep, now time.Duration) (response, value string) {
	// A settle function cannot see a request that is still on its way. After its "not done", a
	// correct client would believe a conflict.
	if now < f.ends && s.Policy == "retry" {
		if f.ends == never {
			f.ends = now
		}
		return conflict, ""
	}
	return f.outcome()
}

func (f *firstRequest) outcome() (response, value string) {
	if f.value == failedOutcome {
		return declined, f.value
	}
	return paid, f.value
}

// ---- Promise 6: the result of a job agrees with the ledger ----

// declinedResult is the result of a handler that has undone its steps.
const declinedResult = `"declined"`

func (h history) charges(step int) []event {
	return slices.DeleteFunc(h.runs(step), func(e event) bool { return !e.isCharge })
}

func (h history) checkLedger() (findings []finding) {
	add := func(summary string, step int) {
		findings = append(findings, finding{6, violated, summary, step})
	}

	starts := h.starts()
	if slices.ContainsFunc(starts, func(e event) bool { return e.key != starts[0].key }) {
		add("two attempts of a job had different effect keys", noStep)
	}

	for step := range h.Steps {
		charges := h.charges(step)
		if len(charges) > 1 {
			add("a step was charged twice", step)
		}
		if len(charges) > 0 && h.job.stateOf(step) == "failed" {
			add("a step was charged, but has failed", step)
		}
	}

	switch {
	case h.job.State != "done" || len(h.Steps) == 0:
		return findings
	case h.job.Result == declinedResult:
		return append(findings, h.checkRefund()...)
	}
	return append(findings, h.checkReceipts()...)
}

// checkReceipts compares the list of values that a handler has returned with the charges.
func (h history) checkReceipts() (findings []finding) {
	var result any
	_ = json.Unmarshal([]byte(h.job.Result), &result)
	values := flatten(result)

	for step, s := range h.Steps {
		if s.Undoes {
			if len(h.charges(step)) > 0 {
				findings = append(findings, finding{6, violated, "a job is paid, but was refunded", step})
			}
			continue
		}

		if step >= len(values) {
			return append(findings, finding{6, violated, "a job's result is incomplete", noStep})
		}
		if s.Wait == nil && !h.agreesWithLedger(step, values[step]) {
			findings = append(findings, finding{6, violated, "a job's result differs from the ledger", step})
		}
	}
	return findings
}

func flatten(value any) (values []any) {
	list, isList := value.([]any)
	if !isList {
		return []any{value}
	}
	for _, element := range list {
		values = append(values, flatten(element)...)
	}
	return values
}

func (h history) agreesWithLedger(step int, value any) bool {
	charges := h.charges(step)
	if _, isFailure := value.(object); isFailure {
		return len(charges) == 0
	}
	if value == nil || value == skippedOutcome {
		return h.job.stateOf(step) == "skipped"
	}
	return slices.ContainsFunc(charges, func(e event) bool { return e.value == value })
}

// checkRefund checks a job whose result says that its customer has paid nothing.
func (h history) checkRefund() (findings []finding) {
	undo := len(h.Steps) - 1
	refunds := h.charges(undo)
	if !h.hasUndo() || len(refunds) == 0 || !h.hasUncaughtFailure() {
		return []finding{{6, violated, "a job is declined without a failure and a refund", noStep}}
	}

	for step := range undo {
		for _, charge := range h.charges(step) {
			if charge.at > refunds[0].at {
				findings = append(findings, finding{6, h.judgeLateCharge(charge), "a job is declined, but was charged", step})
			}
		}
	}
	return findings
}

// judgeLateCharge judges a charge that the refund has missed. Steps run one at a time, so only the
// request of a worker that has lost its job can arrive that late.
func (h history) judgeLateCharge(charge event) blame {
	switch {
	case h.metHarmfulFault(charge.token):
		return excused
	case h.metIncident(charge.token):
		return unsure
	}
	return violated
}

package main

// Promise 7 of generated handlers: a job is dead only for a reason, and a mistake makes it dead.

import (
	"slices"
	"strings"
)

// Parts of the errors that all clients have in common.
const (
	notOneAtATime = "one at a time"
	outsideOfStep = "outside of a step"
)

// mayHaveFinished is a part of the server's reason for an unconfirmed job.
const mayHaveFinished = "may have finished"

func (h history) checkDeath() []finding {
	if h.Mistake != "" && h.job.State == "done" {
		return []finding{{7, violated, "a job is done in spite of its mistake", noStep}}
	}
	if h.hasRunRefusedStep() {
		return []finding{{7, violated, "a step that must be refused has begun its work", noStep}}
	}
	isSuspension := func(past pastDelivery) bool { return past.How == "suspended" }
	if h.RepeatsEnqueue && slices.ContainsFunc(h.job.Attempts, isSuspension) {
		return []finding{{7, violated, "a sleep that must be refused has begun", noStep}}
	}
	if h.job.State != "dead" || h.hasFatalReason() {
		return nil
	}

	// A late success stops the job's cleanup. The job's own history must explain its lateness.
	if strings.Contains(h.job.Reason, "its job has succeeded after all") {
		return nil
	}

	// A handler that has returned after its interruption may have finished, and is not retried.
	for _, past := range h.job.Attempts {
		if past.How == "unconfirmed" {
			blame := h.judgeUsedAttempt(past.Token)
			return []finding{{7, blame, "a job is unconfirmed without a reason", noStep}}
		}
	}

	// The attempts with the best reasons count.
	blames := h.judgeDeliveries()
	slices.Sort(blames)
	if len(blames) < h.MaxAttempts {
		return []finding{{7, violated, "a job is dead although it had attempts left", noStep}}
	}
	return []finding{{7, blames[h.MaxAttempts-1], "a job has used up its attempts without a reason", noStep}}
}

// hasFatalReason reports whether something has happened that no retry can cure.
func (h history) hasFatalReason() bool {
	if h.Mistake != "" {
		return h.job.diedOf(h.Mistake)
	}
	return h.hasUncaughtFailure() && !h.hasUndo()
}

// hasRunRefusedStep allows for one step of a join, which a client may admit before it sees the other.
func (h history) hasRunRefusedStep() bool {
	begun := 0
	for step, s := range h.Steps {
		if len(h.runs(step)) == 0 {
			continue
		}
		if s.IsNested {
			return true
		}
		begun++
	}
	return h.Joins && begun > 1
}

// hasUncaughtFailure reports whether a step without a `catch` of its own has stored a failure.
func (h history) hasUncaughtFailure() bool {
	for step, s := range h.Steps {
		if !s.Catch && h.job.stateOf(step) == "failed" {
			return true
		}
	}
	return false
}

// diedOf looks at all deliveries, because a fatal report may arrive after a later one has begun.
func (j jobStatus) diedOf(text string) bool {
	hasText := func(past pastDelivery) bool { return strings.Contains(past.Error, text) }
	return strings.Contains(j.Reason, text) || slices.ContainsFunc(j.Attempts, hasText)
}

// judgeDeliveries returns a blame for each delivery that may have used an attempt.
func (h history) judgeDeliveries() (blames []blame) {
	// The server shows only the newest deliveries, and the provider only those that have started.
	tokens := map[uint64]bool{}
	for _, start := range h.starts() {
		tokens[start.token] = true
	}
	for _, past := range h.job.Attempts {
		tokens[past.Token] = past.How != "released" && past.How != "suspended"
	}

	for token, mayCount := range tokens {
		if mayCount && !h.hasMadeProgress(token) {
			blames = append(blames, h.judgeUsedAttempt(token))
		}
	}
	return blames
}

// hasMadeProgress reports whether a delivery has completed a new step, and so does not count.
func (h history) hasMadeProgress(token uint64) bool {
	if h.MaxAttempts == 1 || !h.job.delivery(token).keptLease() {
		return false
	}

	for step := range h.Steps {
		_, hasRun := inDelivery(h.runs(step), token)
		if _, isStored := inDelivery(h.outcomes(step), token); hasRun && isStored {
			return true
		}
	}
	return false
}

func (h history) judgeUsedAttempt(token uint64) blame {
	if h.hasFailedWork(token) {
		return excused
	}

	// A delivery that has not started may have met any incident.
	incidents := h.incidents
	if _, hasStarted := inDelivery(h.starts(), token); hasStarted {
		incidents = h.incidentsOf(token)
	}

	blame := violated
	for _, it := range incidents {
		hasInterrupted := it.kind == deploy && it.ended >= it.began+h.grace
		if isHarmful(it.kind) || it.kind == serverOutage || hasInterrupted {
			return excused
		}
		if it.kind != noFault {
			blame = unsure
		}
	}

	past := h.job.delivery(token)
	if past.How != "failed" || h.neededRenewal(past) {
		return unsure
	}
	return blame
}

// hasFailedWork reports whether the provider has given a delivery a response that uses an attempt.
func (h history) hasFailedWork(token uint64) bool {
	return slices.ContainsFunc(h.events, func(e event) bool {
		switch {
		case e.token != token:
			return false
		case e.kind == startEvent:
			return e.response != paid && e.response != busy
		case e.kind == runEvent:
			s := h.Steps[e.step]
			return s.leavesUnknown(e.response) || e.response == busy && s.Retry > 0
		}
		return false
	})
}

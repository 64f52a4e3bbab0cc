package main

// The oracle checks the history of a generated handler against the ten promises in README.md. It
// is a function of what the provider has recorded, the faults, and the job's final state.
//
// Promise 2 excuses a frozen worker, and a busy machine can freeze one at any time. So a finding
// that a stall could explain is only "unsure". The other checks use the order of events alone.

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strconv"
	"time"
)

// event is a call that has reached the provider, or a value that was sent to a job.
type event struct {
	at       time.Duration
	kind     string
	worker   int
	token    uint64 // identifies the delivery, and grows with each one
	step     int
	response string
	value    string // the outcome or version that the provider has given, or what the handler has seen

	key      string        // the effect key
	isCharge bool          // the request has moved money, and is not a replay
	ends     time.Duration // when the provider responds to a request that is not a replay
}

const (
	startEvent  = "start"  // the handler has started
	runEvent    = "run"    // the work of a step runs
	cancelEvent = "cancel" // the work has stopped waiting for its response
	settleEvent = "settle" // a settle function asks about a step
	seenEvent   = "seen"   // the handler continues after a step
	sendEvent   = "send"   // the member has responded to a value for a wait
)

// What a handler can see instead of a value.
const (
	failedOutcome  = "failed"
	skippedOutcome = ""
	caughtError    = "caught"
)

func selectEvents(events []event, kind string, step int) (selected []event) {
	for _, e := range events {
		if e.kind == kind && e.step == step {
			selected = append(selected, e)
		}
	}
	return selected
}

// incident is a fault as it has happened, or a stall. A deployment lasts until the old worker exits.
type incident struct {
	kind         string
	worker       int
	began, ended time.Duration
}

const (
	stall      = "stall" // the member or a worker was slow to respond
	allWorkers = -1
	never      = time.Duration(math.MaxInt64 / 2)
)

// jobStatus is a job as the HTTP API shows it.
type jobStatus struct {
	ID, State, Reason, Result string
	Steps                     []stepStatus
	Waits                     []waitStatus
	Attempts                  []pastDelivery
	WaitingFor                []string `json:"waiting_for"`
	ReasonCode                string   `json:"reason_code"`

	Cleanup *jobStatus
	Ended   struct{ ID, Cause string } // only in a cleanup
}

type stepStatus struct{ Name, State string }

type waitStatus struct {
	Name     string
	BeganAgo *millis `json:"began_ms,string"`
}

type pastDelivery struct {
	Token      uint64 `json:",string"`
	BeganAgo   millis `json:"began_ms,string"`
	EndedAgo   millis `json:"ended_ms,string"`
	How, Error string
}

func (p pastDelivery) keptLease() bool {
	return p.How == "failed" || p.How == "released" || p.How == "suspended"
}

func (j jobStatus) stateOf(step int) string {
	for _, s := range j.Steps {
		if s.Name == strconv.Itoa(step) {
			return s.State
		}
	}
	return ""
}

// delivery is empty if the server does not show this delivery.
func (j jobStatus) delivery(token uint64) pastDelivery {
	for _, past := range j.Attempts {
		if past.Token == token {
			return past
		}
	}
	return pastDelivery{}
}

func (j jobStatus) hasStep(state string) bool {
	return slices.ContainsFunc(j.Steps, func(s stepStatus) bool { return s.State == state })
}

// hasBegunWait is false for a name that only has a value.
func (j jobStatus) hasBegunWait(name string) bool {
	return slices.ContainsFunc(j.Waits, func(w waitStatus) bool { return w.Name == name && w.BeganAgo != nil })
}

// isAtRest reports whether the job has ended, or waits for a decision that the server reports.
func (j jobStatus) isAtRest() bool {
	awaitsDecision := j.State == "needs-decision" && (j.hasStep("needs-reconcile") || j.ReasonCode == stepsChanged)
	return j.State == "done" || (j.State == "dead" || awaitsDecision) && !j.hasStep("running")
}

// history is everything that is known about one handler.
type history struct {
	handler
	lease, grace time.Duration
	events       []event
	incidents    []incident
	job          jobStatus
	cleanup      *cleanupHistory // nil if the plan has no cleanups
}

type blame int

const (
	excused blame = iota
	unsure
	violated
)

// finding is a broken promise. Findings with the same summary and blame are reported together.
type finding struct {
	promise int
	blame   blame
	summary string
	step    int
}

const noStep = -1

func (f finding) isExcused() bool { return f.blame == excused }

func (h history) check() []finding {
	// The other promises find a step by its name.
	if h.Change != nil {
		return slices.DeleteFunc(h.checkChange(), finding.isExcused)
	}

	findings := slices.Concat(h.checkStarts(), h.checkEnd(), h.checkSuspensions(), h.checkUnchanged())
	for step, s := range h.Steps {
		if s.Wait != nil {
			findings = append(findings, h.checkWait(step)...)
			continue
		}
		findings = slices.Concat(findings, h.checkOutcomes(step), h.checkRepeats(step))
		findings = slices.Concat(findings, h.checkUndecided(step), h.checkUnknown(step))
	}
	findings = slices.Concat(findings, h.checkLedger(), h.checkDeath(), h.checkCleanup())
	return slices.DeleteFunc(findings, finding.isExcused)
}

func (h history) starts() []event { return selectEvents(h.events, startEvent, 0) }

// runs are in the order of their deliveries, because the request of a frozen worker arrives late.
func (h history) runs(step int) []event {
	runs := selectEvents(h.events, runEvent, step)
	slices.SortStableFunc(runs, func(a, b event) int { return cmp.Compare(a.token, b.token) })
	return runs
}

func (h history) outcomes(step int) []event {
	seen := selectEvents(h.events, seenEvent, step)
	return slices.DeleteFunc(seen, func(e event) bool { return e.value == caughtError })
}

func inDelivery(events []event, token uint64) (_ event, isFound bool) {
	for _, e := range events {
		if e.token == token {
			return e, true
		}
	}
	return event{}, false
}

// ---- Promise 1: a stored step never runs again, and each attempt sees the same outcome ----

func (h history) checkOutcomes(step int) (findings []finding) {
	outcomes := h.outcomes(step)
	if len(outcomes) == 0 {
		return nil
	}
	first := outcomes[0]
	add := func(summary string) { findings = append(findings, finding{1, violated, summary, step}) }

	if slices.ContainsFunc(outcomes, func(e event) bool { return e.value != first.value }) {
		add("two attempts saw different outcomes of a step")
	}

	isGenuine := first.value == skippedOutcome && h.Steps[step].Policy == "skip"
	for _, run := range h.runs(step) {
		if run.value != "" && run.value == first.value {
			isGenuine = true
		}
		if run.token >= first.token && run.at > first.at {
			add("a stored step ran again")
		}
	}
	if !isGenuine {
		add("a handler saw an outcome that the provider never gave")
	}
	return findings
}

// ---- Promise 2: a step repeats or needs a decision only for a reason of its own ----

// leavesUnknown reports whether the work has failed in a way that proves nothing.
func (s handlerStep) leavesUnknown(response string) bool {
	isUnclear := slices.Contains([]string{broken, hangsUp, slow, lostDecline, conflict}, response)
	return isUnclear || response == declined && !s.Declare
}

func (s handlerStep) mayRepeat() bool { return s.Policy == "retry" || s.Policy == "settle" }

func (h history) checkRepeats(step int) (findings []finding) {
	s := h.Steps[step]
	runs := h.runs(step)
	for i := 1; i < len(runs); i++ {
		switch previous := runs[i-1]; {
		case previous.response == busy:
		case !s.mayRepeat() || previous.token == runs[i].token:
			findings = append(findings, finding{2, violated, "a step repeated against its policy", step})
		case h.wasSettled(runs[i]):
			findings = append(findings, finding{2, violated, "a step repeated although settle found its outcome", step})
		case !s.leavesUnknown(previous.response):
			blame, cause := h.explain(previous.token, step)
			findings = append(findings, finding{2, blame, "a step repeated " + cause, step})
		}
	}
	return findings
}

func (h history) wasSettled(run event) bool {
	answer, _ := inDelivery(selectEvents(h.events, settleEvent, run.step), run.token)
	return answer.value != ""
}

// checkUndecided checks the deliveries in which a settle function has had no answer. The job must
// ask again later, without using an attempt and without a person.
func (h history) checkUndecided(step int) (findings []finding) {
	add := func(summary string) { findings = append(findings, finding{2, violated, summary, step}) }

	for _, question := range selectEvents(h.events, settleEvent, step) {
		if question.response != undecided {
			continue
		}

		_, hasRun := inDelivery(h.runs(step), question.token)
		_, hasOutcome := inDelivery(h.outcomes(step), question.token)
		if hasRun || hasOutcome {
			add("a handler went on although settle was undecided")
		}
		if h.job.delivery(question.token).How == "failed" && !h.metIncident(question.token) {
			add("an undecided settle function used an attempt")
		}
		if h.job.State == "needs-decision" && slices.Contains(h.job.WaitingFor, strconv.Itoa(step)) && h.Steps[step].Policy == "settle" {
			add("a job waits for a person instead of asking settle again")
		}
	}
	return findings
}

// checkUnknown also covers a skipped step, which is a decision that was made in advance.
func (h history) checkUnknown(step int) []finding {
	symptom, isUnknown := map[string]string{
		"needs-reconcile": "a step needs a decision ",
		"skipped":         "a step was skipped ",
	}[h.job.stateOf(step)]
	if !isUnknown {
		return nil
	}

	var last event
	if runs := h.runs(step); len(runs) > 0 {
		last = runs[len(runs)-1]
	}
	// Skipping a step whose work has failed would hide that failure.
	if h.Steps[step].leavesUnknown(last.response) && h.job.stateOf(step) != "skipped" {
		return nil
	}

	// A later delivery may have begun the step without reaching the provider. The best excuse counts.
	couldBeginAgain := last.response == "" || last.response == busy || h.Steps[step].mayRepeat()
	var suspects []finding
	for _, start := range h.starts() {
		isLater := couldBeginAgain && start.token > last.token && h.hasReached(start.token, step)
		if start.token == last.token || isLater {
			blame, cause := h.explain(start.token, step)
			suspects = append(suspects, finding{2, blame, symptom + cause, step})
		}
	}
	if len(suspects) == 0 {
		return []finding{{2, violated, symptom + "although no attempt could begin it", step}}
	}
	return []finding{slices.MinFunc(suspects, func(a, b finding) int { return cmp.Compare(a.blame, b.blame) })}
}

func (h history) hasReached(token uint64, step int) bool {
	if h.Joins || h.Steps[step].Undoes {
		return true
	}

	for earlier := range step {
		if _, isSeen := inDelivery(h.outcomes(earlier), token); !isSeen {
			return false
		}
	}
	return true
}

// explain judges a delivery that has not reported how the work of a step ended.
func (h history) explain(token uint64, step int) (_ blame, cause string) {
	blame, cause := h.explainByFaults(token, step)
	if slices.ContainsFunc(h.incidentsOf(token), h.isStallOfMachine) {
		blame = min(blame, unsure)
	}
	return blame, cause
}

func (h history) metHarmfulFault(token uint64) bool {
	return slices.ContainsFunc(h.incidentsOf(token), func(it incident) bool { return isHarmful(it.kind) })
}

func (h history) metIncident(token uint64) bool {
	return slices.ContainsFunc(h.incidentsOf(token), func(it incident) bool { return it.kind != noFault })
}

func (h history) neededRenewal(past pastDelivery) bool {
	return (past.BeganAgo - past.EndedAgo).duration() > h.lease/2
}

// isStallOfMachine reports whether an incident is a slow probe that no planned fault accounts for.
func (h history) isStallOfMachine(it incident) bool {
	margin := h.lease / 6
	explains := func(fault incident) bool {
		blocksProbe := fault.kind == serverOutage || fault.kind == serverRestart || fault.kind == freeze
		return blocksProbe && fault.worker == it.worker && fault.began-margin <= it.began && it.ended <= fault.ended+margin
	}
	return it.kind == stall && !slices.ContainsFunc(h.incidents, explains)
}

func (h history) explainByFaults(token uint64, step int) (_ blame, cause string) {
	s := h.Steps[step]
	met := map[string]bool{}
	var stop *incident
	for _, it := range h.incidentsOf(token) {
		met[it.kind] = true
		if it.kind == deploy && min(it.ended, h.endOf(token)) >= it.began+h.grace {
			stop = &it
		}
	}

	past := h.job.delivery(token)
	mayHaveStalled := met[stall] || h.neededRenewal(past)

	switch {
	case met[kill] || met[freeze] || met[cutOff]:
		return excused, ""
	case stop != nil && h.missedHandover(token, step, *stop, past):
		return violated, "because a stopping worker began it late in its grace period"
	case stop != nil:
		return excused, ""
	case met[serverOutage] && s.mayRepeat():
		// It may be cancelled when its lease ends on the worker's clock.
		return excused, ""
	case h.wasCancelledInOutage(token, step):
		// No server can have asked for that, so it does not matter whether the lease expired later.
		return violated, "after an outage of the server"
	case !past.keptLease():
		return unsure, "after its job's lease expired"
	case met[storeOutage] && s.Enqueues && !(s.mayRepeat() && mayHaveStalled):
		return violated, "after an outage of the store"
	case met[serverOutage]:
		return violated, "after an outage of the server"
	case mayHaveStalled:
		return unsure, "in a slow attempt"
	}
	return violated, "without a reason"
}

func (h history) wasCancelledInOutage(token uint64, step int) bool {
	cancel, isCancelled := inDelivery(selectEvents(h.events, cancelEvent, step), token)
	return isCancelled && slices.ContainsFunc(h.incidentsOf(token), func(it incident) bool {
		return it.kind == serverOutage && it.began < cancel.at && cancel.at < it.ended
	})
}

// endOf returns a time at which a later delivery had replaced this one.
func (h history) endOf(token uint64) time.Duration {
	end := never
	for _, e := range h.events {
		if e.token > token {
			end = min(end, e.at)
		}
	}
	return end
}

// incidentsOf returns the incidents that may have affected a delivery. An incident before the
// handler's start counts too, because it may have delayed the delivery and used up its lease.
func (h history) incidentsOf(token uint64) (met []incident) {
	start, _ := inDelivery(h.starts(), token)
	for _, it := range h.incidents {
		isOwn := it.worker == allWorkers || it.worker == start.worker
		if isOwn && it.began <= h.endOf(token) && start.at <= it.ended+h.lease {
			met = append(met, it)
		}
	}
	return met
}

// missedHandover reports whether a stopping worker has begun a step in the second half of its grace
// period, although it had stored one.
func (h history) missedHandover(token uint64, step int, stop incident, past pastDelivery) bool {
	if step == 0 || h.MaxAttempts == 1 || h.Steps[step].Undoes {
		return false
	}

	// Count back from a time at which the grace period was over. If a stall has delayed the signal,
	// or the job has moved on because its lease expired, only the worker's exit proves that.
	graceEnd := min(stop.ended, h.endOf(token))
	if past.How == "expired" {
		graceEnd = stop.ended
	}
	for _, it := range h.incidentsOf(token) {
		if it.kind == stall && it.began <= stop.began && stop.began <= it.ended {
			graceEnd = stop.ended
		}
	}

	_, hasRun := inDelivery(h.runs(step-1), token)
	previous, isStored := inDelivery(h.outcomes(step-1), token)
	return hasRun && isStored && previous.at > graceEnd-h.grace/2
}

// ---- Promise 3: a handler without steps starts at most max_attempts times, unless it snoozes ----

func (h history) checkStarts() []finding {
	starts := slices.DeleteFunc(h.starts(), func(e event) bool { return e.response == busy })
	if len(h.Steps) > 0 || len(starts) <= h.MaxAttempts {
		return nil
	}
	return []finding{{3, violated, "a handler without steps started more than max_attempts times", noStep}}
}

// ---- Promise 4: each job ends or is reported, and none is done with a hidden unknown outcome ----

func (h history) checkEnd() []finding {
	if !h.job.isAtRest() {
		return []finding{{4, violated, "a job has not ended, and waits for no decision", noStep}}
	}
	if h.job.State != "done" {
		return nil
	}

	for step, s := range h.Steps {
		isStored := slices.Contains([]string{"completed", "failed", "skipped"}, h.job.stateOf(step))
		if s.Wait == nil && h.isNeededForResult(step) && !isStored {
			return []finding{{4, violated, "a job is done, but a step has no stored outcome", step}}
		}
	}
	if !slices.ContainsFunc(h.starts(), h.hasFinished) {
		return []finding{{4, violated, "a job is done, but no attempt saw all its outcomes", noStep}}
	}
	return nil
}

// isNeededForResult reports whether a handler must see this step before it returns the job's result.
func (h history) isNeededForResult(step int) bool {
	return h.Steps[step].Undoes == (h.job.Result == declinedResult)
}

func (h history) hasFinished(start event) bool {
	for step := range h.Steps {
		if _, isSeen := inDelivery(h.outcomes(step), start.token); !isSeen && h.isNeededForResult(step) {
			return false
		}
	}
	return start.response == paid
}

// lateCatches counts the caught errors after which a change may have got through. A client refuses
// changes only until it has reported the attempt, which can overtake a handler that is interrupted.
func (h history) lateCatches() (count int) {
	for _, e := range h.events {
		if e.kind != seenEvent || e.value != caughtError {
			continue
		}
		if h.metIncident(e.token) || !h.job.delivery(e.token).keptLease() {
			count++
		}
	}
	return count
}

// ---- Promise 9: a worker runs no more handlers than it has slots ----

// activity is a time during which a worker has certainly run a handler.
type activity struct {
	worker       int
	began, ended time.Duration
}

// activities leaves out the deliveries whose handler may have outlived its slot.
func (h history) activities() (all []activity) {
	for _, start := range h.starts() {
		if h.Joins || h.metIncident(start.token) {
			continue
		}

		own := activity{start.worker, start.at, start.at}
		for _, e := range h.events {
			if e.token == start.token && e.kind != cancelEvent {
				own.ended = max(own.ended, e.at, e.ends)
			}
		}
		all = append(all, own)
	}
	return all
}

// mostAtOnce returns the largest number of handlers that one worker has run at the same time.
func mostAtOnce(all []activity) (most int) {
	for _, newest := range all {
		running := 0
		for _, other := range all {
			if other.worker == newest.worker && other.began <= newest.began && newest.began <= other.ended {
				running++
			}
		}
		most = max(most, running)
	}
	return most
}

// describe returns the lines that show what has happened to a step, or to the whole job.
func (h history) describe(step int) []string {
	lines := []string{fmt.Sprintf("%s is %s, with max_attempts %d", h.Name, h.job.State, h.MaxAttempts)}
	if step != noStep {
		lines[0] += fmt.Sprintf("; step %d is %q: %s", step, h.job.stateOf(step), show(h.Steps[step]))
	}

	for _, e := range h.events {
		line := fmt.Sprintf("%5.1f s  worker %d, delivery %d: %s", e.at.Seconds(), e.worker, e.token, e.kind)
		if e.kind == sendEvent {
			line = fmt.Sprintf("%5.1f s  send %q to wait", e.at.Seconds(), e.value)
		}

		if e.kind == startEvent && h.Change != nil {
			lines = append(lines, line+" with version "+e.value)
		} else if e.kind == startEvent {
			lines = append(lines, line+" "+e.response)
		} else if step == noStep || e.step == step {
			lines = append(lines, fmt.Sprintf("%s %d %s", line, e.step, cmp.Or(e.response, e.value)))
		}
	}
	for _, past := range h.job.Attempts {
		lines = append(lines, fmt.Sprintf("delivery %d %s: %.200q", past.Token, past.How, past.Error))
	}
	if end := cmp.Or(h.job.Result, h.job.Reason); end != "" {
		lines = append(lines, fmt.Sprintf("it has ended with %.200s", end))
	}
	if h.cleanup != nil && h.job.Cleanup != nil {
		lines = append(lines, h.cleanup.describe(noStep)...)
	}
	return lines
}

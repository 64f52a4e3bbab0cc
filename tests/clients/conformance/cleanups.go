package main

// The cleanups of generated handlers: their plan, their part of a trial, and their promise.
//
// A cleanup asks about steps of its job, and then books or refunds each one. Booking and refunding
// are steps of its own, so the provider sees which branch each attempt has taken. To the provider,
// a cleanup is one more handler.

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
)

const (
	cleanupQueue    = "generated-cleanups"
	cleanupAttempts = 30
	// doomedPerSeed is the number of extra handlers, whose cleanups run during the first fault.
	doomedPerSeed = 12
)

// question reads the outcome of one step of the ended job.
type question struct {
	Step      int  `json:"step"`
	Settles   bool `json:"settles,omitempty"`
	Undecided int  `json:"undecided,omitempty"` // as for a step
	Then      work `json:"then"`                // of the step that books or refunds
}

// The positions of a question's steps in the cleanup. They share their names with the job's steps.
func bookStep(question int) int   { return 2 * question }
func refundStep(question int) int { return 2*question + 1 }

func (h handler) cleanupHandler() handler {
	cleanup := handler{Name: "the cleanup of " + h.Name, MaxAttempts: cleanupAttempts}
	for _, q := range h.Questions {
		step := handlerStep{work: q.Then, Policy: "retry", Undecided: q.Undecided}
		cleanup.Steps = append(cleanup.Steps, step, step)
	}
	return cleanup
}

// allHandlers returns the handlers of the jobs, and then those of their cleanups.
func (p plan) allHandlers() []handler {
	all := slices.Clone(p.Handlers)
	for _, h := range p.Handlers {
		all = append(all, h.cleanupHandler())
	}
	return all
}

func (p plan) cleanupIndex(job int) int { return len(p.Handlers) + job }

// cleanupPayload translates the cleanup of a job for a driver.
func (p plan) cleanupPayload(job int) object {
	h, index := p.Handlers[job], p.cleanupIndex(job)
	steps := p.entries(h.cleanupHandler(), index)

	// It asks about all steps first, and then again about each one that it acts on.
	questions, actions := []object{}, []object{}
	for i, q := range h.Questions {
		entry := object{"outcome": strconv.Itoa(q.Step)}
		if q.Settles {
			entry["settle"] = providerURL(index, bookStep(i), settleEvent)
		}
		questions = append(questions, entry)

		action := maps.Clone(entry)
		action["if_done"] = []object{steps[bookStep(i)]}
		action["otherwise"] = []object{steps[refundStep(i)]}
		actions = append(actions, action)
	}

	entries := append(questions, actions...)
	return object{"effect": work{}.fields(index, 0, startEvent), "steps": entries}
}

// ---- From a seed ----

// withCleanups returns the plan with a cleanup for each job, and with more jobs that need one.
func (g generator) withCleanups() plan {
	g.HasCleanups = true

	// These jobs may die late, so their cleanups are quick. A cleanup must ask about all steps or none,
	// and a question about a skipped step would make it unknown again, and hide the skip from promise 2.
	cannotBeAsked := func(s handlerStep) bool { return s.Policy == "skip" || s.IsNested }
	for i := range g.Handlers {
		h := &g.Handlers[i]
		if h.Change != nil || slices.ContainsFunc(h.Steps, cannotBeAsked) {
			continue
		}

		for step, s := range h.Steps {
			if s.Wait == nil {
				h.Questions = append(h.Questions, question{Step: step, Settles: g.chance(70), Undecided: s.Undecided})
			}
		}
	}

	for i := range doomedPerSeed {
		g.Handlers = append(g.Handlers, g.doomedHandler(i))
	}
	return g.plan
}

// doomedHandler has a step that succeeds, one that ends the job, and one that never begins. The
// index chooses the end, so that every seed has each one, both with and without settle.
func (g generator) doomedHandler(index int) handler {
	ends := []string{declined, busy, broken, hangsUp, slow, lostDecline}
	fatal := work{Takes: g.between(0, 500), Responses: []string{ends[index%len(ends)]}}

	h := handler{Name: fmt.Sprint("doomed-", index), Delay: g.between(0, 1500), MaxAttempts: 1}
	h.Steps = []handlerStep{
		{work: work{Takes: g.between(0, 500)}, Policy: pick(g, "", "skip", "retry")},
		{work: fatal, Policy: "retry", Declare: true, Retry: 100},
		{},
	}

	// A setback restarts the cleanup, which then repeats its earlier questions.
	for _, step := range g.Perm(len(h.Steps)) {
		then := work{Takes: g.between(0, 500), Responses: []string{pick(g, paid, busy, broken, hangsUp)}}
		h.Questions = append(h.Questions, question{Step: step, Settles: index < len(ends), Undecided: index % 2, Then: then})
	}
	return h
}

// ---- In a trial ----

// cleanupHistory is everything that is known about the cleanup of a job, which may have none.
type cleanupHistory struct {
	history
	count        int  // the jobs in the cleanup queue that name this job
	isJobRevived bool // by a redrive
}

// readJob returns a job with the whole status of its cleanup, and whether both are at rest.
func (t *trial) readJob(id string) (_ jobStatus, isAtRest bool, _ error) {
	var first, second struct{ Job jobStatus }
	err := t.cluster.call("jobs/"+id, nil, &first)
	job := first.Job
	if err != nil || job.Cleanup == nil {
		return job, job.isAtRest(), err
	}

	// Until its first delivery, a late success may remove the cleanup.
	if !job.Cleanup.isCleanupAtRest() {
		return job, false, nil
	}
	err = t.cluster.call("jobs/"+job.Cleanup.ID, nil, &second)
	job.Cleanup = &second.Job
	return job, job.isAtRest() && job.Cleanup.isCleanupAtRest(), err
}

func (j jobStatus) isCleanupAtRest() bool {
	return j.State == "done" || j.State == "dead" || j.State == "needs-decision"
}

// collectCleanups completes the histories. It comes last, because it redrives the dead jobs.
func (t *trial) collectCleanups(histories []history) error {
	var listed struct{ Jobs []jobStatus }
	if err := t.cluster.call("jobs?state=all&brief=true&limit=1000&queue="+cleanupQueue, nil, &listed); err != nil {
		return err
	}
	counts := map[string]int{}
	for _, cleanup := range listed.Jobs {
		counts[cleanup.Ended.ID]++
	}

	if err := t.redriveAll(histories); err != nil {
		return err
	}

	for i := range histories {
		h := &histories[i]
		h.addCleanup(t.recorder.eventsOf(t.cleanupIndex(i)), counts[h.job.ID])
		if h.job.Cleanup == nil {
			continue
		}

		redriven, _, err := t.readJob(h.job.ID)
		if err != nil {
			return err
		}
		h.cleanup.isJobRevived = redriven.State != "dead"
	}
	return nil
}

// redriveAll redrives the whole queue, and then the jobs with a cleanup by id. The queue is paused,
// so that a revived job cannot die again unnoticed.
func (t *trial) redriveAll(histories []history) error {
	ids := []string{}
	for _, h := range histories {
		if h.job.Cleanup != nil {
			ids = append(ids, h.job.ID)
		}
	}

	if err := t.configure(generatedQueue, object{"paused": true}); err != nil {
		return err
	}
	if err := t.cluster.call("queues:redrive", object{"queue": generatedQueue}, nil); err != nil {
		return err
	}
	return t.cluster.call("queues:redrive", object{"queue": generatedQueue, "ids": ids}, nil)
}

// addCleanup also marks the steps that the cleanup had to settle as unknown again. The other
// promises judge what the job has left behind.
func (h *history) addCleanup(events []event, count int) {
	h.cleanup = &cleanupHistory{count: count, history: history{
		handler: h.cleanupHandler(), lease: h.lease, grace: h.grace, events: events, incidents: h.incidents,
	}}
	if h.job.Cleanup == nil {
		return
	}
	h.cleanup.job = *h.job.Cleanup

	// If a job has failed without beginning a step, each question creates an unknown one.
	if !slices.ContainsFunc(h.events, func(e event) bool { return e.kind == runEvent }) {
		h.job.Steps = nil
		return
	}

	for i, q := range h.Questions {
		if len(h.cleanup.settlements(i)) > 0 {
			name := strconv.Itoa(q.Step)
			others := slices.DeleteFunc(h.job.Steps, func(s stepStatus) bool { return s.Name == name })
			h.job.Steps = append(others, stepStatus{name, "needs-reconcile"})
		}
	}
}

func (c cleanupHistory) settlements(question int) []event {
	return selectEvents(c.events, settleEvent, bookStep(question))
}

// ---- Promise 8: exactly the bad ends get a cleanup, and it agrees with the ledger ----

func (h history) checkCleanup() (findings []finding) {
	if h.cleanup == nil {
		return nil
	}
	if fault := h.faultInCleanupStart(); fault != "" {
		findings = append(findings, finding{8, violated, fault, noStep})
	}
	if h.job.Cleanup == nil {
		return findings
	}

	if fault := h.faultInCleanupEnd(); fault != "" {
		findings = append(findings, finding{8, violated, fault, noStep})
	}
	for i, q := range h.Questions {
		if fault := h.faultInAnswer(i); fault != "" {
			findings = append(findings, finding{8, h.judgeWrongAnswer(i), fault, q.Step})
		}
	}

	// A cleanup is an ordinary job too.
	own := h.cleanup.checkDeath()
	for step := range h.cleanup.Steps {
		own = slices.Concat(own, h.cleanup.checkOutcomes(step), h.cleanup.checkUndecided(step))
	}
	for _, f := range own {
		findings = append(findings, finding{8, f.blame, "in a cleanup, " + f.summary, noStep})
	}
	return findings
}

// faultInCleanupStart compares the end of a job with its cleanups. Promise 7 checks that a job has
// really spent its attempts.
func (h history) faultInCleanupStart() string {
	hasCleanup := h.job.Cleanup != nil
	hasEnded := h.job.State == "dead" || h.job.State == "done" // any other job may have died since
	mayBeRejected := h.hasUncaughtFailure() && !h.hasUndo()

	switch {
	case hasCleanup && h.job.State != "dead", !hasCleanup && hasEnded && h.cleanup.count > 0:
		return "a job has a cleanup, but has not ended badly"
	case !hasCleanup && h.job.State == "dead" && !h.mayNeedPerson():
		return "a job has ended badly, but has no cleanup"
	case !hasCleanup:
		return ""
	case h.cleanup.count != 1:
		return "a job does not have exactly one cleanup"
	case h.cleanup.job.Ended.Cause == "rejected" && !mayBeRejected:
		return "a mistake has started a cleanup"
	case h.cleanup.isJobRevived:
		return "a redrive has revived a job with a cleanup"
	}
	return ""
}

// mayNeedPerson reports whether a dead job has made a mistake, or may have finished.
func (h history) mayNeedPerson() bool {
	hasMistake := h.Mistake != "" && h.job.diedOf(h.Mistake)
	return hasMistake || strings.Contains(h.job.Reason, mayHaveFinished)
}

func (h history) faultInCleanupEnd() string {
	c := h.cleanup
	if !c.job.isCleanupAtRest() {
		return "a cleanup has not ended, and waits for no decision"
	}

	isLeftToPerson := func(q question) bool {
		return !q.Settles && slices.Contains(c.job.WaitingFor, strconv.Itoa(q.Step))
	}
	if c.job.State == "needs-decision" && !slices.ContainsFunc(h.Questions, isLeftToPerson) {
		return "a cleanup needs a decision without a reason"
	}

	starts := c.starts()
	for _, start := range starts {
		hasSameKey := func(e event) bool { return e.key == start.key }
		if start.key != starts[0].key || slices.ContainsFunc(h.starts(), hasSameKey) {
			return "a cleanup does not have one effect key of its own"
		}
	}
	return ""
}

// faultInAnswer compares what the attempts of a cleanup have done after a question with the ledger.
func (h history) faultInAnswer(question int) string {
	c, step := h.cleanup, h.Questions[question].Step
	book, refund := bookStep(question), refundStep(question)
	hasBooked := len(c.runs(book)) > 0
	hasRefunded := len(c.runs(refund)) > 0
	isCharged := len(h.charges(step)) > 0

	switch {
	case hasBooked && hasRefunded:
		return "two attempts of a cleanup saw different outcomes"
	case hasBooked && !isCharged:
		return "a cleanup has booked a step that was not charged"
	case hasRefunded && isCharged:
		return "a cleanup has missed a charge"
	case c.job.State != "done":
		return ""
	case len(c.charges(book))+len(c.charges(refund)) != 1:
		return "a cleanup is done, but has not booked or refunded a step exactly once"
	}

	var answers []any
	_ = json.Unmarshal([]byte(c.job.Result), &answers)
	if question >= len(answers) || !h.isTrueAnswer(step, answers[question]) {
		return "a cleanup's result differs from the ledger"
	}
	return ""
}

func (h history) isTrueAnswer(step int, answer any) bool {
	fields, _ := answer.(object)
	if charges := h.charges(step); len(charges) > 0 {
		return fields["done"] == charges[0].value
	}
	if slices.ContainsFunc(h.runs(step), func(e event) bool { return e.value == failedOutcome }) {
		return fields["failed"] == "http_402"
	}
	return answer == "no-effect"
}

// judgeWrongAnswer allows for a request that has reached the provider only after a later delivery's
// settle function had looked for it. A real one would wait until the attempt is old enough.
func (h history) judgeWrongAnswer(question int) blame {
	step := h.Questions[question].Step
	settlements := slices.Concat(selectEvents(h.events, settleEvent, step), h.cleanup.settlements(question))

	for _, run := range h.runs(step) {
		hasOvertaken := func(e event) bool { return e.response != undecided && e.token > run.token && e.at < run.at }
		if !slices.ContainsFunc(settlements, hasOvertaken) {
			continue
		}
		if h.metHarmfulFault(run.token) {
			return excused
		}
		return unsure
	}
	return violated
}

package main

// The deployments of generated handlers: their plan, their two versions, and their promise.
//
// A deployment adds, removes or renames one step or wait. The payload has the code from before and
// after it, and the provider's response to each start selects one. So the oracle knows the code of
// every delivery. A renamed step keeps its URL, so the ledger shows if it is charged again.

import (
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
)

// The server's reason codes for a job whose handler has skipped something.
const (
	stepsChanged = "steps-changed"
	valueUnread  = "value-unread"
)

// The kinds of changes.
const (
	adds    = "add"
	removes = "remove"
	renames = "rename"
)

var changeKinds = []string{adds, removes, renames}

// The versions of a handler, as the provider names them.
const (
	oldCode = "0"
	newCode = "1"
)

// codeChange is a deployment that changes one of a handler's steps or waits.
type codeChange struct {
	Kind       string `json:"kind"`
	Step       int    `json:"step"`
	IsDeclared bool   `json:"declared,omitempty"` // with `patched` or `retire`
	// The version of each start, such as "0010" for a rollback. Later starts have the last one.
	Versions string `json:"versions"`
}

func (c codeChange) fits(steps []handlerStep) bool {
	hasVersions := c.Versions != "" && strings.Trim(c.Versions, oldCode+newCode) == ""
	return slices.Contains(changeKinds, c.Kind) && 0 <= c.Step && c.Step < len(steps) && hasVersions
}

func (c codeChange) versionOf(start int) string {
	return string(c.Versions[min(start, len(c.Versions)-1)])
}

func (c codeChange) oldName() string { return strconv.Itoa(c.Step) }
func (c codeChange) newName() string { return c.oldName() + "-renamed" }

// has reports whether a version of the handler has a step or wait, under either name.
func (c codeChange) has(version string, step int) bool {
	isAbsent := c.Kind == adds && version == oldCode || c.Kind == removes && version == newCode
	return step != c.Step || !isAbsent
}

// versions returns the entries of the old and the new code.
func (c codeChange) versions(entries []object) [][]object {
	entry := entries[c.Step]
	renamed := maps.Clone(entry)
	renamed["name"] = c.newName()
	with := func(changed ...object) []object {
		return slices.Concat(entries[:c.Step], changed, entries[c.Step+1:])
	}

	// A patch may have the name of a step.
	patch := func(then object, otherwise ...object) object {
		return object{"patched": c.oldName(), "then": []object{then}, "otherwise": append([]object{}, otherwise...)}
	}

	switch {
	case c.Kind == adds && c.IsDeclared:
		return [][]object{with(), with(patch(entry))}
	case c.Kind == adds:
		return [][]object{with(), entries}
	case c.Kind == removes && c.IsDeclared:
		return [][]object{entries, with(object{"retire": []string{c.oldName()}})}
	case c.Kind == removes:
		return [][]object{entries, with()}
	case c.IsDeclared:
		return [][]object{entries, with(patch(renamed, entry))}
	}
	return [][]object{entries, with(renamed)}
}

// ---- From a seed ----

// changedPerSeed is the number of handlers with a deployment:
//   - Twelve have passed the place of their change. They have each kind of change to a step and to
//     a wait, both declared and not.
//   - Six meet their change at any time.
//   - Six are rolled back.
const changedPerSeed = 24

// changedHandler has two sleeps, so its code can change at several points of its job.
func (g generator) changedHandler(index int) handler {
	step := func() handlerStep {
		response := pick(g, paid, paid, busy, hangsUp)
		return handlerStep{work: work{Takes: g.between(0, 300), Responses: []string{response}}, Policy: "retry"}
	}
	sleep := func() handlerStep {
		return handlerStep{Wait: &plannedWait{Timeout: g.between(500, 1500), IsSleep: true}}
	}
	steps := []handlerStep{step(), sleep(), step(), sleep(), step()}

	c := &codeChange{Kind: changeKinds[index%3], Step: g.IntN(len(steps) + 1), IsDeclared: g.chance(70)}
	switch {
	case index < 12:
		c.Step, c.IsDeclared = g.IntN(4), index < 6
		c.Versions = strings.Repeat(oldCode, startsToPass(steps, c.Step)) + newCode
	case index < 18:
		c.Versions = pick(g, "01", "01", "001", "0001")
	default:
		c.Versions = pick(g, "10", "110", "010", "0110", "101", "0101")
	}

	// Senders know only one name, so a renamed wait would never end.
	changed := step()
	if isWait := index/3%2 == 1; isWait && c.Kind == renames {
		changed = sleep()
	} else if isWait {
		changed = g.wait()
	}

	steps = slices.Insert(steps, c.Step, changed)
	return handler{Name: fmt.Sprint("changed-", index), MaxAttempts: 10, Steps: steps, Change: c}
}

// startsToPass returns how often a handler starts until it sleeps at or after this position.
func startsToPass(steps []handlerStep, position int) (starts int) {
	for i, s := range steps {
		if s.Wait != nil || s.Responses[0] != paid {
			starts++
		}
		if s.Wait != nil && i >= position {
			break
		}
	}
	return starts
}

// ---- Promise 10: a deployment repeats nothing, and only stops a job if it is not declared ----

func (h history) checkChange() (findings []finding) {
	c := h.Change
	add := func(summary string, step int) { findings = append(findings, finding{10, violated, summary, step}) }

	for step := range h.Steps {
		if len(h.charges(step)) > 1 {
			add("a step was charged twice after a deployment", step)
		}
	}
	if c.Kind == renames && h.job.hasBegunWait(c.oldName()) && h.job.hasBegunWait(c.newName()) {
		add("a renamed wait began again", c.Step)
	}

	hasBegun := len(h.runs(c.Step)) > 0 || h.job.hasBegunWait(c.oldName())
	if c.Kind == adds && hasBegun && h.mustBeSpared() {
		add("an added step or wait began although its job had passed that place", c.Step)
	}

	isReported := h.job.ReasonCode == stepsChanged || h.job.ReasonCode == valueUnread
	switch {
	case isReported && !h.mayBeStopped():
		add("a job is stopped although its steps have not changed, or the change is declared", noStep)
	case isReported:
	case h.job.State == "dead":
		findings = append(findings, h.checkDeath()...)
	case h.job.State != "done":
		add("a job is neither done nor reported after a deployment", noStep)
	case !slices.ContainsFunc(h.starts(), h.hasFinishedVersion):
		add("a job is done, but has left out a step or a wait of its code", noStep)
	}
	return findings
}

// checkUnchanged is for the handlers that have no deployment.
func (h history) checkUnchanged() []finding {
	if h.job.ReasonCode != stepsChanged {
		return nil
	}
	return []finding{{10, violated, "a job is stopped although its steps have not changed", noStep}}
}

// hasSwitched reports whether a delivery with the first version came before one with the second.
// That may differ from the plan, because the start of a frozen worker arrives late.
func (h history) hasSwitched(first, second string) bool {
	return slices.ContainsFunc(h.starts(), func(e event) bool {
		return e.value == second && h.firstToken(first) < e.token
	})
}

// firstToken returns the first delivery with this version, or the largest token.
func (h history) firstToken(version string) uint64 {
	first := ^uint64(0)
	for _, start := range h.starts() {
		if start.value == version {
			first = min(first, start.token)
		}
	}
	return first
}

func (h history) mayBeStopped() bool {
	isRolledBack := h.hasSwitched(newCode, oldCode)
	return isRolledBack || !h.Change.IsDeclared && h.hasSwitched(oldCode, newCode)
}

// mustBeSpared reports whether the job had certainly passed the place of an added step or wait when
// it met the new code. Without a patch, a step that did nothing is no evidence of that, and a wait
// only holds back another wait.
func (h history) mustBeSpared() bool {
	c := h.Change
	countsWaits := c.IsDeclared || h.Steps[c.Step].Wait != nil

	return slices.ContainsFunc(h.events, func(e event) bool {
		switch {
		case e.token >= h.firstToken(newCode):
			return false
		case e.kind == startEvent:
			isSuspended := h.job.delivery(e.token).How == "suspended"
			return countsWaits && isSuspended && h.hasReached(e.token, c.Step)
		case e.kind == runEvent:
			return e.step > c.Step && (e.isCharge || c.IsDeclared)
		}
		return countsWaits && e.kind == seenEvent && e.step > c.Step && e.value != caughtError
	})
}

// mayBeSpared reports whether the old code may have passed the place of a declared addition.
func (h history) mayBeSpared() bool {
	c := h.Change
	if c.Kind != adds || !c.IsDeclared || c.Step == len(h.Steps)-1 {
		return false
	}
	return slices.ContainsFunc(h.starts(), func(e event) bool {
		return e.value == oldCode && h.hasReached(e.token, c.Step)
	})
}

func (h history) hasFinishedVersion(start event) bool {
	for step := range h.Steps {
		isNeeded := h.Change.has(start.value, step) && !(step == h.Change.Step && h.mayBeSpared())
		if _, isSeen := inDelivery(h.outcomes(step), start.token); isNeeded && !isSeen {
			return false
		}
	}
	return true
}

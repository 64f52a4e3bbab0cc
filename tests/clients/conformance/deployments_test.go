package main

import (
	"slices"
	"testing"
)

var sleeps = handlerStep{Wait: &plannedWait{IsSleep: true}}

// deployed describes a job whose deliveries 1, 2 and so on have had these versions.
func deployed(c codeChange, steps ...handlerStep) *history {
	h := newHistory(steps...)
	h.Change, h.events = &c, nil
	for i := range c.Versions {
		h.add(float64(10*i), event{kind: startEvent, token: uint64(i + 1), response: paid, value: c.versionOf(i)})
	}
	return h
}

func (h *history) stop() *history {
	h.job.ReasonCode = stepsChanged
	return h.end("needs-decision")
}

// finish lets a delivery see these steps, and then complete the job.
func (h *history) finish(token uint64, steps ...int) *history {
	for _, step := range steps {
		h.see(50, token, step, "receipt")
	}
	return h.end("done")
}

func (h *history) beginWaits(names ...string) *history {
	for _, name := range names {
		h.job.Waits = append(h.job.Waits, waitStatus{name, new(millis)})
	}
	return h
}

func (h *history) expectChange(t *testing.T, isBroken bool) {
	t.Helper()
	h.expectOf(t, []int{10}, map[bool][]string{true: {"10"}}[isBroken])
}

func TestOnlyAnUndeclaredChangeOrARollbackStopsAJob(t *testing.T) {
	stopped := func(isDeclared bool, versions string) *history {
		return deployed(codeChange{renames, 0, isDeclared, versions}, retries).stop()
	}

	stopped(false, "01").expectChange(t, false)
	stopped(true, "010").expectChange(t, false)
	stopped(true, "01").expectChange(t, true)
	stopped(false, "11").expectChange(t, true)
	newHistory(asks).stop().expectChange(t, true)
}

func TestARenamedStepOrWaitDoesNotRunAgain(t *testing.T) {
	renamed := func(s handlerStep) *history { return deployed(codeChange{renames, 0, false, "10"}, s).finish(2, 0) }

	renamed(retries).charge(1, 2, 1, 0).expectChange(t, false)
	renamed(retries).charge(1, 2, 1, 0).charge(11, 12, 2, 0).expectChange(t, true)
	renamed(sleeps).beginWaits("0-renamed").expectChange(t, false)
	renamed(sleeps).beginWaits("0-renamed", "0").expectChange(t, true)
}

func TestAnAdditionSparesAJobThatHasPassedItsPlace(t *testing.T) {
	added := func(isDeclared bool, steps ...handlerStep) *history {
		return deployed(codeChange{adds, 0, isDeclared, "01"}, steps...).finish(2, 0, 1)
	}

	added(true, retries, retries).charge(11, 12, 2, 0).expectChange(t, false)
	added(true, retries, retries).run(1, 1, 1, busy).charge(11, 12, 2, 0).expectChange(t, true)
	added(true, retries, sleeps).endDelivery("suspended", 0).charge(11, 12, 2, 0).expectChange(t, true)

	added(false, sleeps, retries).charge(1, 2, 1, 1).beginWaits("0").expectChange(t, true)
	added(false, sleeps, sleeps).endDelivery("suspended", 0).beginWaits("0").expectChange(t, true)
	added(false, retries, retries).run(1, 1, 1, busy).charge(11, 12, 2, 0).expectChange(t, false)
	added(false, retries, sleeps).endDelivery("suspended", 0).charge(11, 12, 2, 0).expectChange(t, false)
}

func TestAJobThatHasNotPassedAnAdditionRunsIt(t *testing.T) {
	added := func() *history { return deployed(codeChange{adds, 1, true, "01"}, retries, retries, retries) }

	added().finish(2, 0, 1, 2).expectChange(t, false)
	added().finish(2, 0, 2).expectChange(t, true)
	added().see(1, 1, 0, "receipt").finish(2, 0, 2).expectChange(t, false)
}

func TestAChangedJobIsDoneOrReported(t *testing.T) {
	removed := func() *history { return deployed(codeChange{removes, 0, true, "01"}, sleeps, retries) }

	removed().finish(2, 1).expectChange(t, false)
	removed().end("snoozed").expectChange(t, true)

	unread := removed()
	unread.job.ReasonCode = valueUnread
	unread.expectChange(t, true)
}

func TestEverySeedHasEachKindOfChange(t *testing.T) {
	type shape struct {
		kind               string
		isWait, isDeclared bool
	}

	var shapes []shape
	for _, h := range generate(0, faultKinds).Handlers {
		if c := h.Change; c != nil {
			if it := (shape{c.Kind, h.Steps[c.Step].Wait != nil, c.IsDeclared}); !slices.Contains(shapes, it) {
				shapes = append(shapes, it)
			}
		}
	}

	if len(shapes) != 4*len(changeKinds) {
		t.Errorf("the changes are only %v", shapes)
	}
}

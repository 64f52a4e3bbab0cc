package tenure

import (
	"context"
	"errors"
	"io"
	"testing"
	"time"
)

// offlineAttempt returns a running attempt that has neither a worker nor a server.
func offlineAttempt(t *testing.T) *jobAttempt {
	ctx, stop := context.WithCancelCause(t.Context())
	job := &Job{MaxAttempts: 2, handler: &handlerState{stop: stop, onLook: func() {}}}
	return newJobAttempt(ctx, job, func(error) {})
}

func admitStep(a *jobAttempt, name string) (*workScope, error) {
	step := &workScope{attempt: a, parent: a.root, kind: stepKind, name: name, ctx: a.ctx}
	return step, a.admit(step)
}

func wantsPhase(t *testing.T, a *jobAttempt, want attemptPhase) {
	t.Helper()
	if a.phase != want {
		t.Fatalf("the phase is %d, not %d", a.phase, want)
	}
}

func TestAnEndedAttemptLetsOnlyRunningStepsContinueAndReportsItsCause(t *testing.T) {
	a := offlineAttempt(t)
	charge, _ := admitStep(a, "charge")
	mail, _ := admitStep(a, "mail")

	charge.endAttempt(io.EOF)
	charge.finish()

	wantsPhase(t, a, phaseEnded)
	_, refused := admitStep(a, "ship")
	wants(t, refused, ErrAttemptEnded)
	wants(t, a.root.admitChange("kv:put", nil), ErrAttemptEnded)
	check(t, mail.admitChange("kv:put", nil))
	wants(t, a.outcome(a.handlerReturned(nil)), io.EOF)
}

func TestAnAttemptClosesWhenItsHandlerAndItsStepsHaveReturned(t *testing.T) {
	a := offlineAttempt(t)
	charge, _ := admitStep(a, "charge")

	returned := a.handlerReturned(nil)
	wantsPhase(t, a, phaseRunning)
	charge.finish()

	wantsPhase(t, a, phaseClosed)
	_, refused := admitStep(a, "ship")
	wants(t, refused, ErrAttemptEnded)
	wants(t, a.outcome(returned), ErrInvalid)
}

func TestAHandoverNeedsAStoredStepAndNoOpenHold(t *testing.T) {
	a := offlineAttempt(t)
	var worker handover
	worker.makeDue(time.Hour)

	beforeStep := a.isHandoverDue(&worker)
	a.noteStoredStep(time.Second)
	afterStep := a.isHandoverDue(&worker)
	a.job.handler.openHold()
	duringHold := a.isHandoverDue(&worker)

	if beforeStep || !afterStep || duringHold {
		t.Fatal(beforeStep, afterStep, duringHold)
	}
}

func TestTheHighestNoticeOfAStopDecidesAboutASuccess(t *testing.T) {
	for _, c := range []struct {
		notices       []stopNotice
		want          error
		isUnconfirmed bool
	}{
		{nil, nil, false},
		{[]stopNotice{sawError}, errStopping, false},
		{[]stopNotice{holdsDone, sawError}, errStopping, true},
		{[]stopNotice{failedCheck, listens}, errStopping, false},
	} {
		a := offlineAttempt(t)
		a.job.handler.stop(errStopping)
		for _, notice := range c.notices {
			a.job.handler.note(notice)
		}

		outcome := a.result(nil).toReport().outcome

		if !errors.Is(outcome, c.want) || isUnconfirmed(outcome) != c.isUnconfirmed {
			t.Errorf("after %v, the outcome is %v", c.notices, outcome)
		}
	}
}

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

func TestAnEndedAttemptLetsOnlyARunningOnceContinueAndReportsItsCause(t *testing.T) {
	a := offlineAttempt(t)
	inHandler := callStack{isInHandler: true}
	charge, _ := a.root.begin(stepKind, "charge", inHandler)
	mail, _ := a.root.begin(onceKind, "mail", callStack{})

	charge.endAttempt(io.EOF)
	charge.finish()

	_, refused := a.root.begin(stepKind, "ship", inHandler)
	wants(t, refused, ErrAttemptEnded)
	wants(t, a.root.admitChange("kv:put", nil), ErrAttemptEnded)
	check(t, mail.admitChange("kv:put", nil))
	wants(t, a.handlerReturned(nil), io.EOF)
}

func TestAMisplacedStepOverridesAnEarlierCause(t *testing.T) {
	a := offlineAttempt(t)
	pause, _ := a.root.begin(waitKind, "pause", callStack{isInHandler: true})
	pause.endAttempt(errSuspended)
	pause.finish()

	a.root.begin(stepKind, "mail", callStack{})

	wants(t, a.handlerReturned(nil), ErrInvalid)
}

func TestAnotherJobsHandlerCannotRunAStepBesideOurs(t *testing.T) {
	a := offlineAttempt(t)
	inHandler := callStack{isInHandler: true}
	a.root.begin(stepKind, "charge", inHandler)

	_, refused := a.root.begin(stepKind, "mail", inHandler)

	wants(t, refused, ErrInvalid)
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

package main

import "testing"

// transfer describes a job that has spent its attempts, after this response to its only step.
func transfer(response string) *history {
	h := newHistory(retries).run(10, 1, 0, response).end("dead", "completed")
	h.events[1].isCharge = response == paid
	h.Questions = []question{{Settles: true}}
	return h
}

var (
	booking    = event{kind: runEvent, token: 5, step: bookStep(0), isCharge: true}
	refunding  = event{kind: runEvent, token: 6, step: refundStep(0), isCharge: true}
	settlement = event{kind: settleEvent, token: 5, at: seconds(20)}
)

const bookedResult, refundedResult = `[{"done": "receipt-1"}]`, `["no-effect"]`

func (h *history) cleanUp(result string, events ...event) *history {
	h.job.Cleanup = &jobStatus{State: "done", Result: result}
	h.addCleanup(events, 1)
	return h
}

func (h *history) withoutCleanup() *history {
	h.addCleanup(nil, 0)
	return h
}

func (h *history) expectCleanup(t *testing.T, wanted ...string) {
	t.Helper()
	h.expectOf(t, []int{8}, wanted)
}

func TestExactlyTheBadEndsGetACleanup(t *testing.T) {
	transfer(paid).withoutCleanup().expectCleanup(t, "8")
	transfer(paid).end("done").withoutCleanup().expectCleanup(t)
	transfer(paid).end("done").cleanUp(bookedResult, booking).expectCleanup(t, "8")

	twice := transfer(paid).cleanUp(bookedResult, booking)
	twice.cleanup.count = 2
	twice.expectCleanup(t, "8")
}

func TestAMistakeGetsNoCleanup(t *testing.T) {
	h := transfer(paid).dieOf("steps and waits run one at a time")
	h.Mistake = notOneAtATime
	h.withoutCleanup().expectCleanup(t)

	h.cleanUp(bookedResult, booking).cleanup.job.Ended.Cause = "rejected"
	h.expectCleanup(t, "8")
}

func TestARedriveRevivesNoJobWithACleanup(t *testing.T) {
	h := transfer(paid).cleanUp(bookedResult, booking)
	h.cleanup.isJobRevived = true
	h.expectCleanup(t, "8")
}

func TestEveryAttemptOfACleanupAgreesWithTheLedger(t *testing.T) {
	transfer(paid).cleanUp(bookedResult, booking).expectCleanup(t)
	transfer(broken).cleanUp(refundedResult, refunding).expectCleanup(t)
	transfer(declined).cleanUp(`[{"failed": "http_402"}]`, refunding).expectCleanup(t)

	transfer(paid).cleanUp(refundedResult, refunding).expectCleanup(t, "8")
	transfer(broken).cleanUp(bookedResult, booking).expectCleanup(t, "8")
	transfer(declined).cleanUp(refundedResult, refunding).expectCleanup(t, "8")
	transfer(paid).cleanUp(`[{"done": null}]`, booking).expectCleanup(t, "8")
	transfer(paid).cleanUp(bookedResult, refunding, booking).expectCleanup(t, "8")
	transfer(paid).cleanUp(bookedResult, booking, booking).expectCleanup(t, "8")
}

func TestOnlyARequestThatArrivesAfterSettleExcusesAMissedCharge(t *testing.T) {
	chargedAt := func(at float64) *history {
		h := transfer(paid)
		h.events[1].at = seconds(at)
		return h.cleanUp(refundedResult, settlement, refunding)
	}
	chargedAt(10).meet(freeze, 0, 10, 22).expectCleanup(t, "8")
	chargedAt(22).meet(freeze, 0, 10, 22).expectCleanup(t)
	chargedAt(22).expectCleanup(t, "8 unsure")
}

func TestOnlyACleanupWithoutSettleNeedsADecision(t *testing.T) {
	h := transfer(broken).cleanUp("")
	h.cleanup.job = jobStatus{State: "needs-decision", WaitingFor: []string{"0"}}
	h.expectCleanup(t, "8")

	h.Questions[0].Settles = false
	h.expectCleanup(t)
}

func TestACleanupDoesNotHideAStepThatWasUnknownWithoutAReason(t *testing.T) {
	transfer(paid).cleanUp(bookedResult, booking).expect(t)
	transfer(paid).cleanUp(bookedResult, settlement, booking).expect(t, "2")
}

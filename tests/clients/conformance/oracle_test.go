package main

import (
	"fmt"
	"reflect"
	"slices"
	"strconv"
	"testing"
	"time"
)

func seconds(s float64) time.Duration { return time.Duration(s * float64(time.Second)) }

// newHistory describes a dead job whose first delivery has started at 10 s, and failed after a second.
func newHistory(steps ...handlerStep) *history {
	h := &history{handler: handler{MaxAttempts: 2, Steps: steps}, lease: seconds(6), grace: seconds(4)}
	h.job = jobStatus{State: "dead", Attempts: []pastDelivery{{Token: 1, How: "failed", BeganAgo: 1000}}}
	return h.start(10, 1, paid)
}

func (h *history) add(at float64, e event) *history {
	e.at = seconds(at)
	h.events = append(h.events, e)
	return h
}

func (h *history) start(at float64, token uint64, response string) *history {
	return h.add(at, event{kind: startEvent, token: token, response: response})
}

func (h *history) run(at float64, token uint64, step int, response string) *history {
	value := map[string]string{paid: fmt.Sprint("receipt-", token), declined: failedOutcome}[response]
	return h.add(at, event{kind: runEvent, token: token, step: step, response: response, value: value})
}

func (h *history) see(at float64, token uint64, step int, outcome string) *history {
	return h.add(at, event{kind: seenEvent, token: token, step: step, value: outcome})
}

func (h *history) meet(kind string, worker int, began, ended float64) *history {
	h.incidents = append(h.incidents, incident{kind, worker, seconds(began), seconds(ended)})
	return h
}

func (h *history) joined() *history {
	h.Joins = true
	return h
}

func (h *history) endDelivery(how string, after millis) *history {
	h.job.Attempts = []pastDelivery{{Token: 1, How: how, BeganAgo: after}}
	return h
}

func (h *history) end(state string, steps ...string) *history {
	h.job.State = state
	for i, state := range steps {
		h.job.Steps = append(h.job.Steps, stepStatus{strconv.Itoa(i), state})
	}
	return h
}

// expect compares the findings of promises 1 to 5 with a list such as "1" and "2 unsure".
func (h *history) expect(t *testing.T, wanted ...string) {
	t.Helper()
	h.expectOf(t, []int{1, 2, 3, 4, 5}, wanted)
}

// expectMoney and expectDeath look at one promise each, so that a history can leave out the rest.
func (h *history) expectMoney(t *testing.T, wanted ...string) {
	t.Helper()
	h.expectOf(t, []int{6}, wanted)
}

func (h *history) expectDeath(t *testing.T, wanted ...string) {
	t.Helper()
	h.expectOf(t, []int{7}, wanted)
}

func (h *history) expectOf(t *testing.T, promises []int, wanted []string) {
	t.Helper()
	var got []string
	for _, f := range h.check() {
		if slices.Contains(promises, f.promise) {
			got = append(got, strconv.Itoa(f.promise)+map[blame]string{unsure: " unsure"}[f.blame])
		}
	}
	if !slices.Equal(got, wanted) {
		t.Errorf("wanted the findings %q, got %v", wanted, h.check())
	}
}

var (
	asks    = handlerStep{}
	retries = handlerStep{Policy: "retry"}
	skips   = handlerStep{Policy: "skip"}
)

func stored(s handlerStep) *history {
	return newHistory(s).run(10, 1, 0, paid).see(11, 1, 0, "receipt-1").start(20, 2, paid)
}

func repeated(s handlerStep, response string) *history {
	return newHistory(s).run(10, 1, 0, response).start(20, 2, paid).run(20, 2, 0, paid)
}

func unknownOutcome(s handlerStep, response string) *history {
	return newHistory(s).run(10, 1, 0, response).start(20, 2, paid).end("dead", "needs-reconcile")
}

func TestNoFaultExcusesRunningAStoredStep(t *testing.T) {
	stored(retries).run(21, 2, 0, paid).meet(kill, 0, 12, 12).expect(t, "1")
}

func TestTheLateRequestOfAFrozenWorkerIsNotANewRun(t *testing.T) {
	h := newHistory(retries).start(20, 2, paid).run(20, 2, 0, paid).see(21, 2, 0, "receipt-2")
	h.run(22, 1, 0, paid).meet(freeze, 0, 10, 22).expect(t)
}

func TestAttemptsSeeTheSameOutcome(t *testing.T) {
	stored(asks).see(21, 2, 0, "receipt-1").expect(t)
	stored(asks).see(21, 2, 0, caughtError).expect(t)
	stored(skips).see(21, 2, 0, skippedOutcome).expect(t, "1")
}

func TestAnOutcomeComesFromTheProvider(t *testing.T) {
	newHistory(asks).run(10, 1, 0, declined).see(11, 1, 0, failedOutcome).expect(t)
	newHistory(asks).run(10, 1, 0, broken).see(11, 1, 0, failedOutcome).expect(t, "1")
	newHistory(asks).run(10, 1, 0, broken).see(11, 1, 0, skippedOutcome).expect(t, "1")
}

func TestAStepRepeatsOnlyAsItsPolicyAllows(t *testing.T) {
	repeated(asks, busy).expect(t)
	repeated(retries, broken).expect(t)
	repeated(retries, paid).expect(t, "2")
	repeated(asks, broken).meet(kill, 0, 11, 11).expect(t, "2")

	found := event{kind: settleEvent, token: 2, value: "receipt-1"}
	repeated(handlerStep{Policy: "settle"}, hangsUp).add(20, found).expect(t, "2")
}

func TestOnlyAnUndeclaredFailureNeedsADecision(t *testing.T) {
	unknownOutcome(asks, hangsUp).expect(t)
	unknownOutcome(asks, declined).expect(t)
	unknownOutcome(handlerStep{Declare: true}, declined).expect(t, "2")
	unknownOutcome(asks, paid).expect(t, "2")
}

func TestFailedWorkIsNotSkipped(t *testing.T) {
	newHistory(skips).run(10, 1, 0, broken).end("dead", "skipped").expect(t, "2")
}

func TestAKillExcusesOnlyTheDeliveriesThatItHits(t *testing.T) {
	unknownOutcome(asks, paid).meet(kill, 0, 11, 11).expect(t)
	unknownOutcome(asks, paid).meet(kill, 1, 11, 11).expect(t, "2")
	unknownOutcome(asks, paid).meet(kill, 0, 21, 21).expect(t, "2")

	// The second delivery may have died between its begin and its request.
	unknownOutcome(asks, busy).meet(kill, 0, 21, 21).expect(t)
}

func TestAServerOutageExcusesARepeatButNoDecision(t *testing.T) {
	repeated(retries, paid).meet(serverOutage, allWorkers, 11, 19).expect(t)
	unknownOutcome(asks, paid).meet(serverOutage, allWorkers, 11, 19).meet(stall, allWorkers, 11, 19).expect(t, "2")
}

func TestAnExpiredLeaseDoesNotExcuseACancellationDuringAnOutage(t *testing.T) {
	cancelled := func(at float64) *history {
		h := unknownOutcome(asks, paid).endDelivery("expired", 6000).meet(serverOutage, allWorkers, 11, 19)
		return h.add(at, event{kind: cancelEvent, token: 1})
	}
	cancelled(16).expect(t, "2")
	cancelled(21).expect(t, "2 unsure")
}

func TestAStoreOutageExcusesNothing(t *testing.T) {
	s := handlerStep{work: work{Enqueues: true}}
	unknownOutcome(s, paid).endDelivery("released", 5000).meet(storeOutage, allWorkers, 9, 12).expect(t, "2")

	s.Policy = "retry"
	repeated(s, paid).meet(storeOutage, allWorkers, 9, 12).expect(t, "2")
}

func TestAFindingThatAStallExplainsIsUnsure(t *testing.T) {
	unknownOutcome(asks, paid).endDelivery("failed", 5000).expect(t, "2 unsure")
	unknownOutcome(asks, paid).meet(stall, 0, 3, 9).expect(t, "2 unsure")
	unknownOutcome(asks, paid).endDelivery("expired", 6000).meet(serverOutage, allWorkers, 11, 19).expect(t, "2 unsure")
}

func TestAStallBesideAnOutageMakesItsFindingsUnsure(t *testing.T) {
	inOutage := func(kind string) *history {
		return unknownOutcome(handlerStep{work: work{Enqueues: true}}, paid).meet(kind, allWorkers, 11, 15)
	}
	inOutage(serverOutage).meet(stall, allWorkers, 10.8, 15.2).expect(t, "2")
	inOutage(serverOutage).meet(stall, allWorkers, 10.8, 19).expect(t, "2 unsure")
	inOutage(serverOutage).meet(stall, 0, 12, 14).expect(t, "2 unsure")
	inOutage(storeOutage).meet(stall, allWorkers, 12, 14).expect(t, "2 unsure")
}

func TestTheGracePeriodExcusesAStepUnlessAHandoverWasDue(t *testing.T) {
	interrupted := func(first handlerStep, began float64) *history {
		h := newHistory(first, asks).run(10, 1, 0, paid).see(began, 1, 0, "receipt-1").run(began, 1, 1, paid)
		return h.start(15, 2, paid).meet(deploy, 0, 11, 19).end("dead", "completed", "needs-reconcile")
	}
	interrupted(asks, 14).expect(t, "2")
	interrupted(asks, 14).endDelivery("expired", 5000).expect(t)
	interrupted(asks, 12).expect(t)
	interrupted(asks, 14).meet(stall, 0, 10, 13).expect(t)

	h := interrupted(asks, 14)
	h.MaxAttempts = 1
	h.expect(t)
}

func TestOnlyASnoozeGivesAnExtraStart(t *testing.T) {
	newHistory().start(11, 2, busy).start(12, 3, paid).expect(t)
	newHistory().start(11, 2, paid).start(12, 3, paid).meet(kill, 0, 11, 11).expect(t, "3")
	newHistory(asks).start(11, 2, paid).start(12, 3, paid).expect(t)
}

func TestAJobEndsOrIsReported(t *testing.T) {
	newHistory().end("leased").expect(t, "4")
	newHistory(asks).end("dead", "running").expect(t, "4")

	h := newHistory(asks).run(10, 1, 0, broken).end("needs-decision")
	h.expect(t, "4")
	h.end("needs-decision", "needs-reconcile").expect(t)
}

func TestADoneJobHidesNoUnknownOutcome(t *testing.T) {
	stored(asks).end("done", "completed").expect(t)
	stored(retries).end("done", "abandoned").expect(t, "4")
	newHistory(asks).run(10, 1, 0, paid).see(11, 1, 0, caughtError).end("done", "completed").expect(t, "4")
}

func suspended(w plannedWait) *history {
	return newHistory(handlerStep{Wait: &w}).endDelivery("suspended", 0)
}

func (h *history) send(value, response string) *history {
	return h.add(11, event{kind: sendEvent, value: value, response: response})
}

func TestAHandlerSeesTheValueThatWasAccepted(t *testing.T) {
	w := plannedWait{Timeout: 2000}
	suspended(w).send("yes", "repeat").send("no", "conflict").see(11, 2, 0, "yes").expect(t)
	suspended(w).send("yes", "too-late").see(13, 2, 0, timedOutOutcome).expect(t)
	suspended(w).send("yes", "stored").see(13, 2, 0, timedOutOutcome).expect(t, "5")
	suspended(w).send("yes", "too-late").see(13, 2, 0, "yes").expect(t, "5")
	suspended(w).send("yes", "stored").send("no", "stored").expect(t, "5")
}

func TestASleepLastsItsTime(t *testing.T) {
	w := plannedWait{Timeout: 2000, IsSleep: true}
	suspended(w).see(12, 2, 0, sleptOutcome).expect(t)
	suspended(w).see(11, 2, 0, sleptOutcome).expect(t, "5")
}

func TestWaitingUsesNoAttempt(t *testing.T) {
	suspended(plannedWait{}).endDelivery("failed", 0).expect(t, "5")
	suspended(plannedWait{}).endDelivery("failed", 0).meet(freeze, 0, 10, 20).expect(t)
}

func TestAChangeAfterAnErrorIsUnsureOnlyIfItCanBeLate(t *testing.T) {
	caught := func(s handlerStep) *history { return newHistory(s).see(11, 1, 0, caughtError) }
	expect := func(h *history, changes int, wanted blame) {
		t.Helper()
		if got := (trialResult{histories: []history{*h}, compensations: changes}).judgeCompensations(); got != wanted {
			t.Errorf("wanted the blame %d, got %d", wanted, got)
		}
	}

	expect(caught(asks), 0, excused)
	expect(caught(asks), 1, violated)
	expect(caught(asks).meet(stall, 0, 10, 12), 1, unsure)
	expect(caught(asks).meet(stall, 0, 10, 12), 2, violated)
	expect(newHistory(asks).meet(kill, 0, 11, 11), 1, unsure)
}

func TestTheProviderReplaysAKeyAndChargesItOnce(t *testing.T) {
	expect := func(policy string, planned []string, keys []string, wanted ...string) {
		t.Helper()
		step := handlerStep{work: work{Responses: planned}, Policy: policy}
		r := newRecorder([]handler{{Steps: []handlerStep{step}}})

		var got []string
		for _, key := range keys {
			e := event{kind: runEvent, key: key}
			r.record(0, &e)
			got = append(got, e.response+map[bool]string{true: " charge"}[e.isCharge])
		}
		if !slices.Equal(got, wanted) {
			t.Errorf("wanted %q, got %q", wanted, got)
		}
	}

	expect("retry", []string{slow}, []string{"a", "a", "a"}, "slow charge", conflict, paid)
	expect("settle", []string{slow}, []string{"a", "a"}, "slow charge", paid)
	expect("retry", []string{lostDecline}, []string{"a", "a"}, lostDecline, declined)
	expect("retry", []string{broken}, []string{"a", "a", "a"}, broken, "paid charge", paid)
	expect("retry", []string{hangsUp}, []string{"a", "b"}, "hangs-up charge", "paid charge")
}

func (h *history) charge(at, ends float64, token uint64, step int) *history {
	e := event{kind: runEvent, token: token, step: step, response: paid, isCharge: true}
	e.value = fmt.Sprint("receipt-", step)
	e.ends = seconds(ends)
	return h.add(at, e)
}

func (h *history) returns(result string, steps ...string) *history {
	h.job.Result = result
	return h.end("done", steps...)
}

func TestNoFaultExcusesASecondChargeOrANewKey(t *testing.T) {
	newHistory(retries).charge(10, 11, 1, 0).charge(20, 21, 2, 0).meet(kill, 0, 11, 11).expectMoney(t, "6")
	newHistory().add(20, event{kind: startEvent, token: 2, key: "new"}).expectMoney(t, "6")
}

func TestAChargedStepHasNotFailed(t *testing.T) {
	newHistory(retries).charge(10, 11, 1, 0).run(20, 2, 0, conflict).end("dead", "failed").expectMoney(t, "6")
	newHistory(retries).run(10, 1, 0, lostDecline).run(20, 2, 0, declined).end("dead", "failed").expectMoney(t)
}

func TestAResultListsTheCharges(t *testing.T) {
	charged := func() *history { return newHistory(asks).charge(10, 11, 1, 0) }
	charged().returns(`["receipt-0"]`, "completed").expectMoney(t)
	charged().returns(`["receipt-7"]`, "completed").expectMoney(t, "6")
	charged().returns(`[{"code": "http_402"}]`, "completed").expectMoney(t, "6")
	charged().returns(`[null]`, "completed").expectMoney(t, "6")
	charged().returns(`[null]`, "skipped").expectMoney(t)
	charged().returns(`[]`, "completed").expectMoney(t, "6")
}

// undone describes an order whose second step has failed, and whose refund runs from 12 to 14 s.
func undone() *history {
	h := newHistory(asks, handlerStep{Declare: true}, handlerStep{Undoes: true})
	return h.run(11, 1, 1, declined).charge(12, 14, 1, 2).see(14, 1, 2, "receipt-2")
}

func TestADeclinedOrderIsRefunded(t *testing.T) {
	isDeclined := func(h *history) *history { return h.returns(declinedResult, "completed", "failed", "completed") }
	isDeclined(undone().charge(10, 11, 1, 0)).expectMoney(t)
	isDeclined(undone().charge(13, 19, 1, 0)).expectMoney(t, "6")
	isDeclined(undone().charge(13, 19, 1, 0).meet(stall, 0, 14, 19)).expectMoney(t, "6 unsure")
	isDeclined(undone().charge(13, 19, 1, 0).meet(freeze, 0, 10, 13)).expectMoney(t)
	isDeclined(newHistory(asks, asks, handlerStep{Undoes: true})).expectMoney(t, "6")

	isDeclined(undone()).expect(t)
}

func TestAnUndecidedSettleFunctionOnlyDelaysItsJob(t *testing.T) {
	asked := func(how string) *history {
		h := newHistory(handlerStep{Policy: "settle"}).run(10, 1, 0, broken).start(20, 2, paid)
		h.job.Attempts = append(h.job.Attempts, pastDelivery{Token: 2, How: how})
		return h.add(20, event{kind: settleEvent, token: 2, response: undecided})
	}
	asked("released").expect(t)
	asked("released").run(21, 2, 0, paid).expect(t, "2")
	asked("failed").expect(t, "2")

	waiting := asked("released").end("needs-decision", "needs-reconcile")
	waiting.job.WaitingFor = []string{"0"}
	waiting.expect(t, "2")
}

func TestOnlyTheHandlersOfOneWorkerShareItsSlots(t *testing.T) {
	first := newHistory(asks).charge(10, 15, 1, 0).activities()
	overlapping := []activity{{worker: 0, began: seconds(14), ended: seconds(16)}}
	elsewhere := []activity{{worker: 1, began: seconds(14), ended: seconds(16)}}
	later := []activity{{worker: 0, began: seconds(17), ended: seconds(18)}}

	if most := mostAtOnce(slices.Concat(first, overlapping, elsewhere, later)); most != 2 {
		t.Errorf("wanted 2 handlers at once, got %d", most)
	}
}

func TestADeadJobHasUsedItsAttempts(t *testing.T) {
	failedTwice := func(second string) *history {
		h := newHistory(retries).run(10, 1, 0, broken).start(20, 2, paid).run(20, 2, 0, second)
		h.job.Attempts = append(h.job.Attempts, pastDelivery{Token: 2, How: "failed"})
		return h
	}
	newHistory(retries).run(10, 1, 0, broken).expectDeath(t, "7")
	failedTwice(conflict).expectDeath(t)
	failedTwice(paid).expectDeath(t, "7")
	failedTwice(busy).expectDeath(t, "7")
	failedTwice(paid).meet(kill, 0, 21, 21).expectDeath(t)
	failedTwice(paid).meet(stall, 0, 20, 22).expectDeath(t, "7 unsure")
}

func TestAnAttemptThatCompletesAStepCountsOnlyIfItIsTheOnlyOne(t *testing.T) {
	h := newHistory(retries, retries).run(10, 1, 0, paid).see(10, 1, 0, "receipt-1").run(10, 1, 1, broken)
	h.MaxAttempts = 1
	h.expectDeath(t)

	h.MaxAttempts = 2
	h.start(20, 2, paid).see(20, 2, 0, "receipt-1").run(20, 2, 1, broken).expectDeath(t, "7")
	h.start(30, 3, paid).see(30, 3, 0, "receipt-1").run(30, 3, 1, broken).expectDeath(t)
}

func TestAnInterruptedHandlerMayLeaveItsJobUnconfirmed(t *testing.T) {
	newHistory().endDelivery("unconfirmed", 9000).meet(freeze, 0, 10, 19).expectDeath(t)
	newHistory().endDelivery("unconfirmed", 9000).expectDeath(t, "7 unsure")
}

func (h *history) dieOf(message string, steps ...string) *history {
	h.job.Attempts[0].Error = message
	return h.end("dead", steps...)
}

func TestOnlyAnUncaughtFailureIsFatal(t *testing.T) {
	newHistory(asks).dieOf("status 402", "failed").expectDeath(t)
	newHistory(handlerStep{Catch: true}).dieOf("status 402", "failed").expectDeath(t, "7")
	undone().dieOf("status 402", "completed", "failed").expectDeath(t, "7")
}

func TestAMistakeKillsItsJobWithItsOwnError(t *testing.T) {
	mistaken := func(mistake string) *history {
		h := newHistory(retries)
		h.Mistake = mistake
		return h
	}
	mistaken(notOneAtATime).dieOf("steps and waits run one at a time").expectDeath(t)
	mistaken(outsideOfStep).dieOf("steps and waits run one at a time").expectDeath(t, "7")
	mistaken("").dieOf("steps and waits run one at a time").expectDeath(t, "7")
	mistaken(notOneAtATime).end("done").expectDeath(t, "7")
}

func TestARefusedStepBeginsNoWork(t *testing.T) {
	refused := func(steps ...handlerStep) *history {
		h := newHistory(steps...).dieOf("steps and waits run one at a time")
		h.Mistake = notOneAtATime
		return h
	}
	refused(asks, asks).joined().run(10, 1, 0, paid).expectDeath(t)
	refused(asks, asks).joined().run(10, 1, 0, paid).run(10, 1, 1, paid).expectDeath(t, "7")
	refused(handlerStep{IsNested: true}).run(10, 1, 0, paid).expectDeath(t, "7")
}

func TestAPrintedScenarioIsThePlanOfItsSeed(t *testing.T) {
	for seed := range uint64(20) {
		var read plan
		if err := strictly([]byte(generate(seed, faultKinds).String()), &read); err != nil {
			t.Fatal(err)
		}
		if err := read.check(); err != nil || !reflect.DeepEqual(read, generate(seed, faultKinds)) {
			t.Errorf("seed %d has changed or is invalid: %v", seed, err)
		}
	}
}

func TestASleepAfterAnEnqueueMustNotBegin(t *testing.T) {
	h := newHistory(handlerStep{Wait: &plannedWait{IsSleep: true}})
	h.RepeatsEnqueue, h.Mistake, h.job.Reason = true, outsideOfStep, outsideOfStep

	h.expectDeath(t)
	h.endDelivery("suspended", 1000).expectDeath(t, "7")
}

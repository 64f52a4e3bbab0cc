// The transitions of a handler's attempt. These tests need no server.

import assert from "node:assert/strict";
import { test } from "node:test";

import { AttemptState, StopState } from "../src/jobs/attempt.js";
import { LostError } from "../src/transport/errors.js";

const charge = { kind: "step", name: "charge" } as const;
const mail = { kind: "step", name: "mail" } as const;
const approval = { kind: "wait", name: "approval" } as const;
const lostResponse = { error: new Error("no response"), isPermanent: false };

const newAttempt = () => new AttemptState("job 1", 20, () => {});

test("a step between the handler's return and the decision about its result is a mistake", () => {
  const attempt = newAttempt();
  attempt.noteResult();
  attempt.noteHandlerReturned();

  const refusal = attempt.refusalOf(mail);

  const { error } = attempt.outcomeOf(refusal) as { error: Error };
  assert.match(error.message, /one at a time/);
  assert.deepEqual([attempt.isPermanent(error), attempt.isRejection(error)], [true, false]);
});

test("no step begins after the handler has returned", () => {
  const attempt = newAttempt();
  assert.equal(attempt.phase, "running");
  assert.equal(attempt.refusalOf(charge), undefined);

  attempt.noteHandlerReturned();
  assert.match(`${attempt.refusalOf(charge)}`, /after its handler had ended/);
  assert.equal(attempt.phase, "draining");

  attempt.close();
  assert(attempt.refusalOf(mail));
  assert.equal(attempt.phase, "closed");
});

test("an ended attempt reports its cause, whatever the handler does", () => {
  const attempt = newAttempt();

  const error = attempt.end(charge, lostResponse);

  assert.equal(attempt.phase, "ended");
  assert.equal(attempt.refusalOf(mail), error);
  assert.throws(() => attempt.requireSuccess(), error);
  assert.deepEqual(attempt.outcomeOf(new Error("another error")), { error: lostResponse.error });
});

test("changes are refused until the handler has returned and the job is reported", () => {
  for (const events of [
    ["noteReported", "noteHandlerReturned"],
    ["noteHandlerReturned", "noteReported"],
  ] as const) {
    const attempt = newAttempt();
    attempt.end(charge, lostResponse);

    for (const event of events) {
      assert(attempt.refusesChanges);
      attempt[event]();
    }

    assert(!attempt.refusesChanges);
  }
});

test("a suspension yields to a step's error, and that to a mistake", () => {
  const attempt = newAttempt();
  const mistake = new Error("an invalid name");

  const thrown = attempt.suspend(approval);
  assert.deepEqual(attempt.outcomeOf(thrown), { release: { suspend: true } });

  attempt.end(charge, lostResponse);
  assert.deepEqual(attempt.outcomeOf(thrown), { error: lostResponse.error });

  attempt.endForMistake(mail, mistake);
  assert.deepEqual(attempt.outcomeOf(thrown), { error: mistake });
  assert(attempt.isPermanent(mistake));
});

test("a handover needs a stored outcome, and spares a lock while another step fits", () => {
  const attempt = newAttempt();
  attempt.requestHandover(1000);
  assert(!attempt.isHandoverDue(() => 0));

  attempt.noteStepDuration(300);
  attempt.noteStoredOutcome();
  assert(attempt.isHandoverDue(() => 0));

  attempt.noteLock({ name: "account", refusesSteps: false, wasLost: false, session: { wasEnded: false } });
  assert(!attempt.isHandoverDue(() => 699));
  assert(attempt.isHandoverDue(() => 700));
});

test("the level of a stop only rises", () => {
  const stop = new StopState();

  stop.request(new Error("cancelled"));
  assert.deepEqual([stop.level, stop.signal.aborted], ["requested", false]);

  stop.noteIdle();
  assert.deepEqual([stop.level, stop.signal.aborted], ["stopped", true]);

  stop.abandon();
  stop.request(new Error("cancelled again"));
  stop.noteIdle();
  assert.deepEqual([stop.level, stop.reason?.message], ["abandoned", "cancelled"]);
});

test("a return after a lost lease counts only if the handler cannot have noticed the loss", () => {
  const stop = new StopState();
  const loss = new LostError("job 1", "its deadline has passed");

  stop.interruptForLoss(loss);
  assert.deepEqual([stop.completion, stop.signal.aborted], ["done", false]);

  stop.noteSignalTaken("job");
  stop.interruptForLoss(loss);
  assert.equal(stop.completion, "unconfirmed");

  stop.noteSeen();
  assert.equal(stop.completion, "gave-up");
});

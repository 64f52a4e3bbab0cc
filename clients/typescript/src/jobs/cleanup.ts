// What the handler of a cleanup can find out about the job that has ended badly (preview).
//
// The server decides what each step has done. Reading that is a step without work: it returns a
// known outcome, or ends the attempt.
//
// In JavaScript, a missing field is `undefined`, which a handler would take for "not done", and
// refund a payment that was made. So the fields that a likely slip would read throw instead.

import { failedError } from "../once/failures.js";
import { settleHook } from "../once/once.js";
import { decode, headerOf, jsonOrText, type StoredResult } from "../once/results.js";
import { decide, markUndecided, unknownAttemptOf, type WireRecord } from "../once/settle.js";
import { type KnownOptions, optionsOf, refuseSurplus } from "../transport/arguments.js";
import type { Body, Calls } from "../transport/calls.js";
import { type FailedError, InvalidError, jobLabel, NotRetainedError, refused } from "../transport/errors.js";
import { type HandlerCall, labelOf } from "./attempt.js";
import type { Job } from "./job.js";
import { checkNames, type StepOptions } from "./steps.js";

const STEP_OUTCOME = "/v1/jobs:step-outcome";
const OUTCOME_FIELDS = ["isDone", "hasValue", "value", "failure"];
/** Names that a reader may expect from `once`, from `settle` or from another client. */
const MISTAKEN_FIELDS = ["done", "is_done", "has_value", "outcome", "result"];

type OutcomeOptions<T> = Pick<StepOptions<T>, "settle">;
const OUTCOME_OPTIONS: KnownOptions<OutcomeOptions<unknown>> = { settle: "function" };

/** Preview. What a step of an ended job has done. Branch on `isDone`. */
export interface StepOutcome<T> {
  /** Whether the step has had its effect. */
  readonly isDone: boolean;
  /** Whether it is done, and its value was stored. */
  readonly hasValue: boolean;
  /** What it has returned, if it is done. As for a step, an unstored value is a placeholder. */
  readonly value: T | undefined;
  /** Its stored failure. Not set if it is done, never began, or did nothing. */
  readonly failure: Pick<FailedError, "type" | "message" | "code"> | undefined;
}

/** An ended job in the JSON of the API. */
export interface WireEndedJob {
  id: string;
  queue: string;
  cause: EndedJob["cause"];
  reason: string;
  effect_key: string;
  steps: string[];
  may_have_run: boolean;
}

type WireResult = StoredResult & { status: number; not_retained?: object };

type OutcomeResponse =
  | { outcome: "done" | "failed"; result: WireResult }
  | { outcome: "no-effect" }
  | { outcome: "unknown"; record: WireRecord };

/** Preview. A job that has ended badly, as its cleanup sees it. */
export class EndedJob {
  /** Identifies the job. */
  readonly id: string;
  /** The queue in which it has ended. */
  readonly queue: string;
  /** How it has ended. `rejected` includes a stored failure that its handler did not catch. */
  readonly cause: "attempts-spent" | "rejected" | "expired" | "cancelled";
  /** The reason for its cancellation, or else its last error. */
  readonly reason: string;
  /** Its own effect key, by which to look for an effect outside of steps. */
  readonly effectKey: string;
  /** The names of the steps that it has begun. */
  readonly steps: readonly string[];
  /** Whether its handler may have begun. If so, code outside of steps may have had its effect. */
  readonly mayHaveRun: boolean;
  readonly #calls: Calls;
  readonly #cleanup: Job;

  /** @internal */
  constructor(calls: Calls, cleanup: Job, ended: WireEndedJob) {
    this.id = ended.id;
    this.queue = ended.queue;
    this.cause = ended.cause;
    this.reason = ended.reason;
    this.effectKey = ended.effect_key;
    this.steps = ended.steps;
    this.mayHaveRun = ended.may_have_run;
    this.#calls = calls;
    this.#cleanup = cleanup;
  }

  /**
   * Reads the outcome of this job's step.
   *
   * A misspelt name looks like a step that never began. So after asking about such a step, the
   * cleanup must also have asked about all of `steps`, or passed them to `ignore`, before its next
   * step or its return. Otherwise it becomes a dead letter.
   *
   * An unknown outcome is never returned: `settle` decides it, or else the cleanup waits for a
   * person. That, and any error, ends the attempt with an `AttemptEndedError`, as for a step.
   */
  // biome-ignore lint/suspicious/noExplicitAny: parsed JSON, as from `JSON.parse`
  outcome<T = any>(name: string, ...rest: [options?: OutcomeOptions<T>]): Promise<StepOutcome<T>> {
    const call: HandlerCall = { kind: "outcome", name };
    const promise = this.#cleanup.steps.startWithoutWork(call, async () => {
      const response = await this.#readAndSettle(name, optionsOf("outcome", rest, OUTCOME_OPTIONS));
      const outcome = this.#outcomeOf(call, response) as StepOutcome<T>;

      const neverBegan = response.outcome === "no-effect" && !this.steps.includes(name);
      this.#cleanup.attemptState.noteAsked(call, { neverBegan });
      return this.#forbid(outcome, MISTAKEN_FIELDS, call, `has only the fields ${OUTCOME_FIELDS.join(", ")}`);
    });
    return this.#forbid(promise, [...OUTCOME_FIELDS, ...MISTAKEN_FIELDS], call, "is a promise: await it");
  }

  /**
   * Declares that these steps need no undoing, so that they count as asked about. This makes no
   * call and needs no `await`. An unknown outcome stays unknown.
   */
  ignore(...names: string[]): void {
    const attempt = this.#cleanup.attemptState;
    try {
      checkNames("ignore", names);
    } catch (error) {
      throw attempt.endForMistake({ kind: "outcome", name: names.map(String).join(", ") }, error as Error);
    }
    attempt.noteIgnored(names);
  }

  /**
   * Returns the value that was sent to this job under `name`, as `job.wait` would, or `undefined`
   * if there is none. It runs like `outcome`.
   */
  // biome-ignore lint/suspicious/noExplicitAny: parsed JSON, as from `JSON.parse`
  received<T = any>(name: string, ...surplus: []): Promise<T | undefined> {
    const { steps, attemptState } = this.#cleanup;
    const call: HandlerCall = { kind: "received", name };

    return steps.startWithoutWork(call, async () => {
      checkNames("received", [name]);
      refuseSurplus("received", surplus, "give only the name of the wait");
      try {
        const response = await steps.request<{ outcome: string; value: string }>(STEP_OUTCOME, { name, wait: true });
        return response.outcome === "received" ? (jsonOrText(response.value) as T) : undefined;
      } catch (error) {
        throw error instanceof NotRetainedError ? attemptState.end(call, { error, isPermanent: true }) : error;
      }
    });
  }

  /** Throws if the outcome stays unknown. */
  async #readAndSettle(name: string, { settle }: OutcomeOptions<unknown>): Promise<OutcomeResponse> {
    if (typeof name !== "string") {
      throw new InvalidError('outcome: give a name and options, as in outcome("transfer", { settle })');
    }

    const execution = this.#cleanup.newExecution(this.#calls, {});
    const response = await execution.run(async () => {
      const first = await this.#send(name);
      if (first.outcome !== "unknown" || !settle) return first;

      const target = { key: `${name}@${this.effectKey}`, step: { name } };
      const hook = settleHook(target, execution, settle);
      const decision = await decide(hook, target, unknownAttemptOf(target.key, first.record));
      return decision ? this.#send(name, { attempt: first.record.attempt, ...decision }) : first;
    });
    if (response.outcome !== "unknown") return response;

    const detail = `the outcome of step \`${name}\` of ${jobLabel(this.id, this.#cleanup.key)} is unknown`;
    const problem = { detail, facts: { step: name }, outcome: "none", retryable: false, retry_after_ms: "0" };
    const error = refused({ ...problem, code: "NEEDS_RECONCILE" });
    throw settle ? markUndecided(error) : error;
  }

  /** A repeat is harmless, and a large value would not be remembered under a request id. */
  #send(name: string, decision?: Body): Promise<OutcomeResponse> {
    return this.#calls.repeat(STEP_OUTCOME, { ...this.#cleanup.receipt, name, decision });
  }

  #outcomeOf(call: HandlerCall, response: OutcomeResponse): StepOutcome<unknown> {
    const notDone = { isDone: false, hasValue: false, value: undefined, failure: undefined };

    switch (response.outcome) {
      case "done": {
        const { result } = response;
        const hasValue = !result.not_retained && headerOf(result, "tenure-value") !== "none";
        const value = hasValue ? decode(result) : this.#cleanup.steps.placeholder(call, this.id);
        return { isDone: true, hasValue, value, failure: undefined };
      }
      case "failed": {
        const { type, message, code } = failedError(
          this.#calls,
          { key: "" },
          call.name,
          response.result.status,
          response.result,
        );
        return { ...notDone, failure: { type, message, code } };
      }
      case "no-effect":
        return notDone;
      default:
        throw new Error(`the server has sent the unexpected outcome \`${response.outcome}\``);
    }
  }

  /** Makes reading any of these fields a mistake, which ends the attempt. */
  #forbid<T extends object>(object: T, fields: string[], call: HandlerCall, problem: string): T {
    const get = () => {
      throw this.#cleanup.attemptState.endForMistake(call, `${labelOf(call)} ${problem}`);
    };
    for (const field of fields) Object.defineProperty(object, field, { get });
    return object;
  }
}

// The buttons that decide an unknown outcome, and the results that they store.

import { REASON, button, command } from "./dialog.js";
import { h, link } from "./dom.js";
import { may } from "./permissions.js";
import { UNKNOWN, isStep, recordLabel } from "./records.js";
import { ApiError, change, get } from "./server.js";

/**
 * An idempotency record, as far as a decision needs it.
 *
 * @typedef {object} KeyRecord
 * @property {string} scope
 * @property {string} key
 * @property {string} state
 * @property {string} attempt
 * @property {boolean} [webhook]
 * @property {{ algorithm: string }} [fingerprint]
 * @property {{ name: string, job_id: string, queue: string }} [step]
 */

/**
 * What the user has entered in a decision's dialog.
 *
 * @typedef {object} Input
 * @property {string} [body]
 * @property {string} [media]
 * @property {boolean} [isText]
 * @property {string} [status]
 * @property {string} [type]
 * @property {string} [code]
 */

/** @typedef {"complete" | "release" | "fail"} Decision */

const JSON_TYPE = "application/json";
const TEXT_TYPE = "text/plain; charset=utf-8";

/**
 * Whether the gate or a middleware replays the record's result as an HTTP response.
 *
 * @param {KeyRecord} record
 */
const isRequest = ({ scope, fingerprint, webhook }) =>
  Boolean(scope.startsWith("gate ") || webhook || fingerprint?.algorithm.startsWith("sha256-http"));

/** @param {string} text */
function isJson(text) {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

/**
 * The content type that makes later callers get the same kind of value as from the work itself.
 *
 * @param {Input} input
 * @param {boolean} isResponse
 */
function contentType({ body = "", media, isText }, isResponse) {
  if (media) return media;
  if (isJson(body)) return isText ? TEXT_TYPE : JSON_TYPE;

  // The clients store text without a type.
  return isResponse && body ? TEXT_TYPE : "";
}

/**
 * Refuses a result that looks like JSON but is not, because its callers would get a string.
 *
 * @param {Input} input
 */
function checkResult({ body = "", media, isText }) {
  const isMeantAsJson = media ? media.includes("json") : !isText && /^\s*[[{]/.test(body);
  if (!isMeantAsJson || !body || isJson(body)) return;

  const detail = "the result is not valid JSON. Correct it, or say that it is text";
  throw new ApiError({ code: "INVALID", title: "Not valid", detail, outcome: "not_applied" });
}

const RESULT_FIELDS = {
  body: { label: "Result", required: false, hint: 'JSON such as {"id": 9} reaches callers as a value.' },
  isText: { label: "It is text, even if it looks like JSON", type: "checkbox" },
};
const RESPONSE_FIELDS = {
  status: { label: "Status", type: "number", min: 200, max: 599, value: 200 },
  body: { label: "Body", required: false },
  media: { label: "Content type", required: false, hint: `If empty: ${JSON_TYPE} for JSON, and otherwise text/plain.` },
};

/**
 * The field of a reconcile request for what the user has entered.
 *
 * @param {Decision} decision
 * @param {Input} input
 * @param {KeyRecord} record
 */
function decisionField(decision, input, record) {
  if (decision === "release") return true;

  const { body, type, code, status } = input;
  /** @param {Record<string, string | undefined>} headers */
  const withValues = (headers) => Object.entries(headers).flatMap(([name, value]) => (value ? { name, value } : []));
  if (decision === "fail") return { status: 1, body, headers: withValues({ "Error-Type": type, "Error-Code": code }) };

  const headers = withValues({ "Content-Type": contentType(input, isRequest(record)) });
  return { status: Number(status ?? 0), body, headers };
}

/**
 * @param {Decision} decision
 * @param {Input} input
 * @param {KeyRecord} record
 */
function decisionFlags(decision, input, record) {
  const media = decision === "complete" && contentType(input, isRequest(record));
  const flags = {
    "--status": input.status,
    "--body": input.body,
    "--header": media && `Content-Type: ${media}`,
    "--error-type": input.type,
    "--error-code": input.code,
  };
  return Object.entries(flags).flatMap(([flag, value]) => (value ? [flag, value] : []));
}

/**
 * Whether the job of a step is dead, and can be retried. A decision alone does not start it again.
 *
 * @param {{ job_id: string }} step
 */
export async function needsRetry({ job_id: id }) {
  const { job } = await get("jobs", { id }).catch(() => ({}));
  return job?.state === "dead" && !job.cleanup;
}

const STILL_DEAD = "Its job is dead, and still needs a retry afterwards.";

/**
 * The buttons that decide an unknown outcome. Only a record's details offer to delete it.
 *
 * @param {KeyRecord} record
 * @param {{ mayForget?: boolean, needsRetry?: boolean }} options
 */
export function decisions(record, { mayForget, needsRetry: isJobDead } = {}) {
  const { scope, key, attempt, step } = record;
  const label = recordLabel(record);
  const isPermitted = isStep(record) && may("write", "queues", step?.queue);
  const flags = [...(scope ? ["--scope", scope] : []), "--token", attempt];

  /** Another user may have decided since the dialog was opened. */
  const precondition = async () => {
    const { record: current } = await get("idempotency", { scope, key });
    if (current.state === record.state) return;
    const detail = `\`${label}\` is now ${current.state}`;
    throw new ApiError({ code: "CONFLICT", title: "Too late", detail, outcome: "not_applied" });
  };

  /**
   * @param {string} text
   * @param {Decision} decision
   * @param {{ description: string, fields?: object }} dialog
   */
  const reconcile = (text, decision, { description, fields }) => {
    const message = (/** @type {Input} */ input) => ({
      scope,
      key,
      attempt,
      [decision]: decisionField(decision, input, record),
    });
    const resultFlags = (/** @type {Input} */ input) => decisionFlags(decision, input, record);

    return button(text, {
      title: `${label}: ${text.toLowerCase()}?`,
      confirmLabel: text,
      description: [description, isJobDead && [" ", h("strong", {}, STILL_DEAD)]],
      fields,
      precondition,
      name: scope,
      isPermitted,
      call: "idempotency:reconcile",
      async send(/** @type {Input} */ input) {
        if (decision === "complete") checkResult(input);
        await change("idempotency:reconcile", message(input));
        return step && needsRetry(step);
      },
      done: (/** @type {boolean} */ isDead) =>
        isDead && ["Decided. Job ", link("job", step?.job_id), " is dead, and still needs a retry."],
      shell: (/** @type {Input} */ input) =>
        step
          ? command(
              "job reconcile",
              [`--step=${step.name}`, "--token", attempt, ...resultFlags(input)],
              [step.job_id, decision],
            )
          : command("once reconcile", [...flags, ...resultFlags(input)], [key, decision]),
    });
  };

  return h(
    "div",
    { class: "buttons" },
    UNKNOWN.includes(record.state)
      ? [
          reconcile("It was done", "complete", {
            description: "Later callers get this result, and the work is not repeated.",
            fields: isRequest(record) ? RESPONSE_FIELDS : RESULT_FIELDS,
          }),
          reconcile("It was not done", "release", {
            description: isStep(record)
              ? "The job runs the step again, or its cleanup learns that it had no effect. Be sure that it was not done."
              : "This releases the key, so the next caller does the work. If it was done after all, it happens twice.",
          }),
          isStep(record) &&
            reconcile("It has failed", "fail", {
              description: "The job's handler gets this failure, as for a declined card. The work is not repeated.",
              fields: {
                body: { label: "Message", required: false },
                type: { label: "Error type", required: false },
                code: { label: "Error code", required: false },
              },
            }),
        ]
      : null,

    mayForget &&
      button("Forget it", {
        title: `Forget ${label}?`,
        confirmLabel: "Forget it",
        harmful: true,
        closesDetails: true,
        description: "The record is deleted, so the work can be done again.",
        fields: { reason: REASON },
        precondition,
        name: scope,
        call: "idempotency:delete",
        message: (/** @type {{ reason: string }} */ { reason }) => ({ scope, key, attempt, reason }),
        shell: (/** @type {{ reason: string }} */ { reason }) =>
          command("once delete", [...flags, "--reason", reason || "…"], [key]),
      }),
  );
}

// Refuses conditions that have no value.
//
// JSON leaves out `undefined`, and servers read `null` as an absent field. So a condition such as
// `ifRevision: page?.revision` would vanish, and the change would happen unconditionally.

import { isPlainObject } from "../once/results.js";
import { InvalidError } from "../transport/errors.js";

/** The fields of a transaction, or of the HTTP API, that hold conditions. */
const CONDITION = /^(if|require|requires|require_locks|compares|expect|expect_\w+|expected_\w+)$/;
/** The changes whose `min` and `max` are conditions. */
const BOUNDED = ["counter_add", "counters:add"];
/** These fields of a condition have a default, which does not drop the condition. */
const MODIFIERS = ["not", "prefix", "relation", "scope"];
const USER_DATA = ["payload", "headers", "metadata"];

/** How to require that something does not exist, by the field that lacks its value. */
const ABSENCE_HINTS: Record<string, string> = {
  mod_revision: "write `{ version: 0 }` in a transaction's `if`, or `expect: { absent: true }`",
  expect_version: "write `expect_version: 0`",
};

/** JSON turns `NaN` into `null`. */
const isMissing = (value: unknown) => value === undefined || value === null || Number.isNaN(value);

/** The error for a condition without a value. `absence` shows the form for "must not exist". */
export function missingCondition(field: string, value: unknown, absence?: string): InvalidError {
  const hint = absence ? `. To require that it does not exist, ${absence}` : "";
  return new InvalidError(`${field} is ${value}, which would drop the condition: give a value, or leave it out${hint}`);
}

/** Throws if a condition in a request has no value. `parent` names the call or the change. */
export function refuseMissingConditions(part: unknown, parent = "", isInCondition = false): void {
  if (!Array.isArray(part) && !isPlainObject(part)) return;

  for (const [key, value] of Object.entries(part)) {
    if (USER_DATA.includes(key) || (isInCondition && MODIFIERS.includes(key))) continue;

    const field = Array.isArray(part) ? `${parent}[${key}]` : key;
    const isBound = BOUNDED.includes(parent) && (key === "min" || key === "max");
    const isCondition = isInCondition || isBound || CONDITION.test(key);
    if (isCondition && isMissing(value)) throw missingCondition(field, value, absenceHint(key, parent));
    refuseMissingConditions(value, field, isCondition);
  }
}

function absenceHint(field: string, parent: string): string | undefined {
  return ABSENCE_HINTS[parent === "key" ? "mod_revision" : field];
}

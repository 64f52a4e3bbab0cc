// The keys that name work, and the mistakes that they often contain.
//
// A key that was built from a missing value or from an object is the same for everyone, so only the
// first customer is served. That does not fail by itself, so such keys are refused before anything
// is sent.
//
// All clients follow the same rules: see `once_keys` in
// `tests/clients/conformance/idempotency.json`.

import { InvalidError } from "../transport/errors.js";
import { isPlainObject } from "./results.js";

/** Text, such as a UUID, or an integer. */
export type Id = string | number | bigint;

/**
 * Names the work: `{ type: "welcome", user: 42 }`, or `"type=welcome,user=42"`. The order of the
 * fields does not matter. A key that looks like a mistake, such as `user-undefined`, is refused.
 */
export type IdempotencyKey = Id | Record<string, Id>;

const WORDS = /[0-9A-Za-z\x80-\uffff]+/g;
const MAIL_ADDRESSES = /(?<![A-Za-z0-9._+])([A-Za-z0-9._+]+)@(?:[A-Za-z0-9-]+\.)+[A-Za-z]+/g;
const FRAGMENTS: [RegExp, string][] = [
  [/\[object | at 0x/, "an object was printed. Use its id"],
  [/<nil>|%!/, "a value is missing"],
  [/\$\{|\$\(|\{\{|^\$[A-Za-z]/, "a placeholder was not filled in"],
  [/\{[^{}:]*, [^{}:]*\}/, "the order of a set varies. Sort and join its items"],
];
const EMPTY_FIELD = /(?:^|,)([a-z_. -]*)=\s*(?:,|$)/;
/**
 * Matches a key that ends in a separator. Random ids can also end with `-`, but they contain
 * capitals or digits.
 */
const CUT_SHORT = /^[-a-z_:/.]*[-:]$/;
/** The parts of a transaction that name a record by its `scope` and its `key`. */
const KEYED = ["record", "not_done", "idempotency_begin"];
/** The parts whose `key` is optional, and a single value. */
const OPTIONALLY_KEYED = ["jobs", "reserve", "pool_return"];

export function keyText(key: unknown): string {
  if (!isPlainObject(key)) return idText(key);
  const escaped = (text: string) => text.replace(/[%,=]/g, encodeURIComponent);
  const fields = Object.entries(key).map(([name, value]) => {
    return `${escaped(textOf(name, "the name of a field"))}=${escaped(textOf(value, `\`${name}\``))}`;
  });
  if (fields.length > 0) return fields.join(",");
  throw new InvalidError('key: it has no fields. Name the work, as in { mail: "welcome", user: 42 }');
}

/** Refuses a missing scope. Without one, a refund would get the stored result of its charge. */
export function checkedScope(scope: unknown): string {
  if (typeof scope === "string") return scope;
  throw new InvalidError(
    'scope: name the kind of work. If this call has run before, give { scope: "" }, so that its keys still count. ' +
      'Otherwise give a name that never changes, such as { scope: "charge" }',
  );
}

/** A key that is a single value, as text. */
export function idText(key: unknown): string {
  const text = textOf(key, "it");
  const name = EMPTY_FIELD.exec(text)?.[1];
  if (name !== undefined) throw new InvalidError(`key: \`${name.trim()}\` is empty. Is a variable not set?`);
  if (CUT_SHORT.test(text)) throw new InvalidError(`key: a value should follow \`${text}\`. Is a variable not set?`);
  return text;
}

/**
 * Returns a part of a transaction, with its idempotency keys and job keys validated and converted
 * to text.
 */
export function withCheckedKeys(part: unknown, name = ""): unknown {
  if (Array.isArray(part)) return part.map((item) => withCheckedKeys(item, name));
  if (!isPlainObject(part) || name === "headers" || name === "metadata") return part;
  const checked = Object.fromEntries(
    Object.entries(part).map(([field, value]) => [field, withCheckedKeys(value, field)]),
  );
  if (KEYED.includes(name)) {
    checked.key = keyText(part.key);
    checked.scope = checkedScope(part.scope);
  }
  if (OPTIONALLY_KEYED.includes(name) && "key" in part) checked.key = idText(part.key);
  if (part.merge_key !== undefined) checked.merge_key = idText(part.merge_key);
  return checked;
}

function textOf(value: unknown, label: string): string {
  const refuse = (reason: string) => new InvalidError(`key: ${label} ${reason}`);
  if (typeof value === "bigint" || Number.isSafeInteger(value)) return String(value);
  if (typeof value === "number") throw refuse(`is ${value}, which is not an exact integer. Use text or a bigint`);
  const text = value ?? "";
  if (typeof text !== "string") {
    const type = Object.prototype.toString.call(text).slice("[object ".length, -1);
    throw refuse(`has the type ${type}. Use text or an integer, such as an id`);
  }
  if (text.trim() === "") throw refuse("is empty. Is a variable not set?");
  const mistake = mistakeIn(text);
  if (mistake !== undefined) throw refuse(`is \`${text}\`: ${mistake}`);
  return text;
}

function mistakeIn(text: string): string | undefined {
  let previous = "";
  for (const word of text.replace(MAIL_ADDRESSES, maskNull).match(WORDS) ?? []) {
    const isMissing = ["undefined", "None", "NaN"].includes(word) || (word === "null" && previous !== "not");
    if (isMissing) return `\`${word}\` suggests that a value is missing`;
    if (/^0x[0-9a-fA-F]{10,12}$/.test(word)) return "it contains an object's address. Use its id";
    previous = word;
  }
  return FRAGMENTS.find(([fragment]) => fragment.test(text))?.[1];
}

/** Null is a surname, so `jane.null@example.org` is no mistake. But `null@example.org` is one. */
function maskNull(address: string, localPart: string): string {
  const hasOtherWord = localPart.match(WORDS)?.some((word) => word !== "null");
  return hasOtherWord ? address.replaceAll("null", "name") : address;
}

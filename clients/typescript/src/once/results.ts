// How the result of `once` is stored, so that it keeps its type in every language.
//
// Text is stored without a header. Bytes and JSON have a `Content-Type`, and `undefined` is an
// empty body of the type JSON. So "42" stays text, and 42 stays a number.

import { isUtf8 } from "node:buffer";
import { createHash } from "node:crypto";
import { types } from "node:util";

import type { Body } from "../transport/calls.js";
import { InvalidError } from "../transport/errors.js";
import { messageOf, probing } from "../transport/thrown.js";
import { BODY_BYTES_MAX } from "./record.js";

const [JSON_TYPE, BYTES_TYPE] = ["application/json", "application/octet-stream"];

export type StoredResult = { headers: { name: string; value: string }[]; body?: string; body_bytes?: string };

/**
 * Encodes a result for the API. If the value cannot be stored, also returns the reason. Never
 * throws.
 */
export function encode(
  value: unknown,
  replacer = refuseLoss,
): { result: StoredResult; reason?: undefined } | { result: Body; reason: string } {
  let body: Buffer, type: string | undefined;
  try {
    [body, type] = probing(() => serialize(value, replacer));
  } catch (error) {
    return { result: notRetained(Buffer.alloc(0)), reason: `JSON cannot hold it (${messageOf(error)})` };
  }
  if (body.length > BODY_BYTES_MAX) {
    return { result: notRetained(body), reason: `it has ${body.length} bytes, and at most 256 KiB are stored` };
  }
  const headers = type === undefined ? [] : [{ name: "Content-Type", value: type }];
  return { result: { headers, body_bytes: body.toString("base64") } };
}

/** The value of a stored result. */
export function decode(result: StoredResult): unknown {
  const body = bodyOf(result);
  const type = headerOf(result, "content-type")?.split(";")[0]?.trim().toLowerCase();
  if (type === BYTES_TYPE || !isUtf8(body)) return body;
  const text = body.toString();
  if (type !== JSON_TYPE) return text;
  return text === "" ? undefined : jsonOrText(text);
}

/** Stored text may be invalid JSON, because an operator or a command can store anything. */
export function jsonOrText(text: string): unknown {
  try {
    return JSON.parse(text);
  } catch {
    return text;
  }
}

export function headerOf({ headers }: StoredResult, lowerCaseName: string): string | undefined {
  return headers.find(({ name }) => name.toLowerCase() === lowerCaseName)?.value;
}

/** @internal Users may not have the type `Buffer`. */
export function bodyOf({ body, body_bytes }: StoredResult): Buffer {
  return body_bytes ? Buffer.from(body_bytes, "base64") : Buffer.from(body ?? "");
}

/**
 * Whether a value is a plain object. Prototypes are not compared by identity, because Jest has
 * several copies of `Object.prototype`.
 */
export function isPlainObject(value: unknown): value is Record<string, unknown> {
  if (typeof value !== "object" || value === null) return false;
  const prototype: unknown = Object.getPrototypeOf(value);
  return prototype === null || Object.getPrototypeOf(prototype) === null;
}

/** The fingerprint of a value for the API. All clients compute the same one. */
export function fingerprintOf(value: unknown): Body {
  try {
    const isRaw = typeof value === "string" || types.isUint8Array(value);
    const content = isRaw ? value : canonicalJson(value);
    return { algorithm: "sha256-1", digest: createHash("sha256").update(content).digest("base64") };
  } catch (error) {
    throw new InvalidError(`fingerprint: JSON cannot hold it (${messageOf(error)})`);
  }
}

/** Compact JSON with sorted keys, so equal values have equal text. Throws if data would be lost. */
export function canonicalJson(value: unknown): string {
  return sortedJson(JSON.parse(JSON.stringify(value, refuseLoss)));
}

/** A replacer cannot sort keys, because objects always list their integer keys first. */
function sortedJson(value: unknown): string {
  if (Array.isArray(value)) return `[${value.map(sortedJson).join()}]`;
  if (!isPlainObject(value)) return JSON.stringify(value);
  const names = Object.keys(value).sort((a, b) => Buffer.compare(Buffer.from(a), Buffer.from(b)));
  return `{${names.map((name) => `${JSON.stringify(name)}:${sortedJson(value[name])}`).join()}}`;
}

function serialize(value: unknown, replacer: typeof refuseLoss): [Buffer, string | undefined] {
  if (types.isUint8Array(value)) return [Buffer.from(value), BYTES_TYPE];
  // A string with lone surrogates cannot be encoded as UTF-8, so it is stored as JSON.
  if (typeof value === "string" && !/\p{Surrogate}/u.test(value)) return [Buffer.from(value), undefined];
  return [Buffer.from(JSON.stringify(value, replacer) ?? ""), JSON_TYPE];
}

/**
 * A replacer that throws where `JSON.stringify` would silently lose data: a `Map` becomes `{}`, and
 * `NaN` becomes `null`.
 */
export function refuseLoss(this: Record<string, unknown>, name: string, value: unknown): unknown {
  // `value` is the result of `toJSON`, if there is such a method.
  const original = this[name];
  if (types.isUint8Array(original)) throw new Error("it contains bytes");
  if (typeof value === "number" && !Number.isFinite(value)) throw new Error(`it contains ${value}`);
  if (["function", "symbol", "bigint"].includes(typeof value)) throw new Error(`it contains a ${typeof value}`);
  if (typeof value === "object" && value !== null && !Array.isArray(value) && !isPlainObject(value)) {
    throw new Error(`it contains an instance of ${value.constructor?.name}`);
  }
  return value;
}

/** Like `refuseLoss`, but also throws if a value would change its type, as a `Date` does. */
export function refuseConversion(this: Record<string, unknown>, name: string, value: unknown): unknown {
  refuseLoss.call(this, name, value);
  if (value === undefined && Array.isArray(this)) throw new Error("it contains undefined in an array");

  const original = Object(this[name]);
  const type = original.constructor?.name;
  const isConverted = typeof original.toJSON === "function" || (Array.isArray(original) && type !== "Array");
  if (isConverted) throw new Error(`it contains an instance of ${type}`);
  return value;
}

function notRetained(body: Buffer): Body {
  return { not_retained: { size: body.length, sha256: createHash("sha256").update(body).digest("base64") } };
}

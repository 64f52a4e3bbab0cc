// Arguments that many methods share: options, a function that does the work, and text or bytes.
//
// Nothing checks the types of plain JavaScript, and an option that is ignored may have been a fence
// or a key. So each public method takes its last arguments as a tuple, and passes them through
// `optionsOf` or `split` before it does anything else.

import { types } from "node:util";

import type { Body } from "./calls.js";
import { InvalidError } from "./errors.js";

type Work<A, T> = (argument: A) => T | Promise<T>;
export type Rest<O, A, T> = [options?: O | Work<A, T>, work?: Work<A, T>];

type Kind<T> = [T] extends [boolean]
  ? "boolean"
  : [T] extends [(...parameters: never[]) => unknown]
    ? "function"
    : [T] extends [readonly unknown[]]
      ? "array"
      : [T] extends [object]
        ? "object"
        : never;

/**
 * The options of a call at run time. The compiler requires exactly those of `O`. A value of the
 * kind `other` is checked where it is used, as by `millis`, or by the server.
 */
export type KnownOptions<O> = { readonly [Name in keyof Required<O>]: Kind<Exclude<O[Name], undefined>> | "other" };

const EXPECTED = { boolean: "true or false", function: "a function", array: "an array", object: "an object" };

/** Throws unless `options` is missing, or an object with only known options. */
export function checkOptions<O>(call: string, options: O | undefined, known: KnownOptions<O>): void {
  if (options === undefined) return;

  const kinds: Record<string, keyof typeof EXPECTED | "other"> = known;
  const listed = () => `Its options are ${Object.keys(kinds).sort().join(", ")}`;
  // A promise or a date has no fields, and would pass for empty options.
  if (typeOf(options) !== "Object") {
    throw new InvalidError(`${call}: give the options as an object, not as ${typeOf(options)}. ${listed()}`);
  }

  for (const name in options) {
    const kind = Object.hasOwn(kinds, name) ? kinds[name] : undefined;
    if (kind === undefined) throw new InvalidError(`${name}: ${call} has no such option. ${listed()}`);

    const value = options[name];
    if (kind === "other" || value === undefined || value === null) continue;
    const actual = Array.isArray(value) ? "array" : typeof value;
    if (actual !== kind) throw new InvalidError(`${name}: give ${EXPECTED[kind]}, not ${typeOf(value)}`);
  }
}

/** Returns the checked options of a call whose last argument they are. */
export function optionsOf<O>(call: string, rest: [options?: O | undefined], known: KnownOptions<O>): O {
  checkOptions(call, rest[0], known);
  if (rest.length > 1) refuseSurplus(call, rest.slice(1), "put all options into one object");
  return rest[0] ?? ({} as O);
}

/** Separates the work from the checked options. Either may be left out. */
export function split<O, A, T>(call: string, rest: Rest<O, A, T>, known: KnownOptions<O>): [O, Work<A, T> | undefined] {
  const [first, second, ...surplus] = rest;
  refuseSurplus(call, surplus, "put all options into one object, before the function that does the work");

  if (typeof first === "function") {
    if (second !== undefined) throw new InvalidError("give the options before the function that does the work");
    return [{} as O, first as Work<A, T>];
  }

  // A misspelt method is `undefined`. A lock would be taken for it, and never released.
  return [optionsOf(call, [first], known), rest.length > 1 ? required(second) : undefined];
}

export function refuseSurplus(call: string, surplus: unknown[], hint: string): void {
  if (surplus.some((argument) => argument !== undefined)) {
    throw new InvalidError(`${call} got too many arguments: ${hint}`);
  }
}

/** For a call without options. Other arguments pass, because a listener gets those of its event. */
export function refuseOptions(call: string, [first]: unknown[]): void {
  const [name] = typeOf(first) === "Object" ? Object.keys(first as object) : [];
  if (name !== undefined) throw new InvalidError(`${name}: ${call} has no options`);
}

/** Refuses a protection that is named, but has no value, as in `group: order.costumer`. */
export function refuseMissing<O extends object>(options: O, name: keyof O & string): void {
  if (!(name in options) || (options[name] !== undefined && options[name] !== null)) return;
  throw new InvalidError(`${name} is ${options[name]}, which would turn it off: give a value, or leave it out`);
}

export function required<W>(work: W | undefined): W {
  if (typeof work !== "function") throw new InvalidError("give the function that does the work, as the last argument");
  return work;
}

/** Encodes a value as the API's field `name` for text, or `name_bytes` for bytes. */
export function content(name: string, value: string | Uint8Array): Body {
  if (typeof value === "string") return { [name]: value };
  if (!types.isUint8Array(value)) throw new InvalidError(`${name}: give text or bytes, such as JSON.stringify(it)`);
  return { [`${name}_bytes`]: Buffer.from(value).toString("base64") };
}

/** Names a built-in type, even that of another realm, as under Jest. */
function typeOf(value: unknown): string {
  return Object.prototype.toString.call(value).slice("[object ".length, -1);
}

// Arguments that many methods share: optional options before a function, and text or bytes.

import { types } from "node:util";

import type { Body } from "./calls.js";
import { InvalidError } from "./errors.js";

type Work<A, T> = (argument: A) => T | Promise<T>;
export type Rest<O, A, T> = [options?: O | Work<A, T>, work?: Work<A, T>];

/** Separates the work from the options, which may be left out. */
export function split<O extends object, A, T>([first, second]: Rest<O, A, T>): [O, Work<A, T> | undefined] {
  if (typeof first !== "function") return [(first ?? {}) as O, second];

  // Plain JavaScript has no type check, and ignoring an option could run work twice.
  if (second !== undefined) throw new InvalidError("give the options before the function that does the work");
  return [{} as O, first as Work<A, T>];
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

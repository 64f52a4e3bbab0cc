// The arguments of calls that take optional options, and then a function.

import { InvalidError } from "./errors.js";

type Work<A, T> = (argument: A) => T | Promise<T>;
export type Rest<O, A, T> = [options?: O | Work<A, T>, work?: Work<A, T>];

/** Separates the work from the options, which may be left out. */
export function split<O extends object, A, T>([first, second]: Rest<O, A, T>): [O, Work<A, T> | undefined] {
  return typeof first === "function" ? [{} as O, first as Work<A, T>] : [(first ?? {}) as O, second];
}

export function required<W>(work: W | undefined): W {
  if (typeof work !== "function") throw new InvalidError("give the function that does the work, as the last argument");
  return work;
}

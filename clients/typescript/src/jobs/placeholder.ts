// The placeholder for a step's value that was not stored.
//
// Many steps return a library's object that nobody reads, so only an access is an error. JavaScript
// cannot intercept `===`, `typeof` or a test for truth: to those, a placeholder is an object.

import { inspect } from "node:util";

import { isProbing } from "../transport/thrown.js";

/** Other symbols are only probes, such as the brands of classes. */
const CONVERSIONS: symbol[] = [Symbol.toPrimitive, Symbol.iterator, Symbol.asyncIterator];

/** Returns an object on which every access throws the result of `onAccess`. */
export function placeholder(step: string, onAccess: () => Error): unknown {
  const label = `the value of the step \`${step}\`, which was not stored`;
  const refuse = (): never => {
    throw isProbing() ? new Error(`it contains ${label}`) : onAccess();
  };

  const target = { [inspect.custom]: () => `[${label}]` };
  return new Proxy(target, {
    get(_, name) {
      const isProbe = typeof name === "symbol" ? !CONVERSIONS.includes(name) : name === "then";
      return isProbe ? Reflect.get(target, name) : refuse();
    },
    set: refuse,
    has: refuse,
    ownKeys: refuse,
    getPrototypeOf: refuse,
    getOwnPropertyDescriptor: refuse,
    defineProperty: refuse,
    deleteProperty: refuse,
  });
}

// The placeholder for a step's value that was not stored.
//
// Many steps return a library's object that nobody reads, so only an access is an error. JavaScript
// cannot intercept `===`, `typeof` or a test for truth: to those, a placeholder is an object.

import { inspect } from "node:util";

import { shared } from "../transport/copies.js";

/** Other symbols are only probes, such as the brands of classes. */
const CONVERSIONS: symbol[] = [Symbol.toPrimitive, Symbol.iterator, Symbol.asyncIterator];

const probes = shared("placeholderProbes", { depth: 0 });

/** Returns an object on which every access throws the result of `onAccess`. */
export function placeholder(step: string, onAccess: () => Error): unknown {
  const label = `the value of the step \`${step}\`, which was not stored`;
  const refuse = (): never => {
    throw probes.depth > 0 ? new Error(`it contains ${label}`) : onAccess();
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

/** Lets the client examine a value. A placeholder in it throws, but does not end the attempt. */
export function probing<T>(examine: () => T): T {
  probes.depth += 1;
  try {
    return examine();
  } finally {
    probes.depth -= 1;
  }
}

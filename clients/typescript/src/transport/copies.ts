// Lets several copies of this package work together in one process.
//
// Next.js bundles a package once for pages, once for route handlers and once for instrumentation,
// and minifies each copy. A client of one copy then gets errors, jobs and requests from another.
// So public classes are recognized by a brand, and process-wide state is kept on `globalThis`.
//
// The copies may be different releases: if the shape of shared state changes, change its name.
// `#private` fields cannot be read across copies, so use them only on `this`.

/** Returns the process-wide state with this name. The first copy provides its initial value. */
export function shared<T extends object>(name: string, initial: T): T {
  const key = Symbol.for(`tenure-client.state.${name}`);
  if (!(key in globalThis)) Object.defineProperty(globalThis, key, { value: initial, configurable: true });
  return Reflect.get(globalThis, key);
}

/**
 * Makes `instanceof` accept the objects of every copy, and restores each class's name from its key,
 * which minifiers leave alone.
 */
export function brand(classes: Record<string, { prototype: object }>): void {
  for (const [name, branded] of Object.entries(classes)) {
    const mark = Symbol.for(`tenure-client.class.${name}`);
    Object.defineProperty(branded.prototype, mark, { value: true });
    Object.defineProperty(branded, "name", { value: name });
    Object.defineProperty(branded, Symbol.hasInstance, {
      value(this: unknown, value: Record<symbol, unknown> | null | undefined): boolean {
        // A user's subclass inherits this method, but must not match every object with the brand.
        return this === branded ? value?.[mark] === true : Function.prototype[Symbol.hasInstance].call(this, value);
      },
    });
  }
}

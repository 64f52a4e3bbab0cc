// How a setting is read if the program has no `parse`: the default serves as a rough schema.
//
// An object with fields may be a record or a map, and only the program knows which. Nothing is
// merged. An unknown field passes, because a new field is published before all programs know it.

import { InvalidError } from "../transport/errors.js";

/** What the objects in the default of a setting are. */
export type SettingsKind = "record" | "map";

type JsonObject = Record<string, unknown>;

const HINT = "the option `parse` replaces this check";
const KINDS = 'kind: "record" if a version needs all of its fields, or kind: "map" if it may have any keys';

/** Throws unless the options say how to read a version, and in only one way. */
export function checkKind(options: { default?: unknown; parse?: unknown; kind?: string | undefined }): void {
  const { default: example, parse, kind } = options;
  if (kind === undefined) {
    if (parse !== undefined || !hasFields(example)) return;
    throw new InvalidError(`default: an object with fields needs \`parse\`, or a kind. Add ${KINDS}`);
  }

  if (kind !== "record" && kind !== "map") throw new InvalidError(`kind: use ${KINDS}`);
  if (parse !== undefined) throw new InvalidError("kind: it has no effect with `parse`. Remove one of them");
  if (example === undefined) throw new InvalidError("kind: it describes `default`, so give that too");
  if (kind === "map") checkMap(example);
}

function checkMap(example: unknown): void {
  if (!isObject(example))
    throw new InvalidError(`kind: the default of a map must be an object, not ${typeOf(example)}`);

  const nested = Object.keys(example).find((key) => hasFields(example[key]));
  if (nested !== undefined) {
    throw new InvalidError(
      `kind: the default has nested fields in \`${nested}\`, and "map" does not say whether a version needs them. ` +
        "Give `parse` instead",
    );
  }
}

/** Reads content in the form of `example`, or throws. Without one, it returns JSON or text. */
export function parseLike(example: unknown, kind: SettingsKind | undefined, content: string): unknown {
  if (typeof example === "string") return content;

  const value = jsonOrText(content);
  if (value === null && example === undefined) throw new Error(`it is null (${HINT})`);

  const isMap = kind === "map" && isObject(value) && isObject(example);
  const mismatch = isMap ? findMapMismatch(value, example) : findMismatch(value, example, "");
  if (mismatch) throw new Error(`${mismatch} (${HINT})`);
  return value;
}

function jsonOrText(content: string): unknown {
  try {
    return JSON.parse(content);
  } catch {
    return content;
  }
}

function typeOf(value: unknown): string {
  if (value === null) return "null";
  if (Array.isArray(value)) return "an array";
  return typeof value === "object" ? "an object" : `a ${typeof value}`;
}

function isObject(value: unknown): value is JsonObject {
  return typeOf(value) === "an object";
}

/** Whether a value is an object with fields, or contains one. */
function hasFields(value: unknown): boolean {
  return Array.isArray(value) ? value.some(hasFields) : isObject(value) && Object.keys(value).length > 0;
}

/** A key that the default lacks may have a value like any of the default's. */
function findMapMismatch(map: JsonObject, example: JsonObject): string | undefined {
  for (const [key, value] of Object.entries(map)) {
    const models = Object.hasOwn(example, key) ? [example[key]] : Object.values(example);
    const mismatchWith = (model: unknown) => findMismatch(value, model, `${key}.`);
    if (models.length > 0 && models.every(mismatchWith)) return mismatchWith(models[0]);
  }
  return undefined;
}

/** Describes the first value of another type, or the first missing field, at any depth. */
function findMismatch(value: unknown, example: unknown, path: string): string | undefined {
  if (example === undefined || example === null) return undefined;
  if (typeOf(value) !== typeOf(example)) {
    const subject = path === "" ? "it" : `\`${path.slice(0, -1)}\``;
    return `${subject} is ${typeOf(value)}, but the default is ${typeOf(example)}`;
  }

  if (Array.isArray(value) && Array.isArray(example) && (isObject(example[0]) || hasFields(example[0]))) {
    return value.map((element, index) => findMismatch(element, example[0], `${path}${index}.`)).find(Boolean);
  }
  if (!isObject(value) || !isObject(example)) return undefined;

  for (const [key, field] of Object.entries(example)) {
    // JSON has no `undefined`, so such a default describes a field that may be absent.
    if (field !== undefined && !Object.hasOwn(value, key)) return `the field \`${path}${key}\` is missing`;

    const mismatch = findMismatch(value[key], field, `${path}${key}.`);
    if (mismatch) return mismatch;
  }
  return undefined;
}

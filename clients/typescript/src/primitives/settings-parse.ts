// How a setting is read if the program has no `parse`: the default serves as a rough schema.
//
// The checks catch only clear mistakes. Nothing is merged, and an unknown key passes, because an
// object may be a map, and a new field is published before all programs know it.

type JsonObject = Record<string, unknown>;

const MISSPELLING_EDITS_MAX = 2;
/** Shorter keys are too similar to each other. */
const MISSPELLING_LETTERS_MIN = 4;
const HINT = "the option `parse` replaces this check";

/** Reads content in the form of `example`, or throws. Without one, it returns JSON or text. */
export function parseLike(example: unknown, content: string): unknown {
  if (typeof example === "string") return content;

  const value = jsonOrText(content);
  if (value === null && example === undefined) throw new Error(`it is null (${HINT})`);
  refuseMismatch(value, example, "");
  return value;
}

function jsonOrText(content: string): unknown {
  try {
    return JSON.parse(content);
  } catch {
    return content;
  }
}

function kindOf(value: unknown): string {
  if (value === null) return "null";
  if (Array.isArray(value)) return "an array";
  return typeof value === "object" ? "an object" : `a ${typeof value}`;
}

function isObject(value: unknown): value is JsonObject {
  return kindOf(value) === "an object";
}

/** Throws if a value is of another kind, or an unknown key resembles a missing one, at any depth. */
function refuseMismatch(value: unknown, example: unknown, path: string): void {
  if (example === undefined || example === null) return;
  if (kindOf(value) !== kindOf(example)) {
    const subject = path === "" ? "it" : `\`${path.slice(0, -1)}\``;
    throw new Error(`${subject} is ${kindOf(value)}, but the default is ${kindOf(example)} (${HINT})`);
  }

  if (Array.isArray(value) && Array.isArray(example) && isObject(example[0])) {
    for (const [index, element] of value.entries()) refuseMismatch(element, example[0], `${path}${index}.`);
  }
  if (!isObject(value) || !isObject(example)) return;

  const missing = Object.keys(example).filter((key) => !Object.hasOwn(value, key));

  for (const key of Object.keys(value)) {
    if (Object.hasOwn(example, key)) {
      refuseMismatch(value[key], example[key], `${path}${key}.`);
      continue;
    }

    const intended = missing.find((other) => isMisspelling(key.toLowerCase(), other.toLowerCase()));
    if (intended) throw new Error(`\`${path}${key}\` looks like a misspelt \`${path}${intended}\` (${HINT})`);
  }
}

function isMisspelling(key: string, intended: string): boolean {
  const letters = [...intended];
  return letters.length >= MISSPELLING_LETTERS_MIN && isWithinEdits([...key], letters, MISSPELLING_EDITS_MAX);
}

/** Whether the Levenshtein distance of two words is at most `edits`. */
function isWithinEdits(a: string[], b: string[], edits: number): boolean {
  if (Math.abs(a.length - b.length) > edits) return false;

  const at = a.findIndex((letter, index) => letter !== b[index]);
  if (at < 0) return true;
  if (edits === 0) return false;

  // The first letter that differs was replaced, added or left out.
  const restMatches = (fromA: number, fromB: number) => isWithinEdits(a.slice(fromA), b.slice(fromB), edits - 1);
  return restMatches(at + 1, at + 1) || restMatches(at + 1, at) || restMatches(at, at + 1);
}

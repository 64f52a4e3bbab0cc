// The commands that messages suggest. A reader must be able to paste them into a shell.

import type { Calls } from "./calls.js";

/**
 * A command of `tenure` that acts in the namespace of this client. A flag that is `true` has no
 * value, and an empty one is left out.
 */
export function tenureCommand(
  { namespace }: Pick<Calls, "namespace">,
  verbs: string,
  names: string[],
  flags: Record<string, string | true | undefined> = {},
): string {
  const options = Object.entries({ ...flags, namespace }).flatMap(([name, value]: [string, unknown]) => {
    if (typeof value !== "string") return value ? [`--${name}`] : [];
    if (value.startsWith("-")) return [`--${name}=${value}`];
    return value ? [`--${name}`, value] : [];
  });

  const looksLikeFlag = names.some((name) => name.startsWith("-"));
  const words = looksLikeFlag ? [...options, "--", ...names] : [...names, ...options];
  return `tenure ${verbs} ${words.map(shellWord).join(" ")}`;
}

function shellWord(text: string): string {
  return /^[\w@%+=:,./-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`;
}

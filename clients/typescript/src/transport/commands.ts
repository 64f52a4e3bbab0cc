// The commands that messages suggest. A reader must be able to paste them into a shell.

import type { Calls } from "./calls.js";

/** A command of `tenure` that acts in the namespace of this client. */
export function tenureCommand({ namespace }: Calls, ...words: string[]): string {
  const flags = namespace ? ["--namespace", namespace] : [];
  return ["tenure", ...words, ...flags].map(shellWord).join(" ");
}

/** Quotes an argument of a command, if a shell needs that. */
export function shellWord(text: string): string {
  return /^[\w@%+=:,./-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`;
}

// The JavaScript examples of the documents, and a way to run them as they are printed.

import assert from "node:assert/strict";
import { mkdtempSync, readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { after } from "node:test";
import { pathToFileURL } from "node:url";

export const root = join(import.meta.dirname, "../../../..");

/** Inside this package, a file can import both the client and libraries such as Express. */
export const directory = mkdtempSync(join(import.meta.dirname, "docs-"));
after(() => rmSync(directory, { recursive: true }));

const IMPORTS = /^import .*;\n/gm;
const claimed = new Set<string>();
let modules = 0;

export function blocksOf(page: string): string[] {
  const blocks = readFileSync(join(root, page), "utf8").matchAll(/```(?:js|ts|javascript|typescript)\n(.*?)```/gs);
  return [...blocks].map(([, code = ""]) => code);
}

/**
 * The one block of a page that contains `marker`, which then counts as tested. Call this outside of
 * tests, so that it counts even if only some tests are selected.
 */
export function example(page: string, marker: string): string {
  const [code, another] = blocksOf(page).filter((block) => block.includes(marker));
  assert(code && !another, `exactly one example in ${page} must contain: ${marker}`);

  claimed.add(page + code);
  return code;
}

/** The blocks of all shared pages, and of this client's README, that `example` has not returned. */
export function unclaimedExamples(): { page: string; code: string }[] {
  const shared = readdirSync(join(root, "docs"), { recursive: true, encoding: "utf8" });
  const files = [...shared.map((file) => `docs/${file}`), "clients/typescript/README.md"];

  const pages = files.filter((file) => file.endsWith(".md"));
  const all = pages.flatMap((page) => blocksOf(page).map((code) => ({ page, code })));
  return all.filter(({ page, code }) => !claimed.has(page + code));
}

/** Replaces a part of an example that a test cannot use, such as a fixed port. */
export function replaced(code: string, part: string, replacement: string): string {
  assert(code.includes(part), `the example no longer contains: ${part}`);
  return code.replace(part, replacement);
}

/**
 * Runs an example as the body of an async function. `names` has the values that it uses without
 * defining them. Returns what the example returns, or else the value of the expression `result`.
 */
export async function run(code: string, names: object, result = "undefined"): Promise<any> {
  const imports = code.match(IMPORTS)?.join("") ?? "";
  const body = `${code.replace(IMPORTS, "")}\nreturn ${result};`;

  const file = join(directory, `example-${++modules}.mjs`);
  writeFileSync(file, `${imports}export default async ({ ${Object.keys(names)} }) => {\n${body}\n};`);
  return (await import(pathToFileURL(file).href)).default(names);
}

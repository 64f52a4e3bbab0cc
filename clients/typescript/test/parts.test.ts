// The order of the package's parts, which is the same in all clients.

import assert from "node:assert/strict";
import { readdirSync, readFileSync } from "node:fs";
import { dirname, join, sep } from "node:path";
import { test } from "node:test";

/** Lowest first. */
const PARTS = ["transport", "leases", "once", "jobs", "web", "primitives"];
const FACADE = ["client.ts", "index.ts", "testing.ts"];
/** Matches every kind of import of our own code, even of types or inside a function. */
const IMPORT = /\b(?:from|import|require)[\s(]*["'`]((?:\.|tenure-client)[^"'`]*)/g;

function levelOf(file: string): number {
  return FACADE.includes(file) ? PARTS.length : PARTS.indexOf(file.split(sep)[0] ?? "");
}

function violations(file: string, source: string): string[] {
  if (levelOf(file) < 0) return [`${file} is in no part`];

  const resolve = (path: string) => (path.startsWith(".") ? join(dirname(file), path) : "index.js");
  const imported = [...source.matchAll(IMPORT)].map(([, path = ""]) => resolve(path).replace(/\.js$/, ".ts"));
  const forbidden = imported.filter((other) => levelOf(other) < 0 || levelOf(other) > levelOf(file));
  return forbidden.map((other) => `${file} uses ${other}`);
}

test("each part uses only itself and the parts before it", () => {
  const root = join(import.meta.dirname, "../../src");
  const files = readdirSync(root, { recursive: true, encoding: "utf8" }).filter((file) => /\.[cm]?[jt]s$/.test(file));

  const found = files.flatMap((file) => violations(file, readFileSync(join(root, file), "utf8")));

  assert(files.length > PARTS.length);
  assert.deepEqual(found, []);
});

test("the check finds every kind of upward import, and a file in no part", () => {
  const path = '"../jobs/job.js"';
  for (const source of [`import type { Job } from ${path}`, `import ${path}`, `import(${path})`, `require(${path})`]) {
    assert.deepEqual(violations("once/once.ts", source), ["once/once.ts uses jobs/job.ts"]);
  }
  assert.deepEqual(violations("web/rules.ts", 'export * from "tenure-client"'), ["web/rules.ts uses index.ts"]);
  assert.deepEqual(violations("helpers.ts", ""), ["helpers.ts is in no part"]);
});

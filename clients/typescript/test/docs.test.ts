// The JavaScript in docs/start/testing.md, run as a reader would run it.

import assert from "node:assert/strict";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";

import { Program } from "./server.js";

test("the tests of the payment endpoint pass", async (t) => {
  // Inside this package, the files can import both Express and the client.
  const directory = mkdtempSync(join(import.meta.dirname, "docs-"));
  t.after(() => rmSync(directory, { recursive: true }));
  const page = readFileSync(join(import.meta.dirname, "../../../../docs/start/testing.md"), "utf8");
  for (const [, name = "", text = ""] of page.matchAll(/`([\w.]+)`:\n\n```js\n(.*?)```/gs)) {
    writeFileSync(join(directory, name), text);
  }
  const env = { NODE_TEST_CONTEXT: undefined };
  const program = new Program(["--test-reporter=tap", "shop.test.mjs"], "survives", env, directory);
  assert.equal(await program.ended, 0, program.out);
  assert.match(program.out, /^# pass 2$/m);
});

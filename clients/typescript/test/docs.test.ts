// The documentation: comments on the public API, and the JavaScript in the README and guides.

import assert from "node:assert/strict";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";

import { Program, serve } from "./server.js";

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

test("the programs of the README run", async () => {
  const readme = readFileSync(join(import.meta.dirname, "../../README.md"), "utf8");
  const [once, , jobs, lock] = [...readme.matchAll(/```js\n(.*?)```/gs)].map(([, text]) => text);
  const words = ["--input-type=module", "-e", `${once}${lock}${jobs}`];
  const program = new Program(words, "survives", { TENURE_ENDPOINTS: (await serve()).address });
  await program.says("mail to ada");
  program.kill("SIGTERM");
  assert.equal(await program.ended, 0, program.out);
  assert.match(program.out, /^charging with key \w+\nreceipt\n/);
});

test("the example of the guide to once charges once, although the payment times out", async () => {
  const guide = readFileSync(join(import.meta.dirname, "../../../../docs/guides/clients/once.md"), "utf8");
  const example = /```ts\n(.*?)```/s.exec(guide)?.[1] ?? "";
  const env = { TENURE_ENDPOINTS: (await serve()).address };

  async function run(text: string, status: number): Promise<string> {
    const program = new Program(["--input-type=module", "-e", text], "survives", env);
    assert.equal(await program.ended, status, program.out);
    return program.out;
  }

  const timedOut = await run(example.replace('return "receipt"', 'throw new Error("timeout")'), 1);
  const effectKey = /^charging (\w+)$/m.exec(timedOut)?.[1];

  assert.equal(await run(example, 0), `charging ${effectKey}\nreceipt\n`);
  assert.equal(await run(example, 0), "receipt\n");
});

test("every public name, method and option has a comment", () => {
  // The compiler writes declarations in a fixed layout, without internal members.
  const read = (module: string) => readFileSync(join(import.meta.dirname, `../package/${module}.d.ts`), "utf8");
  const exported = [...read("index").matchAll(/\{([^}]*)\} from "\.\/(.*)\.js"/g)];
  assert(exported.length > 10);
  const missing: string[] = [];
  for (const [, names, module = ""] of [...exported, ["", undefined, "testing"]]) {
    let [owner, previous, previousName] = ["", "", ""];
    for (const line of read(module).split("\n")) {
      const declared = /^(?:export )?(?:declare )?(?:class|interface|type|function|const) (\w+)/.exec(line)?.[1];
      const isPublic = line.startsWith("export") && (names?.split(/\W+/).includes(declared ?? "") ?? true);
      // The comment of a function covers its parameters, and that of a union its variants.
      if (declared)
        owner = isPublic && !/ function | type (Duration|Settlement|TestContext)\b/.test(line) ? declared : "";
      const member = /^ {4}(?:readonly |static |get )*(\w+)[?:(<]/.exec(line)?.[1];
      const name = declared
        ? isPublic && declared
        : owner && member && member !== "constructor" && `${owner}.${member}`;
      // Overloads share the comment of the first one.
      if (name && name !== previousName && !previous.endsWith("*/")) missing.push(`${module}: ${name}`);
      [previous, previousName] = [line, name || previousName];
    }
  }
  assert.deepEqual(missing, []);
});

// The package, as users install it.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { accessSync, mkdtempSync, readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, test } from "node:test";
import { promisify } from "node:util";

import { build } from "esbuild";

import { serve } from "./server.js";

const run = promisify(execFile);
const root = join(import.meta.dirname, "../..");
const directory = mkdtempSync(join(tmpdir(), "tenure-package-"));
after(() => rmSync(directory, { recursive: true }));

test("the package is installed into an empty directory, and the first program of its README runs", async () => {
  const { address } = await serve();
  await run("npm", ["pack", "--ignore-scripts", "--pack-destination", directory], { cwd: root });
  const file = readdirSync(directory).find((name) => name.endsWith(".tgz"));
  writeFileSync(join(directory, "package.json"), "{}");
  await run("npm", ["install", "--offline", "--no-audit", "--no-fund", `./${file}`], { cwd: directory });
  const program = /```js\n(.*?)```/s.exec(readFileSync(join(root, "README.md"), "utf8"))?.[1] ?? "";
  assert(program.includes("client.once"));
  writeFileSync(join(directory, "shop.mjs"), program);
  writeFileSync(join(directory, "shop.mts"), program);
  const env = { ...process.env, TENURE_ENDPOINTS: address };
  await run(process.execPath, ["shop.mjs"], { cwd: directory, env });
  // By default, Jest cannot `require` an ES module.
  const likeJest = ["--no-require-module", "-e", 'new (require("tenure-client").Client)()'];
  await run(process.execPath, likeJest, { cwd: directory });
  // OpenTelemetry is optional: npm has not installed it, and neither calls nor bundles need it.
  assert.deepEqual(readdirSync(join(directory, "node_modules")), [".package-lock.json", "tenure-client"]);
  const jobs = `const [client, stop] = [new (require("tenure-client").Client)(), new AbortController()];
    const handler = (job) => client.once({ job: job.id }, { scope: "work" }, () => stop.abort());
    client.enqueue("mails", "").then(() => client.worker("mails", { signal: stop.signal }, handler))
      .then(({ done }) => console.log("done: " + done));`;
  writeFileSync(join(directory, "jobs.cjs"), jobs);
  const files = { absWorkingDir: directory, entryPoints: ["jobs.cjs"], outfile: "bundle.cjs" };
  assert.deepEqual((await build({ ...files, bundle: true, platform: "node" })).warnings, []);
  for (const file of ["jobs.cjs", "bundle.cjs"]) {
    assert.equal((await run(process.execPath, [file], { cwd: directory, env })).stdout, "done: 1\n");
  }
  // Older compilers and bundlers read `main` and `types`, and not `exports`.
  const { main, types } = JSON.parse(readFileSync(join(directory, "node_modules/tenure-client/package.json"), "utf8"));
  for (const file of [main, types]) accessSync(join(directory, "node_modules/tenure-client", file));
  const strict = ["--strict", "--noEmit", "--target", "es2022", "--module", "nodenext", "--types", ""];
  await run(join(root, "node_modules/.bin/tsc"), [...strict, "shop.mts"], { cwd: directory });
  const imports = 'import { Client } from "tenure-client"; import { tenureServer } from "tenure-client/testing";';
  writeFileSync(join(directory, "old.cts"), `${imports} new Client(); tenureServer();`);
  const old = [...strict, "--module", "node16", "old.cts"];
  await run(join(root, "node_modules/.bin/tsc"), old, { cwd: directory });
});

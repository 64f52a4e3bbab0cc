// Workers in a program that gets SIGTERM.

import assert from "node:assert/strict";
import { test } from "node:test";

import { Program, serve, until } from "./server.js";

const { client, address } = await serve();

/** Starts a program, and waits until a job of `queue` runs. `hold` ends once that key exists. */
async function start(queue: string, code: string) {
  const source = `
    import { Client, stopSignal } from "tenure-client";
    const client = new Client();
    const hold = async (job) => {
      console.log("runs");
      while (!(await client.get(job.queue))) job.signal.throwIfAborted();
    };
    ${code}
    console.log("has returned");`;
  const job = await client.enqueue(queue, "");
  const program = new Program(["--input-type=module", "-e", source], "survives", { TENURE_ENDPOINTS: address });

  await program.says("runs");
  return { job, program };
}

test("without a handler, all workers finish their jobs, and the signal then ends the program", async () => {
  const code = `
    setInterval(() => {}, 1000);
    void client.worker("idle", hold).then(() => console.log("stops"));
    await client.worker("finishes", hold);`;
  const { job, program } = await start("finishes", code);

  program.kill("SIGTERM");
  await program.says("stops");
  await client.put("finishes", "");

  assert.equal(await program.ended, "SIGTERM", program.out);
  assert.equal((await job.status()).state, "done");
});

test("a second signal cuts off no job", async () => {
  const code = `
    void client.worker("idle", hold).then(() => console.log("stops"));
    await client.worker("twice", hold);`;
  const { job, program } = await start("twice", code);

  program.kill("SIGTERM");
  await program.says("stops");
  program.kill("SIGTERM");
  await client.put("twice", "");

  assert.deepEqual([await program.ended, (await job.status()).state], ["SIGTERM", "done"]);
});

test("a job that outlasts the grace period is logged", async () => {
  const { job, program } = await start("slow", `await client.worker("slow", { grace: "1ms" }, hold);`);

  program.kill("SIGTERM");

  await program.ended;
  assert(program.out.includes(`job ${job.id} of \`slow\` is cut off`), program.out);
});

for (const when of ["before", "after"]) {
  test(`a handler that the program adds ${when} the worker starts keeps control`, async () => {
    const addHandler = `process.once("SIGTERM", () => console.log("is handled"));`;
    const code = `
      ${when === "before" ? addHandler : ""}
      const working = client.worker("${when}", { signal: stopSignal("SIGHUP") }, hold);
      ${when === "after" ? addHandler : ""}
      await working;`;
    const { program } = await start(when, code);

    program.kill("SIGTERM");
    await program.says("is handled");
    await client.put(when, "");
    const next = await client.enqueue(when, "");
    await until("the next job is done", async () => (await next.status()).state === "done");
    program.kill("SIGHUP");

    assert.equal(await program.ended, 0, program.out);
  });
}

const EXIT_HOOKS = {
  3: `(await import("signal-exit3")).default(() => console.log("cleans up"));`,
  4: `(await import("signal-exit")).onExit(() => console.log("cleans up"));`,
};

for (const versions of [[3], [4], [3, 4]] as const) {
  test(`a worker finishes its job although signal-exit ${versions.join(" and ")} listens`, async () => {
    const queue = `hooked-${versions.join("-")}`;
    const code = `
      ${versions.map((version) => EXIT_HOOKS[version]).join("")}
      void client.worker("idle", hold).then(() => console.log("stops"));
      await client.worker("${queue}", hold);`;
    const { job, program } = await start(queue, code);

    program.kill("SIGTERM");
    await program.says("stops");
    await client.put(queue, "");

    assert.deepEqual([await program.ended, (await job.status()).state], ["SIGTERM", "done"], program.out);
    assert(program.out.includes("cleans up") && !program.out.includes("has returned"), program.out);
  });
}

for (const [handler, listen] of Object.entries({
  stopSignal: `const signal = stopSignal();`,
  once: `
    const stop = new AbortController(), { signal } = stop;
    process.once("SIGTERM", () => stop.abort());`,
})) {
  test(`signal-exit does not end a program that handles the signal with ${handler}`, async () => {
    const code = `
      ${listen}
      signal.onabort = () => console.log("stops");
      ${EXIT_HOOKS[4]}
      await client.worker("${handler}", { signal }, hold);`;
    const { job, program } = await start(handler, code);

    program.kill("SIGTERM");
    await program.says("stops");
    await client.put(handler, "");

    assert.deepEqual([await program.ended, (await job.status()).state], [0, "done"], program.out);
  });
}

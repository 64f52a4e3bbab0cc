// The queues of client.mjs whose jobs have a key and three steps: on Tenure, Restate and DBOS.
//
// Each is made for a number of slots, and `enqueueMany` adds the jobs with that many callers.

import { once } from "node:events";
import http from "node:http";
import http2 from "node:http2";
import { setTimeout as sleep } from "node:timers/promises";

const STEPS = ["stock", "charge", "mail"];

const keyOf = (payload) => `order-${payload.id}`;

async function inParallel(count, payloads, call) {
  const remaining = payloads.values();
  const caller = async () => {
    for (const payload of remaining) await call(payload);
  };
  await Promise.all(Array.from({ length: count }, caller));
}

async function openTenure(address, slots) {
  const { Client } = await import("tenure-client");
  const client = new Client({ endpoints: [address] });
  const enqueue = (payload) => client.enqueue("bench", payload, { key: keyOf(payload) });

  return {
    enqueueMany: (payloads) => inParallel(slots, payloads, enqueue),
    async startWorker(concurrency, handle) {
      const stopping = new AbortController();
      const running = client.worker("bench", { concurrency, signal: stopping.signal }, async (job) => {
        for (const name of STEPS) await job.step(name, async () => 1);
        await handle(job.json());
      });
      return () => {
        stopping.abort();
        return running;
      };
    },
  };
}

/** The callers run the workflows themselves, which costs DBOS less than one of its queues. */
async function openDbos(address) {
  const { DBOS } = await import("@dbos-inc/dbos-sdk");
  let backlog;
  let onJob;

  const job = async (payload) => {
    for (const name of STEPS) await DBOS.runStep(async () => 1, { name });
    await onJob(payload);
  };
  const workflow = DBOS.registerWorkflow(job, { name: "job" });
  const run = (payload) => DBOS.withNextWorkflowID(keyOf(payload), () => workflow(payload));

  const systemDatabaseUrl = `postgres://postgres@${address}/postgres?sslmode=disable`;
  DBOS.setConfig({ name: "bench", applicationVersion: "1", systemDatabaseUrl, logLevel: "error" });
  await DBOS.launch();

  return {
    enqueueMany(payloads) {
      backlog = payloads;
    },
    async startWorker(concurrency, handle) {
      onJob = handle;
      const running = inParallel(concurrency, backlog, run);
      return () => running;
    },
  };
}

/** Restate calls its handlers at once. They wait at a gate, so that a backlog forms. */
async function openRestate(addresses, slots) {
  const restate = await import("@restatedev/restate-sdk");
  const [ingress, admin] = addresses.split(",");
  let gate = Promise.withResolvers();
  let onJob;

  const job = async (context, payload) => {
    await gate.promise;
    for (const name of STEPS) await context.run(name, async () => 1);
    await onJob(payload);
  };
  const services = [restate.service({ name: "bench", handlers: { job } })];
  const server = http2.createServer(restate.createEndpointHandler({ services }));
  await once(server.listen(0, "127.0.0.1"), "listening");

  await post(`http://${admin}/deployments`, { uri: `http://127.0.0.1:${server.address().port}` });
  const enqueue = (payload) => post(`http://${ingress}/bench/job/send`, payload, { "idempotency-key": keyOf(payload) });

  return {
    enqueueMany: (payloads) => inParallel(slots, payloads, enqueue),
    async startWorker(_concurrency, handle) {
      onJob = handle;
      gate.resolve();
      return () => {
        gate = Promise.withResolvers();
      };
    },
  };
}

/**
 * Repeats the request until it succeeds, because Restate refuses some while it starts. This costs
 * less than Restate's own client, which uses `fetch`.
 */
async function post(url, body, headers = {}) {
  const options = { method: "POST", headers: { "content-type": "application/json", ...headers } };
  const attempt = (resolve) => {
    const onResponse = (response) => response.resume().on("end", () => resolve(response.statusCode));
    http.request(url, options, onResponse).end(JSON.stringify(body));
  };
  while ((await new Promise(attempt)) >= 300) await sleep(200);
}

export const queues = { tenure: openTenure, dbos: openDbos, restate: openRestate };

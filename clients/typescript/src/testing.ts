/// <reference lib="esnext.disposable" preserve="true" />
// `tenure-client/testing`: an empty server for each test.
//
// During the test, every client uses that server, whatever its `endpoints` are, even in a child
// process. `allow` makes an exception. Other `TENURE_*` variables are hidden. Afterwards,
// everything is restored, and the calls, renewals and workers that the test began are ended.
//
// Sessions, followers and running workers from before the test are not redirected. The redirection
// applies to the whole process, so tests of one file that use it cannot run concurrently.

import { spawn } from "node:child_process";
import { createRequire } from "node:module";
import type { Socket } from "node:net";
import { join } from "node:path";

import { Client } from "./client.js";
import { stepHooks } from "./jobs/steps.js";
import { type IdempotencyKey, keyText } from "./once/keys.js";
import { STEP_SCOPE, stepOf } from "./once/record.js";
import { type KnownOptions, optionsOf, refuseSurplus } from "./transport/arguments.js";
import { addressesOf, Calls, TEST_ENDPOINTS } from "./transport/calls.js";
import { bootTime } from "./transport/clock.js";
import { shared } from "./transport/copies.js";
import { InvalidError, NotFoundError, RetryableError, TenureError } from "./transport/errors.js";
import { sleep } from "./transport/signals.js";
import { requireRealTicks } from "./transport/timers.js";

/** The server of one test. */
export interface TestServer extends AsyncDisposable {
  /** Its address, as `host:port`. */
  readonly endpoint: string;
  /** A client of this server. */
  readonly client: Client;
  /**
   * Lets clients with these `endpoints` use them for the rest of the test. Call it before the test
   * creates such a client.
   */
  allow(endpoints: string | readonly string[]): void;
  /**
   * Ends the running attempt of `once`, of a request, or of the step with this name, as if its
   * process had died. `onUnknown` then applies. With `skip`, this takes a second.
   *
   * The attempt cannot report any more: if its work returns, `once` throws a `FencedError`. A
   * second attempt is used to fence it, so the next one has the number 3.
   *
   * If the key is running in several scopes, this throws unless `scope` selects one.
   */
  expireAttempt(key: IdempotencyKey, options?: ExpireOptions): Promise<void>;
  /**
   * Makes the next run of this step end after its work, as if the worker had died before storing
   * the outcome. `onUnknown` applies, and the job is delivered again at once. The worker must run
   * in this process. If no such step runs, the end of the test throws.
   */
  crashStep(name: string): void;
  /**
   * Waits until a job of this queue pauses after a failed attempt, and ends that pause. Throws if
   * none does within 30 s. Snoozed jobs are left alone.
   */
  skipBackoff(queue: string): Promise<void>;
  /**
   * Waits until a job of this queue is suspended for the wait or sleep with this name, and lets
   * that time run out for all such jobs. Throws if there is none within 30 s.
   */
  skipWait(queue: string, name: string): Promise<void>;
  /**
   * Takes a lock away from its holders. Guarded writes and the release fail at once, and
   * `held.signal` is aborted after the next renewal.
   */
  revokeLock(name: string): Promise<void>;
  /** Stops the server, and restores the clients and the environment. */
  stop(): Promise<void>;
}

type ExpireOptions = { scope?: string };
const EXPIRE_OPTIONS: KnownOptions<ExpireOptions> = { scope: "other" };

type Hook = (cleanUp: () => Promise<void>) => unknown;
/** The context of a test in `node:test` or in Vitest. */
export type TestContext = { after: Hook } | { onTestFinished: Hook };

/**
 * The variables that stay set during a test, because they do not affect where a client connects.
 */
const KEPT = ["TENURE_BINARY", "TENURE_SERVICE"];
const SKIP_TIMEOUT_MS = 30_000;
const POLL_MS = 20;
const testServer = shared("testServer", { isRunning: false });

/**
 * Starts an empty server, which all clients use until the test ends. Without the context of a test,
 * as in Jest, call `stop()` afterwards.
 */
export async function tenureServer(context?: TestContext, ...surplus: []): Promise<TestServer> {
  const hint = "it has no options, and takes only the context of the test";
  refuseSurplus("tenureServer", surplus, hint);
  const isContext = "after" in Object(context) || "onTestFinished" in Object(context);
  if (context !== undefined && !isContext) throw new InvalidError(`tenureServer: ${hint}`);

  requireRealTicks();
  if (testServer.isRunning) {
    const hint = "pass the context of the test or call stop(), and do not run such tests concurrently";
    throw new InvalidError(`the server of another test is still running: ${hint}`);
  }
  testServer.isRunning = true;
  const { endpoint, kill } = await launch().catch((error: unknown) => {
    testServer.isRunning = false;
    throw error;
  });
  const failures: Error[] = [];
  const restore = [replaceEnvironment(endpoint), Calls.redirect(endpoint, failures)];
  const client = new Client({ endpoints: endpoint });
  const crashes = new StepCrashes(client);

  let stopped: Promise<void> | undefined;
  const stop = () => {
    if (stopped) return stopped;
    for (const undo of restore) undo();
    testServer.isRunning = false;
    crashes.uninstall();
    stopped = kill().then(() => {
      if (failures.length > 0) throw failures[0];
      crashes.requireAllHappened();
    });
    return stopped;
  };
  if (context && "after" in context) context.after(stop);
  else context?.onTestFinished(stop);
  return {
    endpoint,
    client,
    allow: (endpoints) => void (process.env[TEST_ENDPOINTS] += `,${addressesOf(endpoints).join()}`),
    expireAttempt: async (key, ...rest) =>
      expireAttempt(client, keyText(key), optionsOf("expireAttempt", rest, EXPIRE_OPTIONS).scope),
    crashStep: (name, ...surplus: []) => {
      refuseSurplus("crashStep", surplus, "give only the name of the step");
      crashes.add(name);
    },
    skipBackoff: (queue) => skipBackoff(client, queue),
    skipWait: (queue, name) => skipWait(client, queue, name),
    revokeLock: (name) => revokeLock(client, name),
    stop,
    [Symbol.asyncDispose]: stop,
  };
}

/** The crashes that a test has asked for. */
class StepCrashes {
  readonly #pending: string[] = [];
  readonly #errors: unknown[] = [];

  constructor(readonly client: Client) {
    stepHooks.afterWork = (name, key) => this.#afterWork(name, key);
  }

  add(name: string): void {
    this.#pending.push(name);
  }

  uninstall(): void {
    delete stepHooks.afterWork;
  }

  requireAllHappened(): void {
    if (this.#errors.length > 0) throw this.#errors[0];
    if (this.#pending.length > 0) {
      throw new InvalidError(`crashStep: the step \`${this.#pending[0]}\` has not run in this process since that call`);
    }
  }

  async #afterWork(name: string, key: string): Promise<void> {
    const index = this.#pending.indexOf(name);
    if (index < 0) return;
    this.#pending.splice(index, 1);

    await expireAttempt(this.client, key).catch((error: unknown) => this.#errors.push(error));
    // The step's attempt is fenced now, so this error affects only the job.
    throw new RetryableError(`the test has crashed the step \`${name}\``, { delay: "0ms" });
  }
}

async function skipBackoff(client: Client, queue: string): Promise<void> {
  const until = bootTime() + SKIP_TIMEOUT_MS;
  while (bootTime() < until) {
    const { count } = await client.change<{ count: string }>("queues:redrive", { queue, backoff: true });
    if (Number(count) > 0) return;
    await sleep(POLL_MS);
  }
  throw new InvalidError(`skipBackoff: no job of \`${queue}\` is pausing after a failed attempt`);
}

async function skipWait(client: Client, queue: string, name: string): Promise<void> {
  const skip = ({ id }: ListedJob) => client.change<{ woken: boolean }>("jobs:run-now", { id, skip_wait: name });

  const until = bootTime() + SKIP_TIMEOUT_MS;
  while (bootTime() < until) {
    const sleeping = await listJobs(client, queue, "sleeping");
    const waiting = await listJobs(client, queue, "waiting");
    const matching = [...sleeping, ...waiting].filter(({ waiting_for }) => waiting_for.includes(name));

    const responses = await Promise.all(matching.map(skip));
    if (responses.some(({ woken }) => woken)) return;
    await sleep(POLL_MS);
  }
  throw new InvalidError(`skipWait: no job of \`${queue}\` is waiting for \`${name}\``);
}

type ListedJob = { id: string; token: string; effect_key: string; waiting_for: string[] };

/** The jobs in one state. A queue that does not exist yet has none. */
async function listJobs(client: Client, queue: string, state: string, after?: string): Promise<ListedJob[]> {
  try {
    const query = { queue, state, after, brief: true, limit: 1000 };
    const { jobs, next } = await client.read<{ jobs: ListedJob[]; next: string }>("jobs", query);
    return next ? [...jobs, ...(await listJobs(client, queue, state, next))] : jobs;
  } catch (error) {
    if (error instanceof NotFoundError) return [];
    throw error;
  }
}

type RunningRecord = { scope: string; key: string; [field: string]: unknown };

async function findRunning(client: Client, text: string, scope: string | undefined): Promise<RunningRecord> {
  const query = { scope, all_scopes: scope === undefined, state: "running", limit: 1000 };
  const { records } = await client.read<{ records: RunningRecord[] }>("idempotency", query);

  // Ignore the order of the fields, because the server has sorted them.
  const sorted = (key: string) => key.split(",").sort().join();
  const [withKey, inAnotherScope] = records.filter(({ key }) => sorted(key) === sorted(text));
  if (inAnotherScope) throw new InvalidError(`\`${text}\` is running in several scopes: select one with { scope }`);
  if (withKey) return withKey;

  const [step, another] = records.filter((record) => stepOf(record)?.name === text);
  if (another) throw new InvalidError(`several jobs are running the step \`${text}\`: use crashStep`);
  if (!step) throw new InvalidError(`no attempt of \`${text}\` is running: call this during its work`);
  return step;
}

/** The fields with which a step's begin names the delivery of its job. */
async function receiptOf(client: Client, record: RunningRecord): Promise<object> {
  const step = stepOf(record);
  if (!step) return {};

  const jobs = await listJobs(client, record.scope.slice(STEP_SCOPE.length), "leased");
  const job = jobs.find(({ effect_key }) => effect_key === step.effectKey);
  return { job_id: job?.id, job_token: job?.token };
}

async function expireAttempt(client: Client, text: string, inScope?: string): Promise<void> {
  const record = await findRunning(client, text, inScope);
  const receipt = await receiptOf(client, record);

  const { scope, key, attempt, on_unknown, retention_ms, fingerprint, note } = record;
  // Only an attempt that really expires is skipped.
  const mustExpire = on_unknown === "SKIP";
  const attempt_ttl_ms = mustExpire ? 1000 : undefined;
  const then = [
    { idempotency_fail: { scope, key, attempt, retryable: true } },
    { idempotency_begin: { scope, key, on_unknown, retention_ms, fingerprint, note, attempt_ttl_ms, ...receipt } },
  ];
  type Replaced = { replies: [unknown, { idempotency_begin: { granted: { attempt: string } } }] };
  const { granted } = (await client.change<Replaced>("txn:run", { then })).replies[1].idempotency_begin;
  if (!mustExpire) await client.change("idempotency:fail", { scope, key, attempt: granted.attempt, unknown: true });
  type Got = { record: { state: string } };
  const state = async () => (await client.read<Got>("idempotency:get", { scope, key })).record.state;
  while (mustExpire && (await state()) === "running") await sleep(50);
}

async function revokeLock(client: Client, name: string): Promise<void> {
  const { holders } = (await client.read<{ lock: { holders: { token: string }[] } }>("locks:get", { name })).lock;
  if (holders.length === 0) throw new InvalidError(`the lock \`${name}\` is not held: call this while it is`);
  for (const expected_token of new Set(holders.map(({ token }) => token))) {
    await client.change("locks:force-release", { name, expected_token, reason: "revoked by a test" });
  }
}

async function launch(): Promise<{ endpoint: string; kill: () => Promise<void> }> {
  const binary = process.env.TENURE_BINARY || installedBinary();
  const env = Object.fromEntries(Object.entries(process.env).filter(([name]) => !name.startsWith("TENURE_")));
  // If this process ends or is killed, the pipe closes, and the server removes its directory.
  const child = spawn(binary, ["serve", "--dev", "--listen", "127.0.0.1:0", "--stop-on-eof"], { env });
  const exited = new Promise<void>((resolve) => child.once("exit", () => resolve()));
  let [output, log] = ["", ""];
  child.stderr.on("data", (text) => (log += text));
  const endpoint = await new Promise<string>((resolve, reject) => {
    const fail = (reason: string) => reject(new TenureError("UNAVAILABLE", reason));
    const hint = "put your Tenure clone's target/release on PATH, or the program in TENURE_BINARY";
    child.on("error", (error) => fail(`\`tenure\` cannot be started (${error.message}): ${hint}`));
    child.once("close", () => fail(`\`${binary} serve --dev\` has failed: ${log}`));
    child.stdout.on("data", (text) => (output += text).endsWith("\n") && resolve(output.trim()));
  });
  // A test that forgets to stop the server must not keep the process alive.
  for (const handle of [child, child.stdin, child.stdout, child.stderr]) (handle as Socket).unref();
  const kill = () => {
    child.ref();
    child.kill();
    return exited;
  };
  return { endpoint, kill };
}

/** The program of the package `tenure-server`, or else the one on the `PATH`. */
function installedBinary(): string {
  try {
    return createRequire(join(process.cwd(), "package.json")).resolve("tenure-server/bin/tenure");
  } catch {
    return "tenure";
  }
}

/** Returns a function that restores the environment. */
function replaceEnvironment(endpoint: string): () => void {
  const removeAll = () => {
    const found = Object.entries(process.env).filter(([name]) => /^_?TENURE_/.test(name) && !KEPT.includes(name));
    for (const [name] of found) delete process.env[name];
    return Object.fromEntries(found);
  };
  const before = removeAll();
  process.env.TENURE_ENDPOINTS = process.env[TEST_ENDPOINTS] = endpoint;
  return () => {
    removeAll();
    Object.assign(process.env, before);
  };
}

// The driver for the conformance suite. It reads calls as lines of JSON, and writes the outcome of
// each one when it ends. `tests/clients/conformance` describes the calls.

import { AsyncResource } from "node:async_hooks";
import http from "node:http";
import { createRequire } from "node:module";
import type { AddressInfo } from "node:net";
import { createInterface } from "node:readline";
import { text as readText } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";
import { format } from "node:util";

import { context, propagation, trace } from "@opentelemetry/api";
import * as tenure from "tenure-client";

let isTracing = false;

/** Only scenarios with jobs check traces, and the SDK takes a third of the time to start. */
function startTracing(): void {
  if (isTracing) return;
  isTracing = true;
  const { NodeTracerProvider } = createRequire(import.meta.url)("@opentelemetry/sdk-trace-node");
  new NodeTracerProvider().register();
}

type Args = Record<string, any>;
/** The results of earlier calls, by their names. */
const made = new Map<string, any>();
const client = new tenure.Client();
const ms = (duration: number | undefined) => (duration === undefined ? undefined : { ms: duration });
const handleOf = ({ id, queue, key }: Args) => client.job(id ?? { queue, key });
const keyed = (key: string | undefined) => (key === undefined ? {} : { key });

/** The client's warnings and errors, and what followers and registrations say about a recovery. */
const warnings: string[] = [];
process.on("warning", ({ message }) => warnings.push(message));
const printError = console.error;
console.error = (...parts: unknown[]) => {
  const message = format(...parts);
  if (message.startsWith("tenure: ") && !/(campaign|connected) again$/.test(message)) warnings.push(message);
  printError(...parts);
};

const calls: Record<string, (args: Args, on: any) => unknown> = {
  session: async ({ ttl_ms }) => {
    const session = await client.session({ ttl: ms(ttl_ms) });
    return [session, { id: session.id }];
  },
  "session.state": (_, session: tenure.Session) => ({ lost: session.isLost }),
  "session.end": (_, session: tenure.Session) => session.end(),

  lock: async ({ name, ttl_ms, wait_ms, session }) => {
    const options = { ttl: ms(ttl_ms), wait: ms(wait_ms), session: made.get(session) };
    const held = await client.lock(name, options);
    return [held, { token: held.token }];
  },
  "lock.state": (_, held: tenure.LockGuard) => ({ lost: held.isLost }),
  "lock.release": (_, held: tenure.LockGuard) => held.release(),
  "lock.put": put,
  "lock.wait_lost": (_, held: tenure.LockGuard) => aborted(held.signal),

  leader: async ({ name, value, ttl_ms, wait_ms }) => {
    const held = await client.leader(name, { value, ttl: ms(ttl_ms), wait: ms(wait_ms) });
    return [held, { token: held.token }];
  },
  "leader.state": (_, held: tenure.LockGuard) => ({ lost: held.isLost }),
  "leader.resign": (_, held: tenure.LockGuard) => held.release(),
  "leader.put": put,

  "locked.begin": ({ name, ttl_ms, inside }) =>
    new Promise((resolve, reject) => {
      const enter = (held: tenure.LockGuard) =>
        new Promise<void>((leave) => {
          resolve([{ context: new AsyncResource("block"), leave, done: () => done }, { token: held.token }]);
        });
      const begin = () => client.lock(name, { ttl: ms(ttl_ms) }, enter);
      const done: Promise<void> = inside ? made.get(inside).context.runInAsyncScope(begin) : begin();
      done.catch(reject);
    }),
  "locked.end": (_, block: Block) => {
    block.leave();
    return block.done();
  },
  "fenced.put": async (args, { context }: Block | Campaign) => void (await context.runInAsyncScope(write, null, args)),
  "fenced.change": async (args, { context }: Block | Campaign) =>
    void (await context.runInAsyncScope(change, null, args)),

  campaign: (args) => [new Campaign(args), {}],
  "campaign.state": (_, campaign: Campaign) => campaign.state(),
  "campaign.finish": (args, campaign: Campaign) => campaign.finish(args),
  "campaign.stop": (_, campaign: Campaign) => campaign.stop.abort(),
  "campaign.wait": async (_, campaign: Campaign) => ({ result: (await campaign.done) ?? null }),
  "log.warnings": ({ contains }) => ({ count: warnings.filter((message) => message.includes(contains)).length }),

  issuer: async () => ({ issuer: await client.issuer() }),
  put: async ({ key, value, timeout_ms, if_revision }) => {
    const options = if_revision === undefined ? {} : { ifRevision: if_revision === 0 ? null : if_revision };
    return { revision: await within(timeout_ms).put(key, value, options) };
  },
  get: async ({ key, namespace }) => {
    const entry = await clientIn(namespace).get(key);
    return { value: entry?.value ?? null, revision: entry?.revision ?? 0 };
  },
  list: async ({ prefix }) => ({ keys: (await client.list(prefix)).map(({ key }) => key) }),
  update: async ({ key, append, timeout_ms }) => ({
    revision: await within(timeout_ms).update(key, (old = "") => old + append),
  }),
  watch: async ({ prefix, existing, from_revision }) => [
    await client.watch(prefix, { existing, fromRevision: from_revision }),
    {},
  ],
  "watch.next": async (_, watch: tenure.Watch) => (await watch.next()).value,
  "counter.add": async ({ name, by, timeout_ms }) => ({ value: await within(timeout_ms).counter(name).add(by) }),
  txn: async ({ if: conditions, put }) => {
    const compare = ({ key, value }: Args) => ({ key: value === null ? { key, version: 0 } : { key, value } });
    const transaction = { if: conditions.map(compare), then: put.map((it: Args) => ({ put: it })) };
    return { succeeded: (await client.transaction(transaction)).succeeded };
  },

  once: async ({
    key,
    scope = "",
    result,
    work_ms,
    ttl_ms,
    on_unknown,
    retry_for_ms,
    unknown,
    repeat,
    retention_ms,
    fingerprint,
  }) => {
    const options = {
      scope,
      ttl: ms(ttl_ms),
      onUnknown: on_unknown,
      retryFor: ms(retry_for_ms),
      retention: ms(retention_ms),
    };
    const done = await client.once(key, fingerprint === undefined ? options : { ...options, fingerprint }, async () => {
      await sleep(work_ms);
      if (unknown) throw new tenure.UnknownError("the effect", "the scenario wants this");
      return result.repeat(repeat ?? 1);
    });
    return { ...done, result: done.result };
  },
  "once.json": ({ key, scope = "", result }) => client.once(key, { scope }, () => result),
  "once.charge": ({ key, scope = "", url, timeout_ms, on_unknown, after, declined, settle, if_refused, declare }) => {
    const options = { onUnknown: on_unknown, failsWith: DECLARATIONS[declare], settle: settleAt(settle, String) };
    return client.once(key, { scope, ttl: "600s", ...options }, async (attempt) => {
      if (declined) throw new tenure.RetryableError("nothing was done");
      const signal = AbortSignal.timeout(timeout_ms);
      const { status, body } = await charge(url, signal, attempt.effectKey, if_refused);
      if (status >= 300) throw refusalError(status, declare);
      if (after === "raise") throw new WorkError("the receipt is unreadable");
      return body;
    });
  },
  idempotent: pay,

  enqueue: async ({ queue, body, traceparent, key, merge_key }) => {
    startTracing();
    const caller = propagation.extract(context.active(), { traceparent });
    return context.with(caller, () => client.enqueue(queue, body, { ...keyed(key), mergeKey: merge_key }));
  },
  "enqueue.many": async ({ queue, count, timeout_ms }) => {
    const jobs = Array.from({ length: count }, (_, at) => ({ payload: `${at}` }));
    try {
      return { enqueued: (await within(timeout_ms).enqueueMany(queue, jobs)).length, unknown: 0, not_enqueued: 0 };
    } catch (error) {
      if (!(error instanceof tenure.EnqueueManyError)) throw error;
      const countOf = (wanted: string) => error.outcomes.filter(({ status }) => status === wanted).length;
      return { enqueued: countOf("enqueued"), unknown: countOf("unknown"), not_enqueued: countOf("not-enqueued") };
    }
  },
  "enqueue.options": (args) =>
    client.enqueue(args.queue, args.body, {
      ...(args.group && { group: args.group }),
      priority: args.priority,
      tenant: args.tenant,
      headers: args.headers,
      at: args.at_unix_ms && new Date(args.at_unix_ms),
      ...keyed(args.key),
      mergeKey: args.merge_key,
      mergeUntil: args.merge_until,
      onDuplicate: args.on_duplicate,
      maxAttempts: args.max_attempts,
      visibility: ms(args.visibility_ms),
      retention: ms(args.retention_ms),
      expireAfter: ms(args.expire_after_ms),
    }),
  "job.result": async (args) => ({ result: (await handleOf(args).result({ wait: ms(args.wait_ms) })) ?? null }),
  "job.status": async (args) => {
    const { id, state, progress = "", waitingFor, unread } = await handleOf(args).status();
    return { id, state, progress, waiting_for: waitingFor, unread };
  },
  "job.cancel": async (args) => ({ state: await handleOf(args).cancel(args.reason) }),
  "job.run_now": async (args) => ({ woken: await handleOf(args).runNow() }),
  "job.send": async (args) => ({ outcome: await handleOf(args).send(args.name, args.value) }),
  "queue.configure": ({
    queue,
    rate_limit,
    rate_period_ms,
    tenant_rate_limit,
    tenant_rate_period_ms,
    tenant_in_flight,
    cleanup,
  }) =>
    client.configureQueue(queue, {
      rateLimit: rate_limit,
      ratePeriod: ms(rate_period_ms),
      tenantRateLimit: tenant_rate_limit,
      tenantRatePeriod: ms(tenant_rate_period_ms),
      tenantInFlight: tenant_in_flight,
      cleanup,
    }),
  work: async ({ queue, queues, visibility_ms, timeout_ms, job_timeout_ms, grace_ms, ...handler }) => {
    startTracing();
    const { work_ms, fail, ignores_cancel, gives_up, once, slow, url, settle, steps, returns, repeat } = handler;
    const [bodies, stop]: [string[], AbortController] = [[], new AbortController()];
    const trace_ids: string[] = [];
    const messages: string[] = [];
    const options = {
      concurrency: handler.concurrency,
      visibility: ms(visibility_ms),
      jobTimeout: ms(job_timeout_ms),
      grace: ms(grace_ms),
      signal: stop.signal,
      onError: (error: any) => messages.push(error.message),
    };
    const own = within(timeout_ms);
    const done = own.worker(queues ?? queue, options, async (job) => {
      for (const text of handler.progress ?? []) await job.progress(text);
      const run = () => steps && runHandler(own, job, steps);
      const values = await (handler.lock ? client.lock(handler.lock, { ttl: "600s", aroundSteps: true }, run) : run());
      if (values === "declined") return values;
      trace_ids.push(trace.getActiveSpan()?.spanContext().traceId ?? "");
      if (gives_up) {
        while (!job.isCancelled) await sleep(20);
        return;
      }
      const signal = ignores_cancel ? undefined : job.signal;
      const work = () => sleep(work_ms, "sent", { signal });
      if (once !== undefined) {
        await client
          .once(once, { scope: "", ttl: ms(visibility_ms), settle: settleAt(settle, String) }, work)
          .catch((cause) => {
            throw new WorkError("the mail failed", { cause });
          });
      } else if (slow === undefined || slow === job.text) await work();
      if (url !== undefined) {
        const { status } = await charge(url, signal, job.effectKey);
        if (status >= 300) throw new Error(`the provider responded with ${status}`);
      }
      if (fail) throw new Error("the scenario wants this");
      bodies.push(job.text);
      if (handler.returns_tick) return job.scheduledAt?.getTime() ?? 0;
      return typeof returns === "string" ? returns.repeat(repeat ?? 1) : (returns ?? values);
    });
    return [{ bodies, trace_ids, messages, stop, done }, {}];
  },
  "work.generated": ({ queue, cleanup_queue, url, concurrency, visibility_ms, grace_ms }) => {
    const options = { concurrency, visibility: ms(visibility_ms), grace: ms(grace_ms), signal: tenure.stopSignal() };
    const done = client.worker(cleanup_queue ? [queue, cleanup_queue] : queue, options, async (job) => {
      const handler = JSON.parse(job.text.replaceAll("$delivery", `${url}/${job.token}`));
      const { effect, steps, versions } = job.ended ? handler.cleanup : handler;
      const response = await doStep(client, effect, job.effectKey);
      return runHandler(client, job, versions ? versions[Number(response)] : steps);
    });
    void done.then(() => process.exit());
  },
  "work.done": (_, { bodies }) => ({ bodies }),
  "work.errors": (_, { messages }) => ({ messages }),
  "work.traces": (_, { trace_ids }) => ({ trace_ids }),
  "work.stop": async (_, { bodies, stop, done }) => {
    stop.abort();
    await done;
    return { bodies };
  },

  "schedule.put": ({ name, calendar, queue, body, time_zone: timeZone, no_overlap: noOverlap, grace_ms, priority }) =>
    client.schedule(name).put(calendar, queue, body, { timeZone, noOverlap, grace: ms(grace_ms), priority }),
  "schedule.get": async ({ name, namespace }) => {
    const info = await clientIn(namespace).schedule(name).get();
    const missed = info?.missed.map(({ first, last, count }) => ({ first: +first, last: +last, count }));
    return info ? { ...info, missed } : { calendar: null };
  },
  "schedule.dismiss": ({ name }) => client.schedule(name).dismiss(),
  "schedule.run_at": async ({ name, at_unix_ms, force }) => ({
    id: await client.schedule(name).run({ at: new Date(at_unix_ms), force }),
  }),
  "schedule.pause": ({ name }) => client.schedule(name).pause(),
  "schedule.resume": ({ name }) => client.schedule(name).resume(),
  "schedule.delete": ({ name }) => client.schedule(name).delete(),
  "schedule.run": async ({ name }) => ({ id: await client.schedule(name).run() }),

  register: async ({ service, instance, address, port, tags, ttl_ms }) => [
    await client.registry().register(service, address, port, { instance, tags, ttl: ms(ttl_ms) }),
    {},
  ],
  "register.health": ({ health, reason }, registration: tenure.Registration) => registration.setHealth(health, reason),
  "register.end": (_, registration: tenure.Registration) => registration.deregister(),
  find: async ({ service, tags }) => ({ instances: await client.registry().find(service, { tags }) }),

  settings: ({ name, default: otherwise, file, callback_ms, namespace, max, instance, timeout_ms }) => {
    const own = timeout_ms ? new tenure.Client({ namespace, timeout: ms(timeout_ms) }) : clientIn(namespace);
    const parse = max === undefined ? undefined : (content: string) => requireAtMost(max, content);
    return follow(
      (onChange) => own.settings(name, { default: otherwise, file, instance, parse, onChange }),
      callback_ms,
    );
  },
  "follow.service": ({ service, tags }) => follow((onChange) => client.registry().follow(service, { tags, onChange })),
  "follow.leader": ({ name }) => follow((onChange) => client.followLeader(name, { onChange })),
  "follow.get": (_, { follower }: Followed) => stateOf(follower),
  "follow.wait": async (_, { follower }: Followed) => ({ value: (await follower.changed()) ?? null }),
  "follow.seen": (_, { values }: Followed) => ({ values }),
  read: ({ path, body }) => client.read(path, body),

  pool: ({ name, size, if_absent, key_retention_ms }) =>
    client.pool(name).create(size, { ifAbsent: if_absent, keyRetention: ms(key_retention_ms) }),
  "pool.resize": ({ pool, size }) => client.pool(pool).resize(size),
  "pool.reservation": async ({ pool, key }) => {
    const info = await client.pool(pool).reservation(key);
    return info ? { ...info, remaining_ms: info.remainingMs, effect_key: info.effectKey } : { state: null };
  },
  "pool.confirm": ({ pool, key, amount }) => client.pool(pool).confirm(key, { quantity: amount }),
  "pool.cancel": ({ pool, key }) => client.pool(pool).cancel(key),
  "pool.extend": ({ pool, key, ttl_ms }) => client.pool(pool).extend(key, `${ttl_ms as number}ms`),
  "pool.give_back": ({ pool, key, amount, refund }) =>
    client.pool(pool).giveBack(key, { quantity: amount, ...(refund && { refund }) }),
  "pool.sales": ({ pool }) => client.pool(pool).sales(),
  "pool.take": async ({ pool, key, amount }) => ({ taken: await client.pool(pool).take(key, { quantity: amount }) }),
  "pool.restock": ({ pool, amount }) => client.pool(pool).restock(amount),
  reserve: ({ pool, amount, ttl_ms, key, renew }) =>
    new Promise((resolve, reject) => {
      // The work never ends: a later call confirms or cancels.
      const work = (it: tenure.Reservation) =>
        new Promise(() => resolve([it, { token: it.token, confirmed: it.confirmed, effect_key: key && it.effectKey }]));
      client.reserve(pool, { quantity: amount, ttl: ms(ttl_ms), renew, ...keyed(key) }, work).catch(reject);
    }),
  "reserve.give_back": (_, reservation: tenure.Reservation) => reservation.giveBack(),
  "reserve.confirm": (_, reservation: tenure.Reservation) => reservation.confirm(),
  "reserve.release": (_, reservation: tenure.Reservation) => reservation.cancel(),
};

async function put({ key, value }: Args, held: tenure.LockGuard): Promise<object> {
  return { revision: await client.put(key, value, { requireLock: held }) };
}

/** The block of a lock, which stays open until `leave`. */
interface Block {
  context: AsyncResource;
  leave(): void;
  /** Resolves when the lock is released. */
  done(): Promise<void>;
}

/** Makes a write that names no lock. */
function write({ key, value, how, unfenced, namespace, other_client }: Args): Promise<unknown> {
  const own = other_client ? new tenure.Client({ namespace }) : clientIn(namespace);
  const options = unfenced ? { fence: false } : {};

  if (how === "delete") return own.delete(key, options);
  if (how === "update") return own.update(key, () => value, options);
  if (how === "txn") return own.transaction({ then: [{ put: { key, value } }] }, options);
  return own.put(key, value, options);
}

/** Makes a change other than a write of keys, which names no lock either. */
function change({ name, how, key, keys, merge_key, unfenced }: Args): Promise<unknown> {
  const options = unfenced ? { fence: false } : {};
  const newJob = (key: string) => ({ payload: "", ...(key && { key }) });
  const throwCause = (error: Error) => Promise.reject(error.cause);

  if (how === "add") return client.counter(name).add(1, options);
  if (how === "set") return client.counter(name).set(10, options);
  if (how === "next") return client.next(name, options);
  if (how === "enqueue") return client.enqueue(name, "", { ...options, ...keyed(key), mergeKey: merge_key });
  if (how === "enqueue_many") return client.enqueueMany(name, keys.map(newJob), options).catch(throwCause);
  return client.reserve(name, { ...options, ...keyed(key), ttl: "600s", renew: false });
}

function aborted(signal: AbortSignal): Promise<void> {
  return new Promise((resolve) => (signal.aborted ? resolve() : signal.addEventListener("abort", () => resolve())));
}

/** A follower, and the values that its callback has got. */
interface Followed {
  follower: tenure.Follower<unknown>;
  values: unknown[];
}

type OpenFollower = (onChange: (value: unknown) => unknown) => Promise<tenure.Follower<unknown>>;

async function follow(open: OpenFollower, callbackMs?: number): Promise<[Followed, object]> {
  const values: unknown[] = [];
  const follower = await open(async (value) => {
    values.push(value ?? null);
    if (callbackMs && values.length > 1) await sleep(callbackMs);
  });
  return [{ follower, values }, stateOf(follower)];
}

function stateOf({ value, isStale }: tenure.Follower<unknown>): object {
  return { value: value ?? null, stale: isStale };
}

function requireAtMost(max: number, content: string): string {
  if (!/^-?\d+$/.test(content) || Number(content) > max) throw new Error(`expected an integer of at most ${max}`);
  return content;
}

/** A call of `runAsLeader`, whose work the scenario controls. */
class Campaign {
  readonly stop = new AbortController();
  readonly done: Promise<string | undefined>;
  readonly #terms: { token: number; told: boolean; running: boolean }[] = [];
  #stuck = 0;
  #hasEnded = false;
  finish = (_outcome: Args) => {};
  /** The context of the latest term's work. */
  context = new AsyncResource("term");

  constructor({ name, value, ttl_ms, priority, lock_delay_ms, ...work }: Args) {
    const options = {
      value,
      ttl: ms(ttl_ms),
      priority,
      lockDelay: ms(lock_delay_ms),
      signal: this.stop.signal,
      onStuck: () => (this.#stuck += 1),
    };
    this.done = client.runAsLeader(name, options, (held) => this.#work(held, work));
    void this.done.catch(() => {}).then(() => (this.#hasEnded = true));
  }

  state(): object {
    return { terms: this.#terms, stuck: this.#stuck, ended: this.#hasEnded };
  }

  async #work(held: tenure.LockGuard, { lingers, writes }: Args): Promise<string | undefined> {
    const term = { token: held.token, told: false, running: true };
    this.#terms.push(term);
    this.context = new AsyncResource("term");

    const writeToken = () => client.put(writes, `${held.token}`).catch(() => {});
    const writer = writes && setInterval(writeToken, 100);

    const { result, error, cause } = await new Promise<Args>((finish) => {
      const put = (key: string) =>
        within(1000)
          .put(key, "x")
          .catch((cause) => finish({ error: "the put failed", cause }));
      this.finish = AsyncResource.bind((order: Args) => void (order.put ? put(order.put) : finish(order)));
      void aborted(held.signal).then(() => {
        term.told = term.running;
        if (!lingers) finish({});
      });
    });

    clearInterval(writer);
    term.running = false;
    if (error !== undefined) throw new WorkError(error, { cause });
    return result;
  }
}

class WorkError extends Error {}

class ProviderError extends WorkError {}

class Declined extends WorkError {}

/** Leaves the handler after the steps of an `undo`. */
class Undone extends Error {}

const DECLARATIONS: Args = { true: ProviderError, all: Error, own: Declined };

function statusError(status: number): ProviderError {
  return Object.assign(new ProviderError(`status ${status}`), { status, code: `http_${status}` });
}

/** What the work throws for a status other than 2xx. */
function refusalError(status: number, declare: unknown): Error {
  const isDecline = status >= 400 && status < 500 && status !== 429;
  if (isDecline && declare === "own") return new Declined("declined");
  if (isDecline && declare === "bare") return new tenure.Reject("declined");
  return statusError(status);
}

class OddError extends Error {
  override get message(): string {
    throw new OddError();
  }
}

async function runHandler(client: tenure.Client, job: tenure.Job, steps: Args[]): Promise<unknown> {
  try {
    return await runSteps(client, job, steps);
  } catch (error) {
    if (error instanceof Undone) return "declined";
    throw error;
  }
}

async function runSteps(client: tenure.Client, job: tenure.Job, steps: Args[]): Promise<unknown[]> {
  const values = [];
  for (const step of steps) {
    const value = await runEntry(client, job, step);
    values.push(await reportSeen(step, value));
  }
  return values;
}

async function reportSeen({ seen }: Args, value: unknown): Promise<unknown> {
  const outcome = value instanceof Object ? "failed" : (value ?? "");
  if (seen) await charge(seen + outcome, undefined, "");
  return value;
}

async function runEntry(client: tenure.Client, job: tenure.Job, entry: Args): Promise<unknown> {
  const run = (steps: Args[]) => runSteps(client, job, steps);
  if (entry.join) return Promise.all(entry.join.map(run));
  if (entry.ended) return describeEnded(job);
  if ("outcome" in entry) return branchOnOutcome(client, job, entry);
  if (entry.locked) {
    const options = { ttl: "600s", aroundSteps: entry.around_steps, shared: entry.shared };
    return client.lock(entry.locked, options, () => run(entry.steps));
  }

  if (entry.try) {
    try {
      return await run(entry.try);
    } catch (error) {
      if (!(error instanceof tenure.FailedError)) throw error;
      await run(entry.undo ?? []);
      throw new Undone();
    }
  }

  if ("pause_ms" in entry) {
    await sleep(entry.pause_ms);
  } else if (entry.until_key) {
    while (!(await client.get(entry.until_key))) await sleep(20);
  } else if (entry.ignore) {
    endedJob(job).ignore(...entry.ignore);
  } else {
    return runAndCatch(client, job, entry);
  }
  return null;
}

async function runAndCatch(client: tenure.Client, job: tenure.Job, entry: Args): Promise<unknown> {
  try {
    if (!entry.keyed && !entry.keyless) return await callInside(client, job, entry, () => callJob(client, job, entry));

    const call = () => (entry.keyed ? callWithKey : callWithoutKey)(client, entry);
    await (entry.inside === "step" ? job.step(entry.name, { ttl: "600s", onUnknown: "retry" }, call) : call());
    return null;
  } catch (error) {
    if (!entry.catch) throw error;
    if (error instanceof tenure.FailedError) return { type: error.type, message: error.message, code: error.code };
    await client.put("compensated", "yes").catch(() => {});
    return "caught";
  }
}

async function callJob(client: tenure.Client, job: tenure.Job, entry: Args): Promise<unknown> {
  if ("patched" in entry) {
    const branch = (await job.patched(entry.patched)) ? entry.then : entry.otherwise;
    return runSteps(client, job, branch ?? []);
  }
  if ("retire" in entry) return job.retire(...entry.retire).then(() => null);
  if ("received" in entry) return (await endedJob(job).received(entry.received)) ?? "nothing";

  const { name, wait_ms, sleep_ms, sleep_until_in_ms } = entry;
  if ("wait_ms" in entry) return (await job.wait(name, { ms: wait_ms })) ?? "timed-out";
  if ("sleep_ms" in entry) await job.sleep(name, { ms: sleep_ms });
  else if ("sleep_until_in_ms" in entry) await job.sleepUntil(name, new Date(Date.now() + sleep_until_in_ms));
  else return runStep(client, job, entry);
  return "slept";
}

function endedJob({ ended }: tenure.Job): tenure.EndedJob {
  if (!ended) throw new Error("not a cleanup");
  return ended;
}

function clientIn(namespace: string | undefined): tenure.Client {
  return namespace === undefined ? client : new tenure.Client({ namespace });
}

function describeEnded({ ended }: tenure.Job): object | null {
  if (!ended) return null;
  const { effectKey, mayHaveRun, ...fields } = ended;
  return { ...fields, effect_key: effectKey, may_have_run: mayHaveRun };
}

async function branchOnOutcome(client: tenure.Client, job: tenure.Job, entry: Args): Promise<unknown> {
  const reading = endedJob(job).outcome(entry.outcome, { settle: settleAt(entry.settle, String) });
  const outcome = await reading.catch(async (error) => {
    if (!entry.catch) throw error;
    await client.put("compensated", "yes").catch(() => {});
    return undefined;
  });
  await runSteps(client, job, (outcome?.isDone ? entry.if_done : entry.otherwise) ?? []);

  if (!outcome) return "caught";
  if (outcome.isDone) return { done: outcome.hasValue ? (outcome.value ?? null) : null };
  return outcome.failure ? { failed: outcome.failure.code } : "no-effect";
}

async function callWithKey(client: tenure.Client, { keyed, name: key }: Args): Promise<void> {
  if (keyed === "once") await client.once(key, { scope: "", ttl: "600s" }, () => {});
  if (keyed === "enqueue") await client.enqueue("mails", key, { key });
  if (keyed === "take") await client.pool("stock").take(key);
  if (keyed === "reserve") await client.reserve("stock", { key, ttl: "600s" }, () => {});
}

async function callWithoutKey(client: tenure.Client, { keyless, name }: Args): Promise<void> {
  if (keyless === "enqueue") await client.enqueue("mails", name);
  if (keyless === "counter") await client.counter(name).add();
  if (keyless === "update") await client.update(name, () => "x");
  if (keyless === "schedule") await client.schedule(name).run();
  if (keyless === "publish") await client.change("configs:publish", { key: name, content: "1" });
  if (keyless === "put") await client.put(name, "yes");
}

async function runStep(client: tenure.Client, job: tenure.Job, step: Args): Promise<unknown> {
  const options = {
    ttl: ms(step.ttl_ms ?? 600_000),
    onUnknown: step.on_unknown,
    retryFor: ms(step.retry_for_ms),
    failsWith: DECLARATIONS[step.declare],
    settle: settleAt(step.settle, String),
    inserted: step.inserted,
  };
  const work = async (attempt: tenure.Attempt) => {
    while (step.awaits_cancel && !job.isCancelled) await sleep(20);

    const signal = step.cancellable ? AbortSignal.any([job.signal, attempt.signal]) : undefined;
    return doStep(client, step, attempt.effectKey, signal).catch((error) => {
      throw step.declare === "reject" && error instanceof ProviderError ? new tenure.Reject(error) : error;
    });
  };

  return (await job.step<unknown>(step.name, options, work))?.valueOf() ?? null;
}

async function callInside(client: tenure.Client, job: tenure.Job, { inside }: Args, call: () => Promise<unknown>) {
  if (inside === "step") return job.step("outer", { ttl: "600s" }, call);
  if (inside === "once") return (await client.once("outer", { scope: "", ttl: "600s" }, call)).result;
  return call();
}

async function doStep(client: tenure.Client, step: Args, effectKey: string, signal?: AbortSignal): Promise<unknown> {
  const { url, gate, timeout_ms, retry_ms, enqueue, odd, value } = step;
  if (gate) {
    while (!(await client.get(gate))) await sleep(20);
    await client.put(`${gate}/passed`, "yes");
  }

  const signals = [signal ?? [], timeout_ms === undefined ? [] : AbortSignal.timeout(timeout_ms)].flat();
  const { status, body } = await charge(url, AbortSignal.any(signals), effectKey).catch((cause) => {
    throw new ProviderError("no response", { cause });
  });
  if (status === 429 && retry_ms !== undefined) throw new tenure.RetryableError("status 429", { delay: ms(retry_ms) });
  if (status === 429) throw new tenure.Snooze("100ms");
  if (status >= 300) throw refusalError(status, step.declare);
  if (enqueue) await client.enqueue("mails", enqueue, { key: enqueue });
  if (odd) throw new OddError();
  return value === "unstorable" ? new Map() : body;
}

/** Calls the provider of a scenario. */
async function charge(url: string, signal: AbortSignal | undefined, effectKey: string, ifRefused = false) {
  const call = async () => {
    const headers = { "effect-key": effectKey, connection: "close" };
    const response = await fetch(url, { method: "POST", headers, signal });
    const { status } = response;
    // The wrapper believes no error of a custom class.
    if (ifRefused && status === 429) throw Object.assign(new Error("status 429"), { status });
    return { status, body: await response.text() };
  };

  try {
    return await (ifRefused ? tenure.retryableIfRefused(call) : call());
  } catch (cause) {
    throw new WorkError("the charge failed", { cause });
  }
}

/** A `settle` function that asks the provider of a scenario. */
function settleAt<T>(url: string | undefined, resultOf: (body: string) => T) {
  if (url === undefined) return undefined;
  return async ({ effectKey }: tenure.UnknownAttempt): Promise<tenure.Settlement<T>> => {
    const response = await fetch(url, { headers: { "effect-key": effectKey, connection: "close" } });
    const body = await response.text();
    if (response.status === 200) return { outcome: "done", result: resultOf(body) };
    if (response.status === 402) return { outcome: "failed", error: statusError(402) };
    return { outcome: response.status === 404 ? "not-done" : "undecided" };
  };
}

/** A route behind the middleware. The header `route` determines its options and its response. */
const shop = http.createServer((request, response) => {
  const route = JSON.parse(`${request.headers.route}`);
  const { status = 200, work_ms = 0, url, timeout_ms, on_unknown, profile, headers = {} } = route;
  const settle = settleAt(route.settle, (body) => ({ status: 200, body }));
  const retryFor = ms(route.retry_for_ms);
  const name = request.headers.caller as string | undefined;
  const caller = profile && name === undefined ? undefined : () => name;
  client.idempotent({ service: "shop", caller, onUnknown: on_unknown, retryFor, profile, settle })(
    request,
    response,
    async () => {
      await sleep(work_ms);
      if (url === undefined) return void request.pipe(response.writeHead(status, headers));
      const signal = AbortSignal.timeout(timeout_ms);
      const charged = await charge(url, signal, tenure.effectKey(request)).catch(() => ({ status: 500, body: "" }));
      response.writeHead(charged.status, headers).end(charged.body);
    },
  );
});

async function pay({ key, caller, body, host, query, ...route }: Args): Promise<object> {
  if (!shop.listening) await new Promise<void>((ready) => shop.listen(0, "127.0.0.1", ready));
  const { port } = shop.address() as AddressInfo;
  const headers: http.OutgoingHttpHeaders = { route: JSON.stringify(route) };
  if (caller !== undefined) headers.caller = caller;
  if (key !== undefined) headers["idempotency-key"] = key;
  if (host !== undefined) headers.host = host;

  // `fetch` cannot set the host.
  const path = query ? `/pay?${query}` : "/pay";
  const response = await new Promise<http.IncomingMessage>((resolve, reject) => {
    const options = { host: "127.0.0.1", port, path, method: "POST", headers, agent: false };
    http.request(options, resolve).on("error", reject).end(body);
  });
  const replayed = response.headers["idempotent-replayed"] === "true";
  return { status: response.statusCode, body: await readText(response), replayed };
}

function within(timeout: number | undefined): tenure.Client {
  return timeout === undefined ? client : new tenure.Client({ timeout: { ms: timeout } });
}

function problem(error: unknown): object {
  if (error instanceof WorkError || error instanceof tenure.RetryableError) return { kind: "work" };
  if (error instanceof tenure.RefusedError) return { kind: "refused", code: error.code, facts: error.facts };
  if (error instanceof tenure.UnknownError) return { kind: "unknown" };
  if (error instanceof tenure.UnavailableError) return { kind: "unavailable" };
  if (error instanceof tenure.FailedError) {
    return { kind: "failed", status: error.status, output: Buffer.from(error.output ?? []).toString() };
  }
  if (error instanceof tenure.JobFailedError)
    return { kind: "job_failed", state: error.state, detail: error.lastError };
  if (error instanceof tenure.LostError) return { kind: "lost" };
  if (error instanceof tenure.InvalidError) return { kind: "invalid", message: error.message };
  throw error;
}

async function run(line: string): Promise<void> {
  const { id, call, as, on, args } = JSON.parse(line);
  const outcomeOf = async () => {
    const make = calls[call];
    if (make === undefined) return { id, error: { kind: "unsupported" } };
    const outcome = await make(args ?? {}, made.get(on));
    if (!Array.isArray(outcome)) return { id, ok: outcome ?? {} };
    if (as !== undefined) made.set(as, outcome[0]);
    return { id, ok: outcome[1] };
  };
  const result = await outcomeOf().catch((error: unknown) => ({ id, error: problem(error) }));
  process.stdout.write(`${JSON.stringify(result)}\n`);
}

for await (const line of createInterface({ input: process.stdin })) void run(line);
process.exit();

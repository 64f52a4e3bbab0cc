// The client, with one method for each feature of Tenure. It puts the parts together: `transport`,
// `leases`, `once`, `jobs`, `web` and `primitives`. Each part uses only the parts before it.

import { enqueue, ENQUEUE_OPTIONS, enqueueMany, type EnqueueOptions, type NewJob } from "./jobs/enqueue.js";
import type { Job } from "./jobs/job.js";
import { type EnqueuedJob, JobHandle } from "./jobs/job-handle.js";
import { QUEUE_OPTIONS, type QueueSettings, wireSettings } from "./jobs/queue-settings.js";
import { Schedule } from "./jobs/schedule.js";
import { UPDATE_CALL } from "./jobs/repeats.js";
import { type Handler, work, WORKER_OPTIONS, type WorkerOptions, type WorkStats } from "./jobs/worker.js";
import { CAMPAIGN_OPTIONS, type CampaignOptions, runAsLeader } from "./leases/campaign.js";
import { changeFenced, WRITE_OPTIONS, type WriteOptions } from "./leases/fence.js";
import { refuseIfAbandoned } from "./leases/lease.js";
import { lock, LOCK_OPTIONS, type LockGuard, type LockOptions, withLock } from "./leases/lock.js";
import { noteBindings, Session, SESSION_OPTIONS, type SessionOptions } from "./leases/session.js";
import { checkedScope, type Id, type IdempotencyKey, idText, keyText } from "./once/keys.js";
import { once, type Once, ONCE_OPTIONS, type OnceOptions } from "./once/once.js";
import type { Attempt } from "./once/record.js";
import { isPlainObject } from "./once/results.js";
import { refuseMissingConditions } from "./primitives/conditions.js";
import { Counter } from "./primitives/counter.js";
import { Pool } from "./primitives/pool.js";
import { FOLLOW_OPTIONS, type Follower, type FollowOptions } from "./primitives/follower.js";
import {
  DELETE_OPTIONS,
  type Entry,
  entry,
  list,
  PUT_OPTIONS,
  type PutOptions,
  type Requirements,
  type WireRecord,
  writeKey,
} from "./primitives/key-values.js";
import { followLeader, type Leader, readLeader } from "./primitives/leader.js";
import { Registry } from "./primitives/registry.js";
import { type Reservation, reserve, RESERVE_OPTIONS, type ReserveOptions } from "./primitives/reservation.js";
import { followSettings, type Settings, SETTINGS_OPTIONS, type SettingsOptions } from "./primitives/settings.js";
import { transact, type Transaction, type TransactionResult } from "./primitives/transaction.js";
import { type Watch, watch, WATCH_OPTIONS, type WatchOptions } from "./primitives/watch.js";
import {
  checkOptions,
  content,
  optionsOf,
  refuseMissing,
  refuseSurplus,
  required,
  type Rest,
  split,
} from "./transport/arguments.js";
import {
  type Body,
  CALL_OPTIONS,
  type CallOptions,
  Calls,
  CLIENT_OPTIONS,
  type ClientOptions,
} from "./transport/calls.js";
import { TLS_OPTIONS } from "./transport/connections.js";
import { currentScope } from "./transport/context.js";
import { brand } from "./transport/copies.js";
import { ConflictError, InvalidError, named, NotFoundError } from "./transport/errors.js";
import { sleep } from "./transport/signals.js";
import { idempotent, IDEMPOTENT_OPTIONS, type IdempotentOptions, type Middleware } from "./web/middleware.js";

/** How many times `update` tries. A key with more contention needs a lock. */
const UPDATE_TRIES = 100;

/**
 * A client of Tenure. A process needs only one. It connects when it is first used, does not keep
 * the process alive, and does not have to be closed.
 *
 * Any call can throw a `RefusedError` or an `UnavailableError`, and then nothing has changed. A
 * change can also throw an `UnknownError`, and may then have happened. An option that a call does
 * not know throws an `InvalidError`.
 */
export class Client {
  readonly #ownCalls: Calls;

  constructor(...rest: [options?: ClientOptions]) {
    const options = optionsOf("Client", rest, CLIENT_OPTIONS);
    checkOptions("tls", options.tls, TLS_OPTIONS);
    this.#ownCalls = new Calls(options);
  }

  get #calls(): Calls {
    return this.#ownCalls.active;
  }

  /**
   * Runs `work` while it holds a lock. If another caller holds the lock, this throws a `HeldError`,
   * at once or after `wait`, and `work` never runs. If the lock is lost before `work` has ended,
   * this throws a `LostError`: another caller may have held it in the meantime.
   *
   * Writes in `work`, such as `put` and `enqueue`, require the lock: see `WriteOptions`.
   *
   * Without `work` it returns the lock, for `await using` or `release()`. Writes must then name it.
   */
  lock<T>(name: string, options: LockOptions, work: (held: LockGuard) => T | Promise<T>): Promise<T>;
  lock<T>(name: string, work: (held: LockGuard) => T | Promise<T>): Promise<T>;
  lock(name: string, options?: LockOptions): Promise<LockGuard>;
  async lock<T>(name: string, ...rest: Rest<LockOptions, LockGuard, T>): Promise<T | LockGuard> {
    const [options, work] = split("lock", rest, LOCK_OPTIONS);
    const held = await named("lock", lock(this.#calls, name, options));
    return work ? withLock(held, work) : held;
  }

  /**
   * Waits until this process is the leader, and then runs `work`. The leader is the holder of the
   * lock `name`, so everything else works as for `lock`. It leads only once: a service that should
   * lead again after a loss needs `runAsLeader`.
   */
  leader<T>(name: string, options: LockOptions, work: (held: LockGuard) => T | Promise<T>): Promise<T>;
  leader<T>(name: string, work: (held: LockGuard) => T | Promise<T>): Promise<T>;
  leader(name: string, options?: LockOptions): Promise<LockGuard>;
  async leader<T>(name: string, ...rest: Rest<LockOptions, LockGuard, T>): Promise<T | LockGuard> {
    const [options, work] = split("leader", rest, LOCK_OPTIONS);
    const wait = options.wait ?? Infinity;
    const held = await named("leader", lock(this.#calls, name, { ...options, wait, campaign: true }));
    return work ? withLock(held, work) : held;
  }

  /**
   * Runs `work` whenever this process is the leader. If the lock is lost, `term.signal` is aborted.
   * Once `work` has ended, whatever its outcome, the process campaigns again. If `work` is still
   * running 30 s after a loss, the process exits with code 1, unless you give `onStuck`.
   *
   * If `work` ends while this process leads, this steps down and passes on its result or error. But
   * an error ends only the term if it is, or is caused by, that of a call which has met an outage.
   * The next campaign then begins after 250 ms, and that pause doubles with each such term, up to
   * the TTL. Any other error ends only the term if no server confirms the step-down while the lease
   * lasts. Writes in `work` require the lock: see `WriteOptions`.
   *
   * `signal` or `close()` stops it: it aborts `term.signal`, waits for `work`, steps down, and
   * returns `undefined`.
   *
   * It outlasts outages and refusals. Only until a server has accepted its first campaign, it throws
   * for an invalid request, an unknown namespace, or a refused login or permission.
   */
  runAsLeader<T>(
    name: string,
    options: CampaignOptions,
    work: (term: LockGuard) => T | Promise<T>,
  ): Promise<T | undefined>;
  runAsLeader<T>(name: string, work: (term: LockGuard) => T | Promise<T>): Promise<T | undefined>;
  async runAsLeader<T>(name: string, ...rest: Rest<CampaignOptions, LockGuard, T>): Promise<T | undefined> {
    const [options, work] = split("runAsLeader", rest, CAMPAIGN_OPTIONS);
    return runAsLeader(this.#calls, name, options, required(work));
  }

  /** The value that the leader publishes, and its token, which is larger for each new leader. */
  async getLeader(name: string, ...rest: [options?: CallOptions]): Promise<Leader | undefined> {
    const options = optionsOf("getLeader", rest, CALL_OPTIONS);
    return readLeader((path, body) => this.#calls.read(path, body, options), name);
  }

  /**
   * Follows what `getLeader` returns. Throws if the first read fails. The leader may have changed a
   * moment ago, so use it as a hint for forwarding: only its token protects data.
   */
  async followLeader(
    name: string,
    ...rest: [options?: FollowOptions<Leader | undefined>]
  ): Promise<Follower<Leader | undefined>> {
    const options = optionsOf("followLeader", rest, FOLLOW_OPTIONS);
    return followLeader(this.#calls, name, options);
  }

  /**
   * Identifies the cluster that issues this client's fencing tokens. Send it to a guard with the
   * token, because tokens of different issuers cannot be compared.
   */
  async issuer(...rest: [options?: CallOptions]): Promise<string> {
    const options = optionsOf("issuer", rest, CALL_OPTIONS);
    const status = this.#calls.read<{ issuer_id: string }>("/v1/status", { linearizable: true }, options);
    return (await named("issuer", status)).issuer_id;
  }

  /** A session for several locks, or for keys that end with it. */
  async session(...rest: [options?: SessionOptions & CallOptions]): Promise<Session> {
    const options = optionsOf("session", rest, { ...SESSION_OPTIONS, ...CALL_OPTIONS });
    refuseIfAbandoned();
    return named("session", Session.create(this.#calls, options));
  }

  /** Reads a key; `undefined` if it does not exist. */
  async get(key: string, ...rest: [options?: CallOptions]): Promise<Entry | undefined> {
    const options = optionsOf("get", rest, CALL_OPTIONS);
    try {
      return entry((await this.#calls.read<{ record: WireRecord }>("/v1/kv:get", { key }, options)).record);
    } catch (error) {
      if (error instanceof NotFoundError) return undefined;
      throw error;
    }
  }

  /**
   * Writes a key and returns its revision. Throws a `ConflictError` if `ifRevision` does not hold,
   * and a `FencedError` or `LostError` if a required lock is lost, such as that of an enclosing
   * block.
   */
  async put(key: string, value: string | Uint8Array, ...rest: [options?: PutOptions & WriteOptions]): Promise<number> {
    const options = optionsOf("put", rest, PUT_OPTIONS);
    refuseMissing(options, "session");

    const body = { key, ...content("value", value), session: options.session?.id };
    noteBindings(body);
    type Put = { header: { revision: string } };
    return Number((await named("put", writeKey<Put>(this.#calls, "/v1/kv:put", body, options))).header.revision);
  }

  /**
   * Changes a key depending on its current value. `change` gets the text, or `undefined` if the key
   * does not exist. It runs again if another caller changed the key in the meantime, so it must
   * have no side effects. Returns the revision of the write.
   *
   * After 100 tries, this throws a `ConflictError`. After an `UnknownError`, the update was applied
   * once or not at all.
   */
  async update(
    key: string,
    change: (text?: string) => string | Promise<string>,
    ...rest: [options?: WriteOptions]
  ): Promise<number> {
    const options = optionsOf("update", rest, WRITE_OPTIONS);
    currentScope()?.admit(UPDATE_CALL, { key });

    for (let tries = 1; ; tries++) {
      const before = await this.get(key, { signal: options.signal });
      const value = await change(before?.value);
      try {
        return await this.put(key, value, { ...options, ifRevision: before?.revision ?? null });
      } catch (error) {
        if (!(error instanceof ConflictError) || tries === UPDATE_TRIES) throw error;
      }
      await sleep(Math.random() * 10 * tries, options.signal);
    }
  }

  /** Deletes a key. Returns whether it existed. Requirements fail as in `put`. */
  async delete(key: string, ...rest: [options?: Requirements & WriteOptions]): Promise<boolean> {
    const options = optionsOf("delete", rest, DELETE_OPTIONS);
    type Deleted = { deleted: string };
    return (await named("delete", writeKey<Deleted>(this.#calls, "/v1/kv:delete", { key }, options))).deleted !== "0";
  }

  /**
   * Reads all keys that begin with `prefix`, in order, all at the same revision. If that revision
   * is compacted meanwhile, it starts again, and throws a `CompactedError` after five tries.
   */
  async list(prefix: string, ...rest: [options?: CallOptions]): Promise<Entry[]> {
    const options = optionsOf("list", rest, CALL_OPTIONS);
    return (await list(this.#calls, prefix, options)).entries;
  }

  /**
   * Follows all keys that begin with `prefix`. It reports every change that is made after the
   * promise has resolved: `for await (const event of await client.watch("prices/"))`.
   */
  async watch(prefix: string, ...rest: [options?: WatchOptions]): Promise<Watch> {
    const options = optionsOf("watch", rest, WATCH_OPTIONS);
    return named("watch", watch(this.#calls, prefix, options));
  }

  /**
   * Runs `work` once for each scope and key, on whichever machine calls this first, and returns its
   * result to every caller. If `work` throws, the outcome is unknown, and `onUnknown` decides. The
   * next caller simply runs it again only after a `RetryableError`: see `retryableIfRefused`.
   *
   * A result is bytes, or up to 256 KiB of anything that JSON can hold. If a failure is stored
   * under the key, by `failsWith` or by `tenure once`, this throws a `FailedError`.
   */
  once<T>(key: IdempotencyKey, options: OnceOptions<T>, work: (attempt: Attempt) => T | Promise<T>): Promise<Once<T>>;
  async once<T>(key: IdempotencyKey, ...rest: Rest<OnceOptions<T>, Attempt, T>): Promise<Once<T>> {
    const [options, work] = split("once", rest, ONCE_OPTIONS);
    refuseMissing(options, "fingerprint");

    const name = { key: keyText(key), scope: checkedScope(options.scope) };
    return once(this.#calls, name, options, required(work));
  }

  /**
   * Middleware that lets each request through once per `Idempotency-Key`, and repeats its response
   * for every retry. For Express, Connect and `node:http`, and as `preHandler` for Fastify.
   */
  // biome-ignore lint/suspicious/noExplicitAny: each framework has its own request type
  idempotent<Request = any>(...rest: [options: IdempotentOptions<Request>]): Middleware<Request> {
    return idempotent(this.#calls, optionsOf("idempotent", rest, IDEMPOTENT_OPTIONS));
  }

  /**
   * Adds a job to a queue. A payload that is not text or bytes becomes JSON. Without a `key`, it is
   * fenced like a `put`.
   */
  async enqueue(queue: string, payload: unknown, ...rest: [options?: EnqueueOptions]): Promise<EnqueuedJob> {
    const options = optionsOf("enqueue", rest, ENQUEUE_OPTIONS);
    return named("enqueue", enqueue(this.#calls, queue, payload, options));
  }

  /**
   * Adds any number of jobs to a queue, and returns what `enqueue` would for each. It checks all
   * jobs first, and then sends them in order, in pieces of up to 100.
   *
   * The call is not atomic. If a piece fails, it stops and throws an `EnqueueManyError`. Give each
   * job a `key`, so that you can repeat the whole call. Otherwise it is fenced like a `put`.
   */
  async enqueueMany(queue: string, jobs: readonly NewJob[], ...rest: [options?: WriteOptions]): Promise<EnqueuedJob[]> {
    return enqueueMany(this.#calls, queue, jobs, optionsOf("enqueueMany", rest, WRITE_OPTIONS));
  }

  /** Returns the handle of the job with this id, or with this key in a queue. It makes no call. */
  job(job: string | { queue: string; key: Id }, ...surplus: []): JobHandle {
    refuseSurplus("job", surplus, "give an id, or { queue, key }");
    if (typeof job !== "string") checkOptions("job", job, { queue: "other", key: "other" });

    const name = typeof job === "string" ? { id: job } : { queue: job.queue, key: idText(job.key) };
    return new JobHandle(this.#calls, name);
  }

  /** Changes the given settings of a queue, and creates it if necessary. */
  async configureQueue(queue: string, ...rest: [settings: QueueSettings & CallOptions]): Promise<void> {
    const { signal, ...settings } = optionsOf("configureQueue", rest, QUEUE_OPTIONS);
    const body = { queue, settings: wireSettings(settings) };
    await named("configureQueue", this.#calls.change("/v1/queues:configure", body, { signal }));
  }

  /**
   * Works on the jobs of a queue until `signal` is aborted. Then it takes no new jobs, and returns
   * when the running ones have ended. If the handler throws, the job is retried later; see
   * `Reject` and `Snooze`. Up to 64 queues can share a worker's `concurrency`, and take turns.
   *
   * If the program has no handler for SIGTERM, that signal stops its workers too. The last one then
   * raises it again, which ends the process.
   *
   * What the handler returns is the job's result. If JSON cannot hold it, or it has more than
   * 16 KiB, the job is done without it, and the worker emits a process warning the first time.
   */
  worker(queues: string | readonly string[], options: WorkerOptions, handler: Handler): Promise<WorkStats>;
  worker(queues: string | readonly string[], handler: Handler): Promise<WorkStats>;
  worker(handlers: Record<string, Handler>, options?: WorkerOptions): Promise<WorkStats>;
  async worker(
    queues: string | readonly string[] | Record<string, Handler>,
    ...rest: Rest<WorkerOptions, Job, unknown>
  ): Promise<WorkStats> {
    const [options, handler] = split("worker", rest, WORKER_OPTIONS);
    if (isPlainObject(queues)) refuseSurplus("worker", [handler], "each queue of the object has its handler");

    const pairs = isPlainObject(queues)
      ? Object.entries(queues)
      : [queues].flat().map((queue) => [queue, handler] as const);
    return work(this.#calls, new Map(pairs.map(([queue, handle]) => [queue, required(handle)])), options);
  }

  /**
   * Follows published settings. If a version is refused, the key is deleted or no server responds,
   * the program keeps its value, which is then stale. At the start, that is the value in `file`.
   *
   * It starts with `default` only if nothing is published. In an outage, it tries until the
   * client's timeout, and then needs `file` to know that. Without a value in `file`, it also throws
   * for a refused version, login, certificate or permission, or an unknown namespace.
   */
  // biome-ignore lint/suspicious/noExplicitAny: parsed JSON, as from `JSON.parse`
  async settings<T = any>(name: string, ...rest: [options?: SettingsOptions<T>]): Promise<Settings<T>> {
    const options = optionsOf("settings", rest, SETTINGS_OPTIONS);
    return followSettings(this.#calls, name, options);
  }

  /** Returns a schedule, which enqueues jobs by a calendar. Its `put` creates it. */
  schedule(name: string, ...surplus: []): Schedule {
    refuseSurplus("schedule", surplus, "write schedule(name).put(calendar, queue, payload, options)");
    return new Schedule(this.#calls, name);
  }

  /** Returns the registry, in which services register their instances and find each other. */
  registry(...surplus: []): Registry {
    refuseSurplus("registry", surplus, "give the service and the options to `register`, `find` or `follow`");
    return new Registry(this.#calls);
  }

  /** Returns a counter. Its first change creates it. */
  counter(name: string, ...surplus: []): Counter {
    refuseSurplus("counter", surplus, "write counter(name).add(by, { min, max })");
    return new Counter(this.#calls, name);
  }

  /**
   * A number that no other caller gets. With `count` it is the first of that many numbers. It is
   * fenced like a `put`.
   */
  async next(sequence: string, ...rest: [options?: { count?: number } & WriteOptions]): Promise<number> {
    const options = optionsOf("next", rest, { ...WRITE_OPTIONS, count: "other" });
    const body = { name: sequence, block: options.count };
    return Number((await changeFenced<{ first: string }>(this.#calls, "/v1/sequences:next", body, options)).first);
  }

  /** Returns a pool of identical units that can be reserved, such as seats. */
  pool(name: string, ...surplus: []): Pool {
    refuseSurplus("pool", surplus, "write pool(name).create(size)");
    return new Pool(this.#calls, name);
  }

  /**
   * Reserves units of a pool while `work` runs, and confirms the reservation when `work` returns.
   * If `work` throws, the units are released. `work` also runs for a `key` that was confirmed
   * before, so check `confirmed` in it. Without a `key`, the reservation is fenced like a `put`.
   *
   * Without `work`, it returns a reservation for a fixed time, and requires `renew: false`.
   */
  reserve<T>(pool: string, options: ReserveOptions, work: (reservation: Reservation) => T | Promise<T>): Promise<T>;
  reserve<T>(pool: string, work: (reservation: Reservation) => T | Promise<T>): Promise<T>;
  reserve(pool: string, options: ReserveOptions & { renew: false }): Promise<Reservation>;
  async reserve<T>(pool: string, ...rest: Rest<ReserveOptions, Reservation, T>): Promise<T | Reservation> {
    const [options, work] = split("reserve", rest, RESERVE_OPTIONS);
    if (!work && options.renew !== false) {
      throw new InvalidError("reserve: give the function that does the work, or `renew: false` for a fixed time");
    }
    const reservation = await named("reserve", reserve(this.#calls, pool, options));
    return work ? reservation.run(work) : reservation;
  }

  /** Makes several changes in one step, or none of them. It is fenced like a `put`. */
  async transaction(transaction: Transaction, ...rest: [options?: WriteOptions]): Promise<TransactionResult> {
    const options = optionsOf("transaction", rest, WRITE_OPTIONS);
    return named("transaction", transact(this.#calls, transaction, options));
  }

  /**
   * Makes any other call of the HTTP API that changes something, such as
   * `change("locks:force-release", { ... })`. The change happens at most once.
   */
  async change<T = unknown>(call: string, body: Body, ...rest: [options?: CallOptions]): Promise<T> {
    const options = optionsOf("change", rest, CALL_OPTIONS);
    refuseMissingConditions(body, call);
    noteBindings(body);
    return this.#calls.change(`/v1/${call}`, body, options);
  }

  /**
   * Makes any other call of the HTTP API that only reads, such as `read("locks:get", { name })` or
   * `read("queues")`. The `wait_ms` of a long poll is added to the timeout.
   */
  async read<T = unknown>(call: string, body: Body = {}, ...rest: [options?: CallOptions]): Promise<T> {
    const options = optionsOf("read", rest, CALL_OPTIONS);
    return this.#calls.read(`/v1/${call}`, body, options);
  }

  /**
   * Closes all connections. Later calls fail, workers and followers stop, and everything that the
   * client holds expires with its TTL. Only `runAsLeader` keeps its lock until its work has ended.
   */
  close(): void {
    this.#calls.close();
  }
}

brand({ Client });

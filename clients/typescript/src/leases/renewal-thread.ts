// A thread that renews the leases of jobs while the event loop is blocked.
//
// The main thread renews every lease as usual. For a job, and for the steps and `once` calls inside
// it, it also leaves an order with this thread: what to send, when the lease was last renewed, and
// when the job's time limit ends. The thread acts only if a renewal is overdue, and reports each
// response. A lease reads these reports before every check, so it needs no turn of the event loop.
//
// A job that has succeeded is acknowledged instead, as soon as the event loop is found blocked. The
// main thread still sends its own ack, which the server treats as a repetition.
//
// A process has one such thread. It starts with the first worker, and never keeps the process
// alive. A process that is frozen or dead stops the thread too, and loses its jobs.
//
// Locks, leaders, sessions and reservations get no orders: a process that cannot react should lose
// them. The thread also knows nothing of a lease whose grant the main thread has not read yet, so
// it gives up the open receives of a blocked process: see `jobs/open-receive.ts`.

import threads from "node:worker_threads";

import type { Body, Calls, Route } from "../transport/calls.js";
import { awakeTime, clockOffset } from "../transport/clock.js";
import { shared } from "../transport/copies.js";
import { type Problem, warn } from "../transport/errors.js";
import { onAbort } from "../transport/signals.js";
import { nextTick } from "../transport/timers.js";

/** Orders share these cells by their id. If a mark is overwritten, its job is only renewed. */
const FINISHED_CELLS = 16_384;

/** What the thread needs to renew one lease. */
interface Order {
  route: Route;
  path: string;
  body: Body;
  ttlMs: number;
  /** When the last successful renewal was sent, as an `awakeTime`. */
  sent: number;
  /** When to stop renewing, as an `awakeTime`. */
  until: number;
  /** Converts the times of the thread for its reports. */
  clockOffset: number;
  notices: Notice[] | undefined;
}

/** A message that the thread logs if the event loop is blocked at an `awakeTime`. */
interface Notice {
  at: number;
  message: string;
}

/** What the thread needs to give up the tries of one worker. */
export interface ReceiveOrder {
  route: Route;
  receiver: string;
  cells: BigInt64Array;
}

/** The fields of an ack that store the handler's result. */
export interface ResultFields {
  result?: string | undefined;
  result_dropped?: boolean;
}

/** The response to a renewal by the thread. `sent` is on the clock of the lease. */
export type Report = { response: unknown; ttlMs: number; sent: number } | { refusal: Problem };

/** The main thread's side of one order. */
export class BackupRenewal {
  /** The newest report that the lease has not taken. */
  report: Report | undefined;
  readonly id = renewalThread.nextId();
  readonly calls: Calls;
  readonly #path: string;
  readonly #body: Body;
  readonly #keepUntil: () => number;
  #ttlMs = 0;
  #sent = 0;
  #clockOffset = 0;
  #until = 0;
  #notices: Notice[] | undefined;
  /** When the event loop was last known to run. */
  #lastTurn = 0;

  /** `keepUntil` returns when the renewals must end, if the event loop is blocked from now on. */
  constructor(calls: Calls, path: string, body: Body, keepUntil: () => number) {
    this.calls = calls;
    this.#path = path;
    this.#body = body;
    this.#keepUntil = keepUntil;
  }

  noteRenewal(ttlMs: number, sent: number): void {
    this.#ttlMs = ttlMs;
    this.#clockOffset = clockOffset();
    this.#sent = sent - this.#clockOffset;
    this.#until = this.#keepUntil();
    this.#lastTurn = awakeTime();
    renewalThread.update(this);
  }

  /** Call this about once a second, because the time limit moves until the handler starts. */
  noteTurn(): void {
    this.#lastTurn = awakeTime();

    const until = this.#keepUntil();
    if (until === this.#until) return;
    this.#until = until;
    renewalThread.update(this);
  }

  /** Also passes on the current time limit. The notices must be in the order of their times. */
  logIfBlocked(notices: Notice[]): void {
    this.#notices = notices;
    this.#until = this.#keepUntil();
    renewalThread.update(this);
  }

  /** Records that the deadline of the lease has passed. */
  noteExpiry(): void {
    const wasBlocked = awakeTime() - this.#lastTurn > this.#ttlMs / 2;
    if (wasBlocked) renewalThread.warnIfUnavailable();
  }

  /** Call this when the job of this lease has succeeded. */
  ackIfBlocked(result: ResultFields): void {
    renewalThread.noteFinished(this, result);
  }

  takeReport(): Report | undefined {
    renewalThread.readReports();

    const { report } = this;
    this.report = undefined;
    return report;
  }

  end(): void {
    renewalThread.remove(this);
  }

  order(route: Route): Order {
    const times = { ttlMs: this.#ttlMs, sent: this.#sent, until: this.#until, clockOffset: this.#clockOffset };
    return { route, path: this.#path, body: this.#body, notices: this.#notices, ...times };
  }
}

class RenewalThread {
  readonly #renewals = new Map<number, BackupRenewal>();
  /** The ids of the orders that are new, changed or removed since the last message. */
  readonly #changed = new Set<number>();
  readonly #clients = new WeakSet<Calls>();
  /** The ids of the orders whose jobs have succeeded without a result. */
  readonly #finished = new BigInt64Array(new SharedArrayBuffer(FINISHED_CELLS * BigInt64Array.BYTES_PER_ELEMENT));
  /** It has no listener, which would keep the process alive. */
  #port: threads.MessagePort | undefined;
  /** Why there is no thread. */
  #problem: string | undefined;
  #hasWarned = false;
  #lastId = 0;

  nextId(): number {
    this.#lastId += 1;
    return this.#lastId;
  }

  update(renewal: BackupRenewal): void {
    const { id, calls } = renewal;
    if (calls.closed.aborted) return;

    this.#endWhenClosed(calls);
    this.#renewals.set(id, renewal);
    this.#noteChange(id);
  }

  remove({ id }: BackupRenewal): void {
    if (this.#renewals.delete(id)) this.#noteChange(id);
  }

  /** Most jobs have no result, and a mark in shared memory costs much less than a message. */
  noteFinished({ id }: BackupRenewal, result: ResultFields): void {
    const hasResult = result.result !== undefined || result.result_dropped;
    if (!hasResult) Atomics.store(this.#finished, id % FINISHED_CELLS, BigInt(id));
    else this.#send([[id, { result }]]);
  }

  updateReceive(id: number, order: ReceiveOrder | undefined): void {
    this.#send([[id, order]]);
  }

  /** Sends all changes in one message. Call this before a function of the user, which may block. */
  flush(): void {
    if (this.#changed.size === 0) return;

    const routes = new Map<Calls, Route>();
    const changes: [number, Order | undefined][] = [];
    for (const id of this.#changed) {
      const renewal = this.#renewals.get(id);
      if (renewal && !routes.has(renewal.calls)) routes.set(renewal.calls, renewal.calls.route);
      changes.push([id, renewal?.order(routes.get(renewal.calls) as Route)]);
    }
    this.#changed.clear();
    this.#send(changes);
  }

  /** Only stores the reports, so that the check of one job cannot abort the signal of another. */
  readReports(): void {
    for (;;) {
      const received = this.#port && threads.receiveMessageOnPort(this.#port);
      if (!received) return;

      const [id, report] = received.message as [number, Report];
      const renewal = this.#renewals.get(id);
      if (renewal) renewal.report = report;
    }
  }

  warnIfUnavailable(): void {
    if (this.#problem === undefined || this.#hasWarned) return;
    this.#hasWarned = true;

    warn(
      `a job's lease has expired while the event loop was blocked, and no thread can renew it (${this.#problem}). ` +
        "The job may run twice: make `visibility`, and the `ttl` of its steps, longer than the handler blocks",
    );
  }

  #send(changes: [id: number, change: object | undefined][]): void {
    this.#port ??= this.#start();
    if (this.#problem === undefined) this.#port.postMessage(changes);
  }

  #noteChange(id: number): void {
    if (this.#changed.size === 0) nextTick(() => this.flush());
    this.#changed.add(id);
  }

  #endWhenClosed(calls: Calls): void {
    if (this.#clients.has(calls)) return;
    this.#clients.add(calls);

    onAbort(calls.closed, () => {
      for (const renewal of this.#renewals.values()) {
        if (renewal.calls === calls) this.remove(renewal);
      }
      this.flush();
    });
  }

  #start(): threads.MessagePort {
    const { port1, port2 } = new threads.MessageChannel();
    const fail = (error: Error) => {
      this.#problem = error.message;
    };

    try {
      // Some bundlers look for a file wherever they find `new Worker`.
      const Thread = threads.Worker;
      // The thread must not load what the application preloads, such as a tracer.
      const isolation = { execArgv: [], env: { ...process.env, NODE_OPTIONS: "" } };
      const workerData = { port: port2, finished: this.#finished };
      const thread = new Thread(THREAD_SOURCE, { eval: true, workerData, transferList: [port2], ...isolation });
      thread.on("error", fail).unref();
    } catch (error) {
      fail(error as Error);
    }
    return port1;
  }
}

export const renewalThread = shared("renewalThread", new RenewalThread());

/**
 * The program of the thread. It is text, because a bundler would not copy a separate file, and may
 * make a function depend on helpers outside of it.
 */
const THREAD_SOURCE = `
const { readFileSync, writeSync } = require("node:fs");
const http = require("node:http");
const https = require("node:https");
const { json } = require("node:stream/consumers");
const { setTimeout: sleep } = require("node:timers/promises");
const { receiveMessageOnPort, workerData } = require("node:worker_threads");

const { port, finished } = workerData;

// A little later than the main thread renews. Even a long lease needs frequent renewals: they
// report a cancellation, and keep the token of a login from expiring.
const overdueAfterMs = (ttlMs) => Math.min(0.4 * ttlMs, 12_000);
const CHECK_EVERY_MS = 100;
const ACK_AFTER_BLOCKED_MS = 500;
const RETRY_PAUSE_MAX_MS = 1000;
const GIVE_UP_AGAIN_MS = 500;
const GIVE_UP_TIMEOUT_MS = 3000;
const [TRY, LAST_RECEIVED, TURNS, PATIENCE_MS] = [0, 1, 2, 3];
const ACK = "/v1/queues:ack";
const POOL = { keepAlive: true, maxSockets: 16 };

const agents = { http: new http.Agent(POOL), https: new https.Agent(POOL) };
const awakeTime = () => process.uptime() * 1000;
const leases = new Map();
const receives = new Map();
const neverNotified = new Int32Array(new SharedArrayBuffer(4));
let openRequests = 0;

async function run() {
  for (;;) {
    readOrders();
    giveUpBlocked();
    ackOrRenew();

    // In its event loop, the thread would wake for every message, and make each job more expensive.
    if (openRequests > 0) await sleep(CHECK_EVERY_MS);
    else Atomics.wait(neverNotified, 0, 0, CHECK_EVERY_MS);
  }
}

function readOrders() {
  for (let received; (received = receiveMessageOnPort(port)); ) {
    for (const [id, order] of received.message) {
      if (order?.result && !leases.has(id)) continue;

      const orders = order?.receiver || receives.has(id) ? receives : leases;
      if (order) orders.set(id, Object.assign(orders.get(id) ?? { id, nextTarget: 0, nextTry: 0, nextNotice: 0 }, order));
      else orders.delete(id);
    }
  }
}

function ackOrRenew() {
  const now = awakeTime();
  // The age of a finished job does not show a block, because its ack may be part of a long poll.
  const isBlocked = [...receives.values()].some(({ blockedMs }) => blockedMs >= ACK_AFTER_BLOCKED_MS);

  for (const lease of leases.values()) {
    if (isBlocked && now >= lease.notices?.[lease.nextNotice]?.at) logNotice(lease);
    if (now < lease.nextTry) continue;

    // The renewal comes first, so that a job is kept even if its ack fails again and again.
    const isOverdue = now > lease.sent + overdueAfterMs(lease.ttlMs);
    if (isOverdue && now < lease.until) void send(lease, lease.path, lease.body);
    else if (isBlocked && isFinished(lease)) void send(lease, ACK, { receipts: [{ ...lease.body, ...lease.result }] });
  }
}

// The console of a thread writes through the main thread, which is blocked.
function logNotice(lease) {
  const { message } = lease.notices[lease.nextNotice];
  lease.nextNotice += 1;
  try {
    if (!isFinished(lease)) writeSync(2, "tenure: " + message + "\\n");
  } catch {
    // A closed or full pipe must not end the renewals.
  }
}

function isFinished({ id, result }) {
  return result !== undefined || Atomics.load(finished, id % finished.length) === BigInt(id);
}

// Unless this try succeeds soon, the next one goes to another server. A late response still counts.
async function send(lease, path, fields) {
  const { id, route, ttlMs, clockOffset, nextTarget } = lease;
  const sent = awakeTime();
  lease.nextTry = sent + ttlMs / 6;
  lease.nextTarget += 1;

  const target = route.targets[nextTarget % route.targets.length];
  const body = { ...fields, namespace: route.namespace };
  openRequests += 1;
  const response = await post(target, path, body, (ttlMs * 2) / 3).catch(() => undefined);
  openRequests -= 1;
  reloadIfRefused(route, response);
  if (!leases.has(id)) return;

  // A server of another cluster knows nothing about this lease.
  const cluster = response?.header?.cluster_id ?? response?.cluster_id ?? "0";
  const isOurs = cluster === "0" || cluster === (route.cluster ?? cluster);
  const grantedMs = Number(response?.remaining_ms ?? response?.attempt_ttl_ms);

  if (isOurs && response?.facts && ["FENCED", "NOT_FOUND"].includes(response.code)) {
    leases.delete(id);
    port.postMessage([id, { refusal: response }]);
  } else if (isOurs && path === ACK && isSuccess(response)) {
    leases.delete(id);
  } else if (isOurs && grantedMs >= 0 && sent > lease.sent) {
    Object.assign(lease, { sent, ttlMs: grantedMs, nextTarget, nextTry: 0 });
    port.postMessage([id, { response, ttlMs: grantedMs, sent: sent + clockOffset }]);
  } else {
    const pauseMs = Math.min(ttlMs / 30, RETRY_PAUSE_MAX_MS);
    lease.nextTry = Math.min(lease.nextTry, awakeTime() + pauseMs);
  }
}

// The body of an error has a header too.
function isSuccess(response) {
  return response?.header !== undefined && response.code === undefined;
}

function giveUpBlocked() {
  for (const receive of receives.values()) {
    // Counting checks leaves out the time in which the whole process stood still.
    const turns = Atomics.load(receive.cells, TURNS);
    receive.blockedMs = turns === receive.turns ? receive.blockedMs + CHECK_EVERY_MS : 0;
    receive.turns = turns;

    const isBlocked = receive.blockedMs >= Atomics.load(receive.cells, PATIENCE_MS);
    if (isBlocked && awakeTime() >= receive.nextTry) void giveUp(receive);
  }
}

// This is repeated during the block with each server in turn: it may fail, or overtake the receive.
async function giveUp(receive) {
  const { route, receiver, cells } = receive;
  const open = Atomics.load(cells, TRY);
  if (open > 0n) Atomics.compareExchange(cells, TRY, open, -open);

  const givenUp = -Number(Atomics.load(cells, TRY));
  if (givenUp <= 0) return;

  const target = route.targets[receive.nextTarget % route.targets.length];
  receive.nextTarget += 1;
  receive.nextTry = awakeTime() + GIVE_UP_AGAIN_MS;

  const tries = { receiver, sequence: givenUp + 1, last_received: Number(Atomics.load(cells, LAST_RECEIVED)) };
  const body = { ...tries, namespace: route.namespace };
  openRequests += 1;
  const response = await post(target, "/v1/queues:cancel-wait", body, GIVE_UP_TIMEOUT_MS).catch(() => undefined);
  openRequests -= 1;
  reloadIfRefused(route, response);
}

// The blocked main thread cannot pass on a new password, so the next try gets it from the file.
function reloadIfRefused({ passwordFile, targets }, response) {
  if (response?.code !== "UNAUTHENTICATED" || !passwordFile) return;

  try {
    const password = new TextDecoder().decode(readFileSync(passwordFile.path)).replace(/[\\r\\n]+$/, "");
    const authorization = "Basic " + Buffer.from(passwordFile.user + ":" + password).toString("base64");
    for (const { headers } of targets) headers.authorization = authorization;
  } catch {
    // The file may be missing while it is replaced.
  }
}

function post({ tls, ...target }, path, body, timeoutMs) {
  return new Promise((resolve, reject) => {
    const options = { ...target, method: "POST", path, signal: AbortSignal.timeout(Math.ceil(timeoutMs)) };
    const request = tls
      ? https.request({ ...options, ...certificates(tls), agent: agents.https })
      : http.request({ ...options, agent: agents.http });
    request.on("error", reject).on("response", (response) => resolve(json(response)));
    request.end(JSON.stringify(body));
  });
}

// As in the main thread, the files may be replaced at any time.
function certificates({ ca, cert, key }) {
  const read = (text) => (text === undefined || text.includes("-----BEGIN") ? text : readFileSync(text, "utf8"));
  return { ca: read(ca), cert: read(cert), key: read(key ?? cert) };
}

void run();
`;

// The API client: login, JSON calls, and the cluster status stream.
//
// Names are sent in the query or the body, never in the path, because proxies rewrite paths. All
// addresses are relative, so a proxy can serve the page under any prefix. A change keeps its
// request id until its outcome is known, so a retry never repeats it.

import { now, setTime } from "./dom.js";
import { commonHeaders, isLogin } from "./live.js";

/** The member's address: the modules are at `ui/<build>/` below it. */
const ROOT = new URL("../../", import.meta.url);
const TIMEOUT = 10_000;

/** A refused call, or one without a response. */
export class ApiError extends Error {
  constructor(problem) {
    super(problem.detail || problem.title);
    Object.assign(this, { code: "", title: "Failed", outcome: "none", facts: {}, ...problem });
  }

  /** A sentence that explains whether a failed change took effect. */
  get consequence() {
    return (
      {
        not_applied: "Nothing was changed.",
        unknown: "The change may have been made. It is safe to try again.",
        applied: "The change was made.",
      }[this.outcome] ?? ""
    );
  }
}

// ---- Login ----

/**
 * The storage key of the login, which is stored per tab so that it survives a reload. A cookie
 * would also be sent to other ports of this host and by pages of other sites. Persistent storage
 * would let in the next user of the machine.
 */
const STORED = `tenure ${ROOT.pathname}`;

/** The current login: `{ user, token, ttl_ms }`, or null. */
let login = null;
/** False if the user has disabled all storage, in which case shared workers are unavailable too. */
let mayStore = true;
try {
  login = JSON.parse(sessionStorage.getItem(STORED));
} catch {
  mayStore = false;
}

function store(next) {
  login = next;
  try {
    if (next) sessionStorage.setItem(STORED, JSON.stringify(next));
    else sessionStorage.removeItem(STORED);
  } catch {}
}

/**
 * The access control mode, and the current user with their permissions. `isOut` means that the user
 * must log in first. `namespaces` lists the visible namespaces, and `full` those at their memory
 * limit.
 */
export const access = { mode: "", user: "", roles: [], permissions: [], isOut: false, namespaces: [], full: [] };

/** The last known user, whose data the page still shows. */
export let lastUser = "";
/** The name in the client certificate, if no user has that name. */
let unknownCertName = null;

/** Whether the user can log out. Users who are identified by a certificate or a proxy cannot. */
export const hasLogin = () => Boolean(login);

let open;
/** Calls wait for this promise while a login is necessary. */
let entry = new Promise((done) => (open = done));

/** Resolves when `access` has the permissions of the user. */
export const accessKnown = () => entry;

let isOpen = false;

/** Makes calls wait for a login, or lets the waiting calls proceed. */
function setOut(isOut) {
  access.isOut = isOut;
  if (isOut && isOpen) entry = new Promise((done) => (open = done));
  if (!isOut) open();
  isOpen = !isOut;
}

let accessRequested = 0;
let accessLoaded = 0;

/**
 * Calls `loadAccess` unless it is already running: on a slow network, each call would supersede the
 * last.
 */
export const refresh = () => accessLoaded === accessRequested && loadAccess();

/**
 * Loads the current user, their permissions and their namespaces. Only the response to the latest
 * call is used.
 */
export async function loadAccess() {
  accessRequested += 1;
  const generation = accessRequested;
  const { token } = login ?? {};
  // A stale read also works without a majority.
  const reply = await send("access?stale=true", {}, false).catch((error) => error);
  if (generation !== accessRequested) return;
  accessLoaded = generation;

  if (reply.code === "UNAUTHENTICATED" && token) return onUnauthenticated(token);
  // Another tab may be logged in, so wait for the shared worker to report its login.
  if (reply.mode === "on" && !reply.user) await greeted;
  if (generation !== accessRequested) return;

  if (reply.mode) {
    const { mode, user, roles, permissions, would_refuse } = reply;
    Object.assign(access, { mode, user, roles, permissions, would_refuse });
    lastUser = user || lastUser;
    const isAnonymous = !login && (!user || user === unknownCertName);
    setOut(mode === "on" && isAnonymous);
  } else if (!access.mode) {
    // The access mode is unknown, so let waiting calls proceed: their errors will explain the
    // problem.
    setOut(false);
  }

  if (!access.isOut) await loadNamespaces(send).catch(() => {});
  if (generation === accessRequested) reportAccess();
}

/** Updates the namespaces in `access`, and returns the names of all but the selected one. */
export async function loadNamespaces(read = request) {
  const { namespaces } = await read("namespaces?limit=1000&stale=true", {}, false);
  // New data is refused at 85% of a quota, and usage stops a little below that.
  const isFull = ({ bytes, quota }) => Number(quota?.bytes) && Number(bytes) >= 0.83 * Number(quota.bytes);
  access.namespaces = namespaces.map(({ name }) => name);
  access.full = namespaces.filter(isFull).map(({ name }) => name);
  return access.namespaces.filter((name) => name !== (namespace || "default"));
}

let reported = "";

/** Reports a change of `access` to the page, except for the counts in `would_refuse`. */
function reportAccess() {
  const before = reported;
  reported = JSON.stringify({ ...access, would_refuse: null });
  if (before !== reported) dispatchEvent(new Event("access"));
}

/** Handles an authentication error: the member rejected the token, or requires one. */
async function onUnauthenticated(token) {
  if (token !== login?.token) return;
  if (token) {
    store(null);
    live.refused(token);
  }

  await loadAccess();
  if (login || access.mode !== "on" || access.isOut) return;

  // The member knows a name for us but refuses it, as for a certificate that belongs to no user.
  unknownCertName = access.user;
  setOut(true);
  reportAccess();
}

/** Logs in, or throws an `ApiError`. */
export async function logIn(user, password) {
  const next = { user, ...(await send("access:login", json({ user, password }), false)) };
  onLogin({ login: next });
  live.use(next);
  await entry;
}

/** Logs out in all tabs of this browser. */
export function logOut() {
  live.use(null, true);
  onLogin({ login: null, isOut: true });
}

// ---- Calls ----

/** Matches the calls that take no namespace. */
const OF_CLUSTER = /^(access|users|roles|namespaces|members|status)\b/;

/**
 * The selected namespace. It is in the query string of the page's URL, which in-page links do not
 * change.
 */
export const namespace = new URLSearchParams(location.search).get("namespace") ?? "";

/** The query string that selects a namespace. */
export const namespaceUrl = (name) => `?${new URLSearchParams(name === "default" ? "" : { namespace: name })}`;

const within = (path) => (namespace && !OF_CLUSTER.test(path) ? { namespace } : {});

/** Sends a call. If the member requires a login, the call waits for one and is then retried. */
async function request(path, init, isChange) {
  for (;;) {
    await entry;
    const { token } = login ?? {};
    try {
      return await send(path, init, isChange);
    } catch (error) {
      if (error.code !== "UNAUTHENTICATED") throw error;
      await onUnauthenticated(token);
      if (!token && !access.isOut && !login) throw error;
    }
  }
}

/** Sends a call once, and returns its reply or throws an `ApiError`. */
async function send(path, init, isChange) {
  // Without a response from the member, a change may or may not have been made.
  const outcome = isChange ? "unknown" : "none";

  let response;
  let text;
  try {
    response = await fetch(new URL(`v1/${path}`, ROOT), {
      ...init,
      redirect: "manual",
      headers: { ...commonHeaders(login), ...init.headers },
      signal: AbortSignal.timeout(TIMEOUT),
    });
    text = await response.text();
  } catch (error) {
    const detail =
      error.name === "TimeoutError" ? "The member did not respond within 10 s." : "The member cannot be reached.";
    throw new ApiError({ code: "NO_RESPONSE", title: "No response", detail, outcome });
  }

  // The member responds with JSON, so anything else comes from a proxy.
  let message;
  try {
    message = JSON.parse(text);
  } catch {
    setLoggedOut(isLogin(response));
    const detail = cluster.isLoggedOut
      ? "The proxy in front of this page requires a login."
      : `A proxy or load balancer responded with status ${response.status}.`;
    throw new ApiError({ code: "NO_RESPONSE", title: "No response from the member", detail, outcome });
  }
  setLoggedOut(false);

  if (!response.ok) throw new ApiError(isChange ? message : { ...message, outcome: "none" });
  // The response to a stale read includes its age, so backdate the time of the read.
  cluster.readAt = now() - Number(message.header?.stale_ms ?? 0);
  return message;
}

const json = (message, headers) => ({
  method: "POST",
  headers: { "content-type": "application/json", ...headers },
  body: JSON.stringify(message),
});

const post = (path, message, headers, isChange) =>
  request(path, json({ ...within(path), ...message }, headers), isChange);

/** Without a majority, only stale reads work. */
const staleness = () => (cluster.status && !cluster.status.has_majority ? { stale: true } : {});

/** Reads one object: `get("locks", { name })`. */
export const get = (resource, message) => post(`${resource}:get`, { ...message, ...staleness() }, {}, false);

/** Reads a page of a list: `list("locks", { prefix, after })`. */
export function list(resource, fields = {}) {
  const query = new URLSearchParams();
  for (const [name, value] of Object.entries({ ...within(resource), ...fields, ...staleness() }))
    if (value !== "" && value !== undefined) query.set(name, value);
  return request(`${resource}?${query}`, {}, false);
}

/** Limits for `all`. The member scans thousands of objects for each page. */
const PAGES_MAX = 100;
const ROWS_MAX = 10_000;

/**
 * Reads all pages of a list. If it stops at a limit, `more` is not empty. With a filter, a page may
 * be empty even if others follow.
 */
export async function all(resource, query, name = resource, pagesMax = PAGES_MAX, rowsMax = ROWS_MAX) {
  const { after = "", ...fields } = query;
  const found = { rows: [], more: after };
  for (let pages = 0; pages < pagesMax && found.rows.length < rowsMax; pages += 1) {
    const reply = await list(resource, {
      ...fields,
      limit: Math.min(1_000, rowsMax),
      [resource === "kv" ? "resume" : "after"]: found.more,
    });
    found.rows = found.rows.concat(reply[name]);
    // For sessions, the last page has a `next` of "0" instead of an empty one.
    found.more = resource === "sessions" && reply.next === "0" ? "" : reply.next;
    if (!found.more) break;
  }
  return found;
}

/** Reads the changes since `resume`. */
export const changes = (message) => post("watch:poll", message, {}, false);

/**
 * Reads several lists at once: `{ locks: list("locks") }`. A list that fails is replaced by its
 * error, so that the others can be shown. If all fail, this throws.
 */
export async function readLists(reads) {
  const replies = await Promise.all(Object.values(reads).map((read) => read.catch((error) => error)));
  if (replies.every((reply) => reply instanceof Error)) throw replies[0];
  return Object.fromEntries(Object.keys(reads).map((name, at) => [name, replies[at]]));
}

/** The request ids of changes with an unknown outcome, by call and message. */
const pendingIds = new Map();

/** Calls that set a state. A repeat is harmless, whereas an old reply would hide a later change. */
const SETS_STATE = ["queues:configure", "schedules:pause", "schedules:resume", "services:drain"];

/** How many changes the member has answered with the reply to an earlier request. */
export let replays = 0;

/**
 * Sends a change. As long as its outcome is unknown, the same change reuses its request id, so it
 * is applied only once. This holds across dialogs, because users close a dialog and open it again.
 */
export async function change(call, message) {
  const send = ([id]) => post(call, message, { "idempotency-key": id }, true).then((reply) => [reply]);
  return (await withIds(call, [message], send))[0];
}

/** Gives `send` a request id for each message, and keeps the ids whose outcome stays unknown. */
async function withIds(call, messages, send) {
  const texts = messages.map((message) => JSON.stringify([call, message]));
  const wasUnknown = texts.map((text) => pendingIds.has(text));
  texts.forEach((text) => pendingIds.set(text, pendingIds.get(text) ?? requestId()));

  const responses = await send(texts.map((text) => pendingIds.get(text))).catch((error) => error);

  texts.forEach((text, at) => {
    const { outcome, retryable, header } = responses[at] ?? responses;
    if (header?.replayed) replays += 1;

    // If a retry is rejected with a retryable error, the first attempt may still have succeeded.
    const isUnknown = outcome === "unknown" || (wasUnknown[at] && retryable);
    if (!isUnknown || SETS_STATE.includes(call)) pendingIds.delete(text);
  });
  if (responses instanceof Error) throw responses;
  return responses;
}

export const isRead = (call) => call.endsWith(":get");

/** Sends one call for each message in one request. Returns a reply or an `ApiError` for each. */
export const batch = (call, messages) =>
  withIds(call, messages, async (ids) => {
    const calls = messages.map((message, at) => ({
      path: `/v1/${call}`,
      body: { ...within(call), ...message, ...(isRead(call) && staleness()) },
      idempotency_key: isRead(call) ? undefined : ids[at],
    }));
    const { replies: responses } = await request("batch", json({ calls }), !isRead(call));
    return responses.map(({ status, body }) => (status < 300 ? body : new ApiError(body)));
  });

/** `crypto.randomUUID` requires https. */
function requestId() {
  return [...crypto.getRandomValues(new Uint8Array(16))].map((byte) => byte.toString(16).padStart(2, "0")).join("");
}

// ---- The state of the cluster ----

/**
 * `status` is the latest status, and `live` is whether the stream works. `readAt` is the time of
 * the latest response to a read. `isLoggedOut` means that a proxy requires a login.
 */
export const cluster = { status: null, live: false, reason: "connecting", isLoggedOut: false, readAt: 0 };

function setLoggedOut(isLoggedOut) {
  if (cluster.isLoggedOut === isLoggedOut) return;
  cluster.isLoggedOut = isLoggedOut;
  dispatchEvent(new CustomEvent("status"));
}

/** Whether a member is up, as seen by this one. */
export const isUp = ({ id, connected }) => (id === cluster.status.member_id ? cluster.live : connected);

/** The address for copied commands: the leader, this member, or any other that is up. */
export function preferredEndpoint() {
  const up = cluster.status?.members.filter(isUp) ?? [];
  const own = up.find((member) => member.id === cluster.status.member_id);
  return (up.find((member) => member.leader) ?? own ?? up[0])?.client_urls[0] ?? location.origin;
}

let setStatusKnown;
/**
 * Resolves with the first status, which reports whether there is a majority. Some proxies buffer
 * streams, so it also resolves after a short timeout.
 */
export const statusKnown = new Promise((done) => {
  setStatusKnown = done;
  setTimeout(done, 2_000);
});

/** Handles a report from `follow` in live.js. */
function onUpdate(update) {
  if ("login" in update) onLogin(update);
  if (!("live" in update)) return;

  if (update.isUnknown) loadAccess();
  Object.assign(cluster, { live: update.live, reason: update.reason ?? "" });
  // An open stream may outlive the proxy's login, so only the response to a call resets
  // `isLoggedOut`.
  if (update.isLoggedOut) cluster.isLoggedOut = true;
  if (update.status) {
    cluster.status = update.status;
    setTime(Number(update.status.unix_ms) + (update.age_ms ?? 0));
  }

  setStatusKnown();
  dispatchEvent(new CustomEvent("status"));
}

const HISTORY_SPAN = 3_600_000;
let history = { member: null, samples: [] };

/**
 * Returns the member's load in the last hour, oldest first, with the time of each sample in `at`.
 * Only new samples are requested. If that fails, the charts show the gap.
 */
export async function readHistory() {
  const member = cluster.status?.member_id;
  if (history.member !== member) history = { member, samples: [] };

  const known = history;
  const newest = () => known.samples.at(-1)?.at ?? 0;
  const reply = await request(`status:history?after_unix_ms=${newest()}`, {}, false).catch(() => null);
  const samples = (reply?.samples ?? []).map((one) => ({ ...one, at: Number(one.unix_ms) }));

  // A concurrent call may have added some of them.
  const added = samples.filter((one) => one.at > newest());
  known.samples = [...known.samples, ...added].filter((one) => one.at > now() - HISTORY_SPAN);
  return known.samples;
}

const RETRY_DELAY = 2_000;

/** Handles a login or logout, in this tab or another. */
function onLogin({ login: next, isOut }) {
  greet();
  const before = login;
  if (before?.token === next?.token) return;

  store(next);
  // Calls wait until the new user is known.
  if (!next && access.mode === "on") setOut(true);

  // Reload, so that nothing remains of what another user saw or typed.
  const isOther = next && lastUser && next.user !== lastUser;
  if (isOther || (isOut && before)) {
    window.onbeforeunload = null;

    // The next user may not know this namespace, or its objects.
    const section = location.hash.split("?")[0];
    return namespace ? location.replace(location.pathname + section) : location.reload();
  }
  if (before?.user !== next?.user) loadAccess();
}

let greet;
/** Resolves when the shared worker has reported the login of the other tabs, if there is one. */
const greeted = new Promise((done) => {
  greet = done;
  setTimeout(done, 1_500);
});

/** The state that all pages of the browser share: see live.js. */
let live = { use: () => {}, refused: () => {} };

/** Connects to the shared worker, which holds the login and the status stream for all tabs. */
function share() {
  const worker = new SharedWorker(new URL("live.js", import.meta.url), { type: "module", name: "tenure" });
  const { port } = worker;
  const call = (...values) => port.postMessage(values);
  port.onmessage = ({ data }) => onUpdate(data);
  call("hello", login);
  live = { use: (next, isOut) => call("use", next, isOut), refused: (token) => call("refused", token) };

  addEventListener("pagehide", () => call("bye"));
  addEventListener("pageshow", (event) => event.persisted && call("hello", login));

  // During an upgrade, the request may reach another member, which does not have this build's
  // files.
  worker.onerror = () => {
    onUpdate({ live: false, reason: "the members are being upgraded" });
    setTimeout(share, RETRY_DELAY);
  };
}

/** How often to read permissions and namespaces again. */
const ACCESS_INTERVAL = 10_000;

/**
 * Starts streaming the cluster status. Without shared workers, each tab has its own login and
 * stream.
 */
export async function listen() {
  const isShared = mayStore && typeof SharedWorker === "function";
  if (isShared) share();
  else greet();

  loadAccess();
  setInterval(() => document.hidden || refresh(), ACCESS_INTERVAL);

  // The shared worker needs half a second to start, so read the first status directly.
  request("status", {}, false).then(
    (status) => cluster.status ?? onUpdate({ live: true, status }),
    () => {},
  );
  if (isShared) return;

  const { follow } = await import("./live.js");
  live = follow(ROOT, onUpdate, login);
  live.setPaused(document.hidden);
  document.addEventListener("visibilitychange", () => live.setPaused(document.hidden));
}

// The client of the member: the login, JSON calls, and the stream with the state of the cluster.
//
// Names are sent in the query or the body, never in the path, because proxies rewrite paths. All
// addresses are relative, so a proxy can serve the page under any prefix. A change keeps its
// request id until its outcome is known, so a retry never repeats it.

import { now, setTime } from "./dom.js";
import { isLogin } from "./live.js";

/** The member's address: the modules are at `ui/<build>/` below it. */
const ROOT = new URL("../../", import.meta.url);
const TIMEOUT = 10_000;

/** A refused call, or one without a response. */
export class Refusal extends Error {
  constructor(problem) {
    super(problem.detail || problem.title);
    Object.assign(this, { code: "", title: "Failed", outcome: "none", facts: {}, ...problem });
  }

  /** What happened to a change that did not succeed. */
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
 * The login is stored for this tab, so that it survives a reload. A cookie would also be sent to
 * other ports of this host and by pages of other sites. Longer storage would let in the next user
 * of the machine.
 */
const STORED = `tenure ${ROOT.pathname}`;

/** `{ user, token, ttl_ms }`, or null. */
let login = null;
/** The user may have forbidden all storage. Then the browser has no shared workers either. */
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

/** The token is sent in a header, because proxies log addresses. */
const authorization = () => (login ? { authorization: `Bearer ${login.token}` } : {});

/**
 * The mode of access control, and the user with its permissions. With `isOut`, the user must log in
 * first. `namespaces` are the visible ones; those in `full` have reached their memory limit.
 */
export const access = { mode: "", user: "", roles: [], permissions: [], isOut: false, namespaces: [], full: [] };

/** The last known user, whose data the page still shows. */
export let lastUser = "";
/** A name from a client certificate that is not the name of a user. */
let stranger = null;

/** Whether the user can log out. Users who are identified by a certificate or a proxy cannot. */
export const hasLogin = () => Boolean(login);

let open;
/** Calls wait for this promise while a login is necessary. */
let entry = new Promise(done => (open = done));

let isOpen = false;

function setOut(isOut) {
  access.isOut = isOut;
  if (isOut && isOpen) entry = new Promise(done => (open = done));
  if (!isOut) open();
  isOpen = !isOut;
}

let learned = 0;
let answered = 0;

/**
 * Like `learn`, unless it is still running: on a slow network, each call would supersede the last.
 */
export const refresh = () => answered === learned && learn();

/** Reads the user, its permissions and its namespaces. Only the response to the last call counts. */
export async function learn() {
  const turn = (learned += 1);
  const { token } = login ?? {};
  // A stale read also works without a majority.
  const reply = await send("access?stale=true", {}, false).catch(error => error);
  if (turn !== learned) return;
  answered = turn;
  if (reply.code === "UNAUTHENTICATED" && token) return lose(token);
  // Another tab may have a login. The shared worker sends it first.
  if (reply.mode === "on" && !reply.user) await greeted;
  if (turn !== learned) return;
  if (reply.mode) {
    const { mode, user, roles, permissions, would_refuse } = reply;
    Object.assign(access, { mode, user, roles, permissions, would_refuse });
    lastUser = user || lastUser;
    setOut(mode === "on" && !login && (!user || user === stranger));
  } else if (!access.mode) {
    // Let the other calls run: their errors say what is wrong.
    setOut(false);
  }
  if (!access.isOut) {
    const reply = await send("namespaces?limit=1000&stale=true", {}, false).catch(() => null);
    if (turn !== learned) return;
    if (reply) {
      const isFull = ({ bytes, quota }) => Number(quota?.bytes) && Number(bytes) >= Number(quota.bytes);
      access.namespaces = reply.namespaces.map(({ name }) => name);
      access.full = reply.namespaces.filter(isFull).map(({ name }) => name);
    }
  }
  reportAccess();
}

let reported = "";

/** Reports a change of `access` to the page, except for the counts in `would_refuse`. */
function reportAccess() {
  const before = reported;
  reported = JSON.stringify({ ...access, would_refuse: null });
  if (before !== reported) dispatchEvent(new Event("access"));
}

/** The member did not accept the token, or wants one. */
async function lose(token) {
  if (token !== login?.token) return;
  if (token) {
    store(null);
    live.refused(token);
  }
  await learn();
  if (login || access.mode !== "on" || access.isOut) return;
  stranger = access.user;
  setOut(true);
  reportAccess();
}

/** Logs in, or throws the refusal. */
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

/** Calls without a namespace. */
const OF_CLUSTER = /^(access|users|roles|namespaces|members|status)\b/;

/** It is in the query of the page's address, which the links in the page do not change. */
export const namespace = new URLSearchParams(location.search).get("namespace") ?? "";

const within = path => (namespace && !OF_CLUSTER.test(path) ? { namespace } : {});

/** Sends a call. If the member wants a login, the call waits for it and is sent again. */
async function ask(path, init, isChange) {
  for (;;) {
    await entry;
    const { token } = login ?? {};
    try {
      return await send(path, init, isChange);
    } catch (error) {
      if (error.code !== "UNAUTHENTICATED") throw error;
      await lose(token);
      if (!token && !access.isOut && !login) throw error;
    }
  }
}

async function send(path, init, isChange) {
  let answer, text;
  try {
    answer = await fetch(new URL(`v1/${path}`, ROOT), {
      ...init,
      redirect: "manual",
      headers: { ...authorization(), ...init.headers },
      signal: AbortSignal.timeout(TIMEOUT),
    });
    text = await answer.text();
  } catch (error) {
    const detail =
      error.name === "TimeoutError" ? "The member did not answer within 10 s." : "The member cannot be reached.";
    throw new Refusal({ code: "NO_ANSWER", title: "No response", detail, outcome: isChange ? "unknown" : "none" });
  }
  let message;
  try {
    message = JSON.parse(text);
  } catch {
    setLoggedOut(isLogin(answer));
    const detail = cluster.isLoggedOut
      ? "The proxy in front of this page asks for a login."
      : `Something between this page and the member answered with status ${answer.status}.`;
    throw new Refusal({
      code: "NO_ANSWER",
      title: "No response from the member",
      detail,
      outcome: isChange ? "unknown" : "none",
    });
  }
  setLoggedOut(false);
  if (!answer.ok) throw new Refusal(isChange ? message : { ...message, outcome: "none" });
  // Stale responses include their age.
  cluster.readAt = now() - Number(message.header?.stale_ms ?? 0);
  return message;
}

const json = (message, headers) => ({
  method: "POST",
  headers: { "content-type": "application/json", ...headers },
  body: JSON.stringify(message),
});

const post = (path, message, headers, isChange) => ask(path, json({ ...within(path), ...message }, headers), isChange);

/** Without a majority, only stale reads work. */
const staleness = () => (cluster.status && !cluster.status.has_majority ? { stale: true } : {});

/** Reads one thing: `get("locks", { name })`. */
export const get = (things, message) => post(`${things}:get`, { ...message, ...staleness() }, {}, false);

/** Reads a page of a list: `list("locks", { prefix, after })`. */
export function list(things, fields = {}) {
  const query = new URLSearchParams();
  for (const [name, value] of Object.entries({ ...within(things), ...fields, ...staleness() }))
    if (value !== "" && value !== undefined) query.set(name, value);
  return ask(`${things}?${query}`, {}, false);
}

/** Limits for `all`. For each page, the member checks thousands of things. */
const PAGES_MAX = 100;
const ROWS_MAX = 10_000;

/**
 * Reads all pages of a list, up to the limits: then `more` is not empty. With a filter, a page may
 * be empty even if others follow.
 */
export async function all(things, { after = "", ...fields }, name = things) {
  const found = { rows: [], more: after };
  for (let pages = 0; pages < PAGES_MAX && found.rows.length < ROWS_MAX; pages += 1) {
    const reply = await list(things, { ...fields, limit: 1_000, [things === "kv" ? "resume" : "after"]: found.more });
    found.rows = found.rows.concat(reply[name]);
    // The list of sessions ends with the id 0.
    found.more = things === "sessions" && reply.next === "0" ? "" : reply.next;
    if (!found.more) break;
  }
  return found;
}

/** Reads the changes since `resume`. */
export const changes = message => post("watch:poll", message, {}, false);

/**
 * Reads several lists at once: `{ locks: list("locks") }`. A list that fails is replaced by its
 * error, so that the others can be shown. If all fail, this throws.
 */
export async function together(reads) {
  const replies = await Promise.all(Object.values(reads).map(read => read.catch(error => error)));
  if (replies.every(reply => reply instanceof Error)) throw replies[0];
  return Object.fromEntries(Object.keys(reads).map((name, at) => [name, replies[at]]));
}

/** The request ids of changes with an unknown outcome, by call and message. */
const unsettled = new Map();

/**
 * Sends a change. As long as its outcome is unknown, the same change gets the same request id, so
 * it happens only once. This holds across dialogs, because people close one and open it again.
 */
export async function change(call, message) {
  const send = ([id]) => post(call, message, { "idempotency-key": id }, true).then(reply => [reply]);
  return (await withIds(call, [message], send))[0];
}

/** Gives `send` a request id for each message, and keeps the ids whose outcome stays unknown. */
async function withIds(call, messages, send) {
  const texts = messages.map(message => JSON.stringify([call, message]));
  const wasUnknown = texts.map(text => unsettled.has(text));
  texts.forEach(text => unsettled.set(text, unsettled.get(text) ?? requestId()));
  const answers = await send(texts.map(text => unsettled.get(text))).catch(error => error);
  texts.forEach((text, at) => {
    const { outcome, retryable } = answers[at] ?? answers;
    // If a retry is turned away, the first try may still have worked.
    if (outcome !== "unknown" && !(wasUnknown[at] && retryable)) unsettled.delete(text);
  });
  if (answers instanceof Error) throw answers;
  return answers;
}

export const isRead = call => call.endsWith(":get");

/** Sends one call for each message in a single request. Returns a reply or a `Refusal` for each. */
export const batch = (call, messages) =>
  withIds(call, messages, async ids => {
    const calls = messages.map((message, at) => ({
      path: `/v1/${call}`,
      body: { ...within(call), ...message, ...(isRead(call) && staleness()) },
      idempotency_key: isRead(call) ? undefined : ids[at],
    }));
    const { answers } = await ask("batch", json({ calls }), !isRead(call));
    return answers.map(({ status, body }) => (status < 300 ? body : new Refusal(body)));
  });

/** `crypto.randomUUID` requires https. */
function requestId() {
  return [...crypto.getRandomValues(new Uint8Array(16))].map(byte => byte.toString(16).padStart(2, "0")).join("");
}

// ---- The state of the cluster ----

/**
 * `status` is the newest state, and `live` says whether the stream works. `readAt` is the time of
 * the newest response to a read. `figures` are the rates of the last minutes, for charts.
 * `isLoggedOut`: a proxy wants a login.
 */
export const cluster = { status: null, live: false, why: "connecting", isLoggedOut: false, readAt: 0, figures: [] };

function setLoggedOut(isLoggedOut) {
  if (cluster.isLoggedOut === isLoggedOut) return;
  cluster.isLoggedOut = isLoggedOut;
  dispatchEvent(new CustomEvent("status"));
}

/** Whether a member is up, as seen by this one. */
export const isUp = ({ id, connected }) => (id === cluster.status.member_id ? cluster.live : connected);

/** The address for copied commands: the leader, this member, or any other that is up. */
export function entrance() {
  const up = cluster.status?.members.filter(isUp) ?? [];
  const own = up.find(member => member.id === cluster.status.member_id);
  return (up.find(member => member.leader) ?? own ?? up[0])?.client_urls[0] ?? location.origin;
}

let setKnown;
/**
 * Resolves with the first status, which says whether there is a majority. Some proxies hold streams
 * back, so the page does not wait for long.
 */
export const isKnown = new Promise(done => {
  setKnown = done;
  setTimeout(done, 2_000);
});

const FIGURES_MAX = 180;
const SECONDS_MAX = 12;

function onNews(news) {
  if ("login" in news) onLogin(news);
  if (!("live" in news)) return;
  if (news.isUnknown) learn();
  Object.assign(cluster, { live: news.live, why: news.why ?? "" });
  // An open stream may continue after the login has ended, so only the response to a call resets
  // this.
  if (news.isLoggedOut) cluster.isLoggedOut = true;
  if (news.status) {
    note(cluster.status, news.status);
    cluster.status = news.status;
    setTime(Number(news.status.unix_ms) + (news.age_ms ?? 0));
  }
  setKnown();
  dispatchEvent(new CustomEvent("status"));
}

/** Adds the rates between two states of the same member to the charts. */
function note(before, after) {
  const seconds = before ? (after.unix_ms - before.unix_ms) / 1_000 : 0;
  // After a longer silence, the chart has a gap instead of an average.
  if (
    seconds <= 0 ||
    seconds > SECONDS_MAX ||
    before.member_id !== after.member_id ||
    Number(after.uptime_ms) < Number(before.uptime_ms)
  )
    return;
  const syncs = after.syncs - before.syncs;
  cluster.figures.push({
    at: Number(after.unix_ms),
    requests: (after.requests - before.requests) / seconds,
    changes: (after.revision - before.revision) / seconds,
    sync_ms: syncs > 0 ? (after.sync_us - before.sync_us) / syncs / 1_000 : null,
  });
  if (cluster.figures.length > FIGURES_MAX) cluster.figures.shift();
}

const AGAIN = 2_000;

/** A login has begun or ended, in this tab or another. */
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
    return location.reload();
  }
  if (before?.user !== next?.user) learn();
}

let greet;
/** Resolves when the shared worker has reported the login of the other tabs, if there is one. */
const greeted = new Promise(done => {
  greet = done;
  setTimeout(done, 1_500);
});

/** The state that all pages of the browser share: see live.js. */
let live = { use: () => {}, refused: () => {} };

function share() {
  const worker = new SharedWorker(new URL("live.js", import.meta.url), { type: "module", name: "tenure" });
  const { port } = worker;
  const call = (...values) => port.postMessage(values);
  port.onmessage = ({ data }) => onNews(data);
  call("hello", login);
  live = { use: (next, isOut) => call("use", next, isOut), refused: token => call("refused", token) };
  addEventListener("pagehide", () => call("bye"));
  addEventListener("pageshow", event => event.persisted && call("hello", login));
  // During an upgrade, another member may answer, which does not have the files of this build.
  worker.onerror = () => {
    onNews({ live: false, why: "the members are being upgraded" });
    setTimeout(share, AGAIN);
  };
}

/** How often to read permissions and namespaces again. */
const LEARN = 10_000;

/** Starts to follow the state. Without shared workers, each page has its own login and stream. */
export async function listen() {
  const isShared = mayStore && typeof SharedWorker === "function";
  if (isShared) share();
  else greet();
  learn();
  setInterval(() => document.hidden || refresh(), LEARN);
  // The shared worker needs half a second to start, so read the first status directly.
  ask("status", {}, false).then(
    status => cluster.status ?? onNews({ live: true, status }),
    () => {},
  );
  if (isShared) return;
  const { follow } = await import("./live.js");
  live = follow(ROOT, onNews, login);
  live.rest(document.hidden);
  document.addEventListener("visibilitychange", () => live.rest(document.hidden));
}

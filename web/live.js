// State shared by all tabs of a browser: the login, and one stream of the member's status.
//
// This module runs as a shared worker that forwards updates to every tab, or within the page if the
// browser has no shared workers. It keeps the login only in memory, and renews it while a tab is
// open.

/**
 * The server sends a message every five seconds. After this much silence, the connection is
 * considered lost.
 */
const IDLE_TIMEOUT = 12_000;
const RETRY_DELAYS = [500, 1_000, 2_000];
/** The delay before a failed login renewal is retried. */
const RENEW_RETRY_DELAY = 5_000;
const OTHER_USER = new Error("another user has logged in");

/**
 * The headers of every call. With `tenure-page`, the member does not count the call as client load.
 * The token is sent in a header, because proxies log URLs.
 */
export const commonHeaders = (login) => ({
  "tenure-page": "1",
  ...(login && { authorization: `Bearer ${login.token}` }),
});

/**
 * Whether a response that did not come from a member appears to be a proxy's login: a form, a
 * redirect to one, or an authentication error.
 */
export const isLogin = (response) =>
  response.ok || response.type === "opaqueredirect" || [401, 403, 407].includes(response.status);

/**
 * Streams the status of the member at `root`, and reconnects when the stream ends. `report`
 * receives `{ live, reason, isLoggedOut, status }`, and `{ login, isOut }` when a login begins or
 * ends. A login is `{ user, token, ttl_ms }`, or null.
 */
export function follow(root, report, login = null) {
  let failures = 0;
  let connection;
  let isPaused = false;
  let wake = () => {};
  let renewal;

  /** Keeps one stream open, and reports why whenever it ends. */
  const run = async () => {
    for (;;) {
      connection = new AbortController();
      let reason = "it closed the connection";
      let waitsForWake = isPaused;
      let isLoggedOut = false;

      try {
        if (!isPaused)
          await listen(root, login, connection, (status) => {
            failures = 0;
            report({ live: true, isLoggedOut: false, status });
          });
      } catch (error) {
        if (connection.signal.reason === OTHER_USER) continue;
        // Each browser has its own message for a broken connection.
        reason = error instanceof TypeError ? "it cannot be reached" : error.message;
        waitsForWake ||= error.isUnknown;
        isLoggedOut = error.isLoggedOut;
        if (error.isUnknown && login) use(null);
      }
      if (!isPaused) report({ live: false, reason, isUnknown: waitsForWake, isLoggedOut });

      // After an authentication error, wait for a login instead of retrying.
      await new Promise((done) => {
        wake = done;
        if (waitsForWake) return;
        setTimeout(done, RETRY_DELAYS[Math.min(failures, RETRY_DELAYS.length - 1)]);
        failures += 1;
      });
    }
  };

  /** Switches to a login, or to none. `isOut` means that the user has chosen to log out. */
  const use = (next, isOut = false) => {
    const before = login;
    const isOther = next?.user !== before?.user;
    login = next;
    clearTimeout(renewal);
    if (login) renewal = setTimeout(renew, login.ttl_ms / 3);
    report({ login, isOut });

    // Reconnect, because the stream still has the previous user's token.
    if (isOther) connection?.abort(OTHER_USER);
    wake();

    // Log out on the server, so that copies of the token stop working. `keepalive` sends the
    // request even if the page closes.
    if (isOut && before) call("access:logout", before, { keepalive: true }).catch(() => {});
  };

  const call = (name, login, more) =>
    fetch(new URL(`v1/${name}`, root), {
      method: "POST",
      headers: { "content-type": "application/json", ...commonHeaders(login) },
      body: "{}",
      signal: AbortSignal.timeout(IDLE_TIMEOUT),
      ...more,
    });

  const renew = async () => {
    const before = login;
    const response = await call("access:login", before).catch(() => null);
    const renewed = response?.ok && (await response.json().catch(() => null));
    // A login or logout during the call takes precedence.
    if (login !== before) return;

    if (renewed) use({ ...before, ...renewed });
    else if (response?.status === 401) use(null);
    else renewal = setTimeout(renew, RENEW_RETRY_DELAY);
  };

  if (login) use(login);
  run();
  return {
    use,
    /** Called when the member rejects a token. If a newer login exists, the page receives it. */
    refused: (token) => (login?.token === token ? use(null) : report({ login })),
    /** Ends the stream while the page is hidden. */
    setPaused(isHidden) {
      isPaused = isHidden;
      if (isHidden) connection.abort();
      else wake();
    },
  };
}

/** Reads lines of JSON until the stream ends or is silent for too long. */
async function listen(root, login, control, onStatus) {
  let timer;
  const resetTimer = () => {
    clearTimeout(timer);
    timer = setTimeout(
      () => control.abort(new Error(`it has sent nothing for ${IDLE_TIMEOUT / 1_000} s`)),
      IDLE_TIMEOUT,
    );
  };
  resetTimer();

  try {
    const response = await fetch(new URL("v1/status:watch", root), {
      signal: control.signal,
      cache: "no-store",
      redirect: "manual",
      headers: commonHeaders(login),
    });
    if (!response.ok) throw await responseError(response);

    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    let buffer = "";
    for (;;) {
      const { value, done } = await reader.read();
      if (done) return;
      resetTimer();
      buffer += value;
      if (!buffer.startsWith("{")) throw proxyError(response);

      // Each status replaces the previous one, so only the last complete line matters.
      const lines = buffer.split("\n");
      buffer = lines.pop();
      const last = lines.filter(Boolean).pop();
      if (!last) continue;
      const { result, error } = JSON.parse(last);
      if (error) throw problem(error);
      onStatus(result);
    }
  } finally {
    clearTimeout(timer);
    control.abort();
  }
}

const problem = ({ detail, code }) => Object.assign(new Error(detail), { isUnknown: code === "UNAUTHENTICATED" });

async function responseError(response) {
  const text = await response.text();
  try {
    return problem(JSON.parse(text));
  } catch {
    return proxyError(response);
  }
}

const proxyError = (response) =>
  Object.assign(new Error(`status ${response.status} from a proxy or load balancer`), {
    isLoggedOut: isLogin(response),
  });

// As a shared worker: follow the member once, and forward each update to all tabs.
if (typeof SharedWorkerGlobalScope !== "undefined") {
  const pages = new Set();
  let member;
  let newest;
  let newestAt;
  const report = (update) => {
    if (update.status) newestAt = performance.now();
    newest = { ...newest, ...update };
    for (const page of pages) page.postMessage(update);
  };

  self.onconnect = ({ ports: [page] }) => {
    const calls = {
      /** Sent by a new or restored tab, which may have a stored login. */
      hello(login) {
        member ??= follow(new URL("../../", self.location), report, login);
        pages.add(page);
        page.postMessage({ login: null, ...newest, age_ms: performance.now() - newestAt });
      },
      bye: () => pages.delete(page),
      use: (login, isOut) => member.use(login, isOut),
      refused: (token) => member.refused(token),
    };
    page.onmessage = ({ data: [call, ...values] }) => calls[call](...values);
  };
}

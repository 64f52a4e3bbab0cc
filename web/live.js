// What all pages of a browser share: the login, and one stream with the state of the member.
//
// This module runs as a shared worker that forwards news to every page, or within the page if the
// browser has no shared workers. It keeps the login only in memory, and renews it while a page is
// open.

/**
 * The server sends something every five seconds. After a longer silence, the connection is lost.
 */
const SILENCE = 12_000;
const AGAIN = [500, 1_000, 2_000];
/** Time before a failed renewal is repeated. */
const RENEW_AGAIN = 5_000;
const OTHER_USER = new Error("another user has logged in");

/**
 * Whether a response that is not from a member looks like the login of a proxy: a form, a redirect
 * to it, or a refusal.
 */
export const isLogin = answer =>
  answer.ok || answer.type === "opaqueredirect" || [401, 403, 407].includes(answer.status);

/**
 * Follows the state of the member at `root`, and reconnects when the stream ends. `report` receives
 * `{ live, why, isLoggedOut, status }`, and `{ login, isOut }` when a login begins or ends. A login
 * is `{ user, token, ttl_ms }`, or null.
 */
export function follow(root, report, login = null) {
  let failures = 0;
  let current;
  let isResting = false;
  let wake = () => {};
  let renewal;

  const run = async () => {
    for (;;) {
      current = new AbortController();
      let why = "it closed the connection";
      let isUnknown = isResting;
      let isLoggedOut = false;
      try {
        if (!isResting)
          await listen(root, login, current, status => {
            failures = 0;
            report({ live: true, isLoggedOut: false, status });
          });
      } catch (error) {
        if (current.signal.reason === OTHER_USER) continue;
        // Each browser has its own message for a broken connection.
        why = error instanceof TypeError ? "it cannot be reached" : error.message;
        isUnknown ||= error.isUnknown;
        isLoggedOut = error.isLoggedOut;
        if (error.isUnknown && login) use(null);
      }
      if (!isResting) report({ live: false, why, isUnknown, isLoggedOut });
      // Without a login, a retry would fail again.
      await new Promise(done => {
        wake = done;
        if (!isUnknown) setTimeout(done, AGAIN[Math.min(failures++, AGAIN.length - 1)]);
      });
    }
  };

  const use = (next, isOut = false) => {
    const before = login;
    const isOther = next?.user !== before?.user;
    login = next;
    clearTimeout(renewal);
    if (login) renewal = setTimeout(renew, login.ttl_ms / 3);
    report({ login, isOut });
    if (isOther) current?.abort(OTHER_USER);
    wake();
    // Copies of the token must stop working, too. `keepalive` sends this even if the page closes.
    if (isOut && before) call("access:logout", before, { keepalive: true }).catch(() => {});
  };

  const call = (name, { token }, more) =>
    fetch(new URL(`v1/${name}`, root), {
      method: "POST",
      headers: { "content-type": "application/json", authorization: `Bearer ${token}` },
      body: "{}",
      signal: AbortSignal.timeout(SILENCE),
      ...more,
    });

  const renew = async () => {
    const before = login;
    const answer = await call("access:login", before).catch(() => null);
    const renewed = answer?.ok && (await answer.json().catch(() => null));
    if (login !== before) return;
    if (renewed) use({ ...before, ...renewed });
    else if (answer?.status === 401) use(null);
    else renewal = setTimeout(renew, RENEW_AGAIN);
  };

  if (login) use(login);
  run();
  return {
    use,
    /** The member refused this token. If there is a newer one, the page gets that. */
    refused: token => (login?.token === token ? use(null) : report({ login })),
    /** Ends the stream while the page is hidden. */
    rest(isHidden) {
      isResting = isHidden;
      if (isHidden) current.abort();
      else wake();
    },
  };
}

const bearer = login => (login ? { authorization: `Bearer ${login.token}` } : {});

/** Reads lines of JSON until the stream ends or is silent for too long. */
async function listen(root, login, control, onStatus) {
  let timer;
  const wait = () => {
    clearTimeout(timer);
    timer = setTimeout(() => control.abort(new Error(`it has sent nothing for ${SILENCE / 1_000} s`)), SILENCE);
  };
  wait();
  try {
    const answer = await fetch(new URL("v1/status:watch", root), {
      signal: control.signal,
      cache: "no-store",
      redirect: "manual",
      headers: bearer(login),
    });
    if (!answer.ok) throw await refusal(answer);
    const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
    for (let text = ""; ;) {
      const { value, done } = await reader.read();
      if (done) return;
      wait();
      if (!(text + value).startsWith("{")) throw foreign(answer);
      const lines = (text + value).split("\n");
      text = lines.pop();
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

async function refusal(answer) {
  const text = await answer.text();
  try {
    return problem(JSON.parse(text));
  } catch {
    return foreign(answer);
  }
}

const foreign = answer =>
  Object.assign(new Error(`status ${answer.status} from something between this page and the member`), {
    isLoggedOut: isLogin(answer),
  });

if (typeof SharedWorkerGlobalScope !== "undefined") {
  const pages = new Set();
  let member;
  let newest;
  let newestAt;
  const report = news => {
    if (news.status) newestAt = performance.now();
    newest = { ...newest, ...news };
    for (const page of pages) page.postMessage(news);
  };
  onconnect = ({ ports: [page] }) => {
    const calls = {
      /** From a new or restored page, which may have kept its login. */
      hello(login) {
        member ??= follow(new URL("../../", self.location), report, login);
        pages.add(page);
        page.postMessage({ login: null, ...newest, age_ms: performance.now() - newestAt });
      },
      bye: () => pages.delete(page),
      use: (login, isOut) => member.use(login, isOut),
      refused: token => member.refused(token),
    };
    page.onmessage = ({ data: [call, ...values] }) => calls[call](...values);
  };
}

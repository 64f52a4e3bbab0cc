// Locks: who holds each one, what the holder publishes, and who waits for whom.

import {
  copied,
  count,
  exactly,
  facts,
  h,
  left,
  link,
  now,
  several,
  since,
  size,
  state,
  table,
  valueSize,
  verb,
  when,
} from "./dom.js";
import { lanes } from "./lanes.js";
import { REASON, button, command, drawReply, shell } from "./question.js";
import { all, get, together } from "./server.js";
import { counted, filter, lease, listed, to, top } from "./lists.js";
import { secret } from "./work.js";

export const title = "Locks";

/** Locks in the graph: those with the longest waits. */
const GRAPH_MAX = 40;

export async function load({ prefix = "", after = "" }) {
  const { locks, waited } = await together({
    locks: all("locks", { prefix, after }),
    // Even from beyond the end of a list that was cut.
    waited: all("locks", { prefix, waited: true }),
  });
  const longest = (waited.rows ?? []).sort((a, b) => b.waited_ms - a.waited_ms).slice(0, GRAPH_MAX);
  // A lock may have become free meanwhile.
  const details = await Promise.all(
    longest.map(lock => get("locks", { name: lock.name, events_limit: 1 }).catch(() => null)),
  );
  return { locks, waits: details.filter(Boolean).map(reply => reply.lock) };
}

/** Describes a session so that people find the program: its host, command and user, if known. */
function description({ session_name: name, metadata = {}, session, owner_id: owner = "" }) {
  const program = metadata.command ?? name;
  // Clients use the process as the owner, with a random part for each lock.
  const process = owner.replace(/(^|\/)[0-9a-f-]{16,}$/, "");
  const parts = [metadata.host, program, process === owner ? owner : null, metadata.user].filter(Boolean);
  return [...new Set(parts)].join(" · ") || process || `session …${String(session).slice(-4)}`;
}

const COMMAND_MAX = 60;

/** A link to a session: its host in bold without the domain, and its command without directories. */
export function holder(who) {
  const title = description(who);
  const [host, ...rest] = title.split(" · ");
  const program = rest.map(part => ` · ${part.replace(/(^|\s)\/\S*\/(?=\S)/g, (_, space) => space && " …/")}`).join("");
  const name = host === who.metadata?.host ? host.replace(/\.[a-z].*/i, "") : host;
  const short = program.length > COMMAND_MAX ? `${program.slice(0, COMMAND_MAX)}…` : program;
  return link("session", who.session, [h("strong", {}, name), short], { class: "holder", title });
}

const VALUE_MAX = 80;

/**
 * What a holder publishes, such as the address of a leader. Of a long value only the size is shown.
 */
const published = ({ value, value_bytes: bytes }) =>
  value.length <= VALUE_MAX && !bytes ? value : size(valueSize(value, bytes));

export function draw({ locks, waits }, where) {
  const first = lock => lock.holders[0];
  const age = lock => Number(first(lock)?.held_ms ?? 0);
  return [
    top(title, filter(where, "Names that begin with")),
    drawReply(locks, found => [
      listed("locks", where, {
        id: "locks",
        label: "Locks",
        ...found,
        age,
        waiters: "waiter_count",
        states: lock => [
          Number(lock.waiter_count) ? ["waiting", "waited for"] : ["held", "held"],
          lock.should_yield && ["waiting", "should yield"],
        ],
        key: lock => lock.name,
        columns: [
          ["Lock", lock => link("lock", lock.name)],
          [
            "Held by",
            lock => [
              first(lock) ? holder(first(lock)) : "",
              Number(lock.holder_count) > 1 ? ` and ${count(lock.holder_count - 1)} more` : "",
            ],
          ],
          ["Value", lock => first(lock) && published(first(lock)), "less"],
          ["For", lock => first(lock) && since(first(lock).held_ms), null, age],
          ["Lease", lock => lease(first(lock)?.remaining_ms), "less"],
          ["Token", lock => first(lock) && copied(first(lock).token), "less"],
          counted("Waiting", "waiter_count"),
        ],
        empty: [
          h("p", {}, "No lock is held. Try:"),
          shell(command("lock", [], ["demo", "sleep", "30"])),
          h("p", {}, "Or let one of several programs lead, and publish its address:"),
          shell(command("elect", ["--value", "10.0.0.4:8080"], ["leader", "sleep", "30"])),
        ],
      }),
    ]),
    waits.length ? [h("h2", {}, "Who waits for whom"), graph(waits)] : null,
  ];
}

/**
 * A tree of sessions, each below the session that it waits for. If it waits for two, it is below
 * both.
 */
function graph(waits) {
  const below = new Map();
  const waiting = new Set();
  for (const lock of waits) {
    for (const holder of lock.holders.slice(0, 1)) {
      for (const waiter of lock.waiters) {
        below.set(holder.session, [...(below.get(holder.session) ?? []), { lock, who: waiter }]);
        waiting.add(waiter.session);
      }
    }
  }
  const drawn = new Set();
  const node = (who, lock, above) => {
    drawn.add(who.session);
    return h(
      "li",
      { key: `${who.session} ${lock?.name}` },
      holder(who),
      lock ? [" waits for ", link("lock", lock.name), others(lock)] : null,
      above.includes(who.session)
        ? [" ", state("wrong", "deadlock: they wait for each other")]
        : h(
            "ul",
            {},
            (below.get(who.session) ?? []).map(next => node(next.who, next.lock, [...above, who.session])),
          ),
    );
  };
  const holders = waits.flatMap(lock => lock.holders.slice(0, 1));
  // In a deadlock every holder waits, so the tree can begin with any of them.
  const roots = [...holders.filter(who => !waiting.has(who.session)), ...holders];
  return h(
    "ul",
    { class: "graph" },
    roots.map(who => (drawn.has(who.session) ? null : node(who, null, []))),
  );
}

const others = ({ holder_count: holders }) =>
  Number(holders) > 1 ? `, which ${several(holders - 1, "other")} ${verb(holders - 1, "hold")} too` : "";

const ENDS = { released: "done", lost: "wrong", "force-released": "wrong" };
export const eventState = ({ kind }) => state(ENDS[kind] ?? (kind === "granted" ? "held" : "plain"), kind);
/** How many earlier holders and waiters the timeline shows. */
const ENDED_MAX = 8;
const WAITERS_MAX = 8;

function history(lock) {
  const rows = new Map();
  // Holders and waiters have more details than events.
  const known = new Map([...lock.holders, ...lock.waiters].map(who => [who.session, who]));
  const row = who => {
    if (!rows.has(who.session))
      rows.set(who.session, { key: who.session, name: holder(known.get(who.session) ?? who), bars: [], marks: [] });
    return rows.get(who.session);
  };
  for (const event of lock.events.filter(event => event.kind in ENDS).slice(-ENDED_MAX)) {
    const ended = Math.max(0, now() - event.unix_ms);
    row(event).bars.push({
      from: ended + Number(event.after_ms),
      to: ended,
      tone: ENDS[event.kind],
      text: event.token,
    });
    if (event.kind !== "released") row(event).marks.push({ at: ended, tone: "wrong", text: event.kind });
  }
  for (const one of lock.holders)
    row(one).bars.push({ from: Number(one.held_ms), to: 0, tone: "held", text: `token ${one.token}` });
  for (const one of lock.waiters.slice(0, WAITERS_MAX))
    row(one).bars.push({ from: Number(one.waited_ms), to: 0, tone: "waiting", text: "waiting" });
  return lanes([...rows.values()], `Who held ${lock.name} when`);
}

/** The question "who held it at this time", and its response. `where.at` is a local minute. */
function heldAt({ events, holders }, where) {
  const from = new Date(where.at).getTime();
  const grants = new Map(events.filter(one => one.kind === "granted").map(one => [one.token, Number(one.unix_ms)]));
  // The grant may no longer be in the history.
  const hold = (who, end, ms) => ({ who, begin: grants.get(who.token) ?? end - ms, end });
  const holds = [
    ...events.filter(one => one.kind in ENDS).map(one => hold(one, Number(one.unix_ms), one.after_ms)),
    ...holders.filter(one => one.depth).map(one => hold(one, now(), one.held_ms)),
  ];
  const found = holds.filter(({ begin, end }) => begin < from + 60_000 && end >= from);
  const oldest = Number(events[0]?.unix_ms ?? now());
  const line = ({ who, begin, end }) =>
    h(
      "p",
      {},
      [holder(who), ` with token ${who.token}, from `, when(begin)],
      who.kind ? [" to ", when(end), " ", eventState(who), " ", who.detail] : " until now",
    );
  const onchange = ({ target }) => location.replace(to(where, { at: (target.given = target.value) }));
  const input = h("input", { type: "datetime-local", "data-keep": true, value: where.at ?? "", onchange });
  const none = from > now() ? "That is in the future." : from >= oldest ? "No one held it in that minute." : null;
  const cut = `The history begins at ${exactly(oldest)}. A lock keeps its newest 128 events, for up to seven days.`;
  return h(
    "section",
    { key: "held-at", id: "held-at", class: "card" },
    h("label", { class: "filter" }, "Who held it at", input),
    from ? [found.length ? found.map(line) : h("p", {}, none), from < oldest && h("p", { class: "quiet" }, cut)] : null,
  );
}

const lock = {
  title: "Lock",
  load: ({ name }) => get("locks", { name }),
  draw({ lock }, where) {
    const [first] = lock.holders;
    const release = holder =>
      button("Force release", {
        title: `Take ${lock.name} away from its holder?`,
        go: "Force release",
        harmful: true,
        says: "The next waiter gets the lock immediately. The old holder may continue to work: only a check of its token stops its writes.",
        fields: { reason: REASON },
        call: "locks:force-release",
        message: ({ reason }) => ({
          name: lock.name,
          expected_token: holder.token,
          session: lock.holders.length > 1 ? holder.session : undefined,
          reason,
        }),
        shell: ({ reason }) =>
          command("lock", ["--force-release", "--token", holder.token, "--reason", reason || "…"], [lock.name]),
      });
    return [
      h(
        "p",
        { class: "lead" },
        first
          ? [
              holder(first),
              " holds it for ",
              since(first.held_ms),
              others(lock),
              ". ",
              Number(lock.waiter_count)
                ? `${several(lock.waiter_count, "caller")} ${verb(lock.waiter_count, "wait")}.`
                : "No one is waiting.",
            ]
          : "This lock is free.",
      ),
      lock.events.length || first ? history(lock) : null,
      lock.holders.map(one =>
        h(
          "section",
          { key: `${one.session} ${one.token}`, class: "card" },
          facts([
            ["Token", copied(one.token)],
            ["Lease", lease(one.remaining_ms)],
            ["Session", link("session", one.session)],
            ...Object.entries(one.metadata),
            ["Slots", one.slots.join(", ")],
            ["Value", published(one) === one.value ? one.value : secret(one.value, one.value_bytes)],
            ["Priority", one.priority || ""],
            ["Should yield", lock.should_yield && "a waiter has a higher priority"],
          ]),
          release(one),
        ),
      ),
      Number(lock.waiter_count)
        ? [
            h("h3", {}, "Waiting, in this order"),
            table({
              id: "waiters",
              label: "Waiting",
              rows: lock.waiters,
              key: waiter => `${waiter.session} ${waiter.owner_id}`,
              columns: [
                ["Who", holder],
                ["Position", waiter => waiter.position],
                ["Priority", waiter => waiter.priority || ""],
                ["For", waiter => since(waiter.waited_ms)],
                ["Gives up", waiter => (Number(waiter.wait_left_ms) ? left(waiter.wait_left_ms) : "")],
              ],
              empty: "",
            }),
          ]
        : null,
      h("h3", {}, "History"),
      heldAt(lock, where),
      table({
        id: "lock-events",
        label: "History",
        rows: [...lock.events].reverse(),
        key: event => `${event.token} ${event.kind} ${event.session} ${event.detail}`,
        columns: [
          ["When", event => when(event.unix_ms)],
          ["What", eventState],
          ["Token", event => copied(event.token)],
          ["Who", holder],
          ["Why", event => event.detail],
        ],
        empty: "No events in the last seven days.",
      }),
      shell(command("lock", ["--show"], [lock.name])),
    ];
  },
};

export const things = { lock };

// Locks: who holds each one, what the holder publishes, and who waits for whom.
//
// The list includes the locks of etcd, ZooKeeper and Consul clients. Those have no history, and
// only the end of the holder's session frees them. They are often elections, so their waiters are
// not highlighted, and they are not in the wait graph: two leaders that are each other's standby
// would look like a deadlock.

import {
  copyButton,
  count,
  exactTime,
  facts,
  h,
  left,
  link,
  now,
  plural,
  since,
  size,
  state,
  table,
  valueSize,
  verb,
  when,
} from "./dom.js";
import { lanes } from "./lanes.js";
import { REASON, button, command, drawResponse, shell } from "./dialog.js";
import { mayReadAll } from "./permissions.js";
import { all, get, list, readLists } from "./server.js";
import { numberColumn, filter, lease, namedList, to, top } from "./lists.js";
import { secret } from "./work.js";

export const title = "Locks";

/** For each protocol: its display name, and the kind of its locks' details view. */
export const PROTOCOLS = {
  TENURE: { title: "Tenure", kind: "lock" },
  ETCD: { title: "etcd", kind: "etcd-lock" },
  ZOOKEEPER: { title: "ZooKeeper", kind: "zookeeper-lock" },
  CONSUL: { title: "Consul", kind: "consul-lock" },
};

// A member of an older release does not send the protocol.
export const lockKind = ({ protocol = "TENURE" }) => PROTOCOLS[protocol].kind;
export const isNative = (lock) => lockKind(lock) === "lock";
export const lockLink = (lock) => link(lockKind(lock), lock.name);

/** The lock with this protocol and name, with its first waiters. Undefined if it is free. */
export const findLock = async (protocol, name) =>
  (await list("locks", { name })).locks.find((lock) => lock.protocol === protocol && lock.name === name);

/** Consul clients wait by polling, so the member cannot count them. */
const waiterCount = (lock) => (lock.protocol === "CONSUL" ? NaN : Number(lock.waiter_count));

/** The maximum number of locks in the wait graph. Locks with the longest waits are chosen. */
const GRAPH_MAX = 40;

export async function load({ prefix = "", after = "" }) {
  const { locks, waited } = await readLists({
    locks: all("locks", { prefix, after }),
    // A separate query, so that contended locks are found even if the main list is truncated.
    waited: all("locks", { prefix, waited: true }),
  });

  // The wait graph needs the waiters of each lock.
  const longest = (waited.rows ?? [])
    .filter(isNative)
    .sort((a, b) => b.waited_ms - a.waited_ms)
    .slice(0, GRAPH_MAX);
  // Ignore failed reads: a lock may have been released since the list was read.
  const details = await Promise.all(
    longest.map((lock) => get("locks", { name: lock.name, events_limit: 1 }).catch(() => null)),
  );
  return { locks, waits: details.filter(Boolean).map((reply) => reply.lock) };
}

/**
 * Describes a session by its host, command and user, if known, so that users can find the program.
 */
function describeSession({ session_name: name, metadata = {}, session, owner_id: owner = "" }) {
  const program = metadata.command ?? name;
  // Clients build the owner id from the process and a random suffix for each lock. Strip the
  // suffix.
  const process = owner.replace(/(^|\/)[0-9a-f-]{16,}$/, "");
  const parts = [metadata.host, program, process === owner ? owner : null, metadata.user].filter(Boolean);
  return [...new Set(parts)].join(" · ") || process || `session …${String(session).slice(-4)}`;
}

/**
 * Names a client of another protocol as briefly as possible, because the protocol is shown beside
 * it. Its owner id is a key or a path, which does not describe it.
 */
function recipeClient(owner, { protocol }) {
  const leaseName = protocol === "ETCD" && !owner.metadata.host ? `lease ${BigInt(owner.session).toString(16)}` : "";
  return { ...owner, owner_id: "", session_name: owner.session_name.replace(/^zookeeper /, "") || leaseName };
}

const COMMAND_MAX = 60;

/** A link to a session: its host in bold without the domain, and its command without the path. */
export function holder(owner, lock = {}) {
  const title = describeSession(isNative(lock) ? owner : recipeClient(owner, lock));
  const [host, ...rest] = title.split(" · ");
  const program = rest
    .map((part) => ` · ${part.replace(/(^|\s)\/\S*\/(?=\S)/g, (_, space) => space && " …/")}`)
    .join("");
  const name = host === owner.metadata?.host ? host.replace(/\.[a-z].*/i, "") : host;
  const short = program.length > COMMAND_MAX ? `${program.slice(0, COMMAND_MAX)}…` : program;
  return link("session", owner.session, [h("strong", {}, name), short], { class: "holder", title });
}

const VALUE_MAX = 80;

/**
 * The value that a holder publishes, such as a leader's address, or only its size if it is long.
 */
const published = ({ value, value_bytes: bytes }) =>
  value.length <= VALUE_MAX && !bytes ? value : size(valueSize(value, bytes));

const protocolTitle = ({ protocol = "TENURE" }) => PROTOCOLS[protocol].title;

export function draw({ locks, waits }, route) {
  const first = (lock) => lock.holders[0];
  const age = (lock) => Number(first(lock)?.held_ms ?? 0);
  const [, drawWaiters] = numberColumn("Waiting", "waiter_count");
  const seesOthers = ["keys", "nodes"].every((kind) => mayReadAll(kind, route.prefix));

  return [
    top(title, filter(route, "Names that begin with")),
    drawResponse(locks, (found) => [
      namedList("locks", route, {
        id: "locks",
        label: "Locks",
        ...found,
        age,
        waiters: waiterCount,
        states: (lock) => [
          Number(lock.waiter_count) ? [isNative(lock) ? "waiting" : "held", "has waiters"] : ["held", "held"],
          lock.should_yield && ["waiting", "should yield"],
        ],
        key: (lock) => `${lock.protocol} ${lock.name}`,
        columns: [
          ["Lock", lockLink],
          ...(found.rows.every(isNative) ? [] : [["Protocol", protocolTitle, null, protocolTitle]]),
          [
            "Held by",
            (lock) => [
              first(lock) ? holder(first(lock), lock) : "",
              Number(lock.holder_count) > 1 ? ` and ${count(lock.holder_count - 1)} more` : "",
            ],
          ],
          ["Value", (lock) => first(lock) && published(first(lock)), "less"],
          ["Held for", (lock) => first(lock) && since(first(lock).held_ms), null, age],
          ["Lease", (lock) => lease(first(lock)?.remaining_ms), "less"],
          ["Token", (lock) => first(lock) && copyButton(first(lock).token), "less"],
          [
            "Waiting",
            (lock) => (Number.isNaN(waiterCount(lock)) ? h("small", {}, "unknown") : drawWaiters(lock)),
            null,
            "waiter_count",
          ],
        ],
        empty: [
          h("p", {}, seesOthers ? "No lock is held. Try:" : "You can see no held locks. Try:"),
          shell(command("lock", [], ["demo", "sleep", "30"])),
          h("p", {}, "Or elect a leader, and publish its address:"),
          shell(command("elect", ["--value", "10.0.0.4:8080"], ["leader", "sleep", "30"])),
        ],
      }),
      !seesOthers &&
        h(
          "p",
          { class: "hidden" },
          "Locks of etcd, Consul and ZooKeeper clients are listed only if you can read their keys or znodes.",
        ),
    ]),

    waits.length ? [h("h2", {}, "Who waits for whom"), graph(waits)] : null,
  ];
}

/**
 * A tree in which each session appears below the session that it waits for. A session that waits
 * for two appears below both.
 */
function graph(waits) {
  // For each session, collect the waiters of the locks whose first holder it is.
  const waitersOf = new Map();
  const waiting = new Set();
  for (const lock of waits) {
    for (const holder of lock.holders.slice(0, 1)) {
      for (const waiter of lock.waiters) {
        waitersOf.set(holder.session, [...(waitersOf.get(holder.session) ?? []), { lock, owner: waiter }]);
        waiting.add(waiter.session);
      }
    }
  }

  // `above` has the sessions on the path from the root. Meeting one of them again is a deadlock.
  const drawn = new Set();
  const node = (owner, lock, above) => {
    drawn.add(owner.session);
    return h(
      "li",
      { key: `${owner.session} ${lock?.name}` },
      holder(owner),
      lock ? [" waits for ", link("lock", lock.name), others(lock)] : null,
      above.includes(owner.session)
        ? [" ", state("wrong", "deadlock: they wait for each other")]
        : h(
            "ul",
            {},
            (waitersOf.get(owner.session) ?? []).map((next) => node(next.owner, next.lock, [...above, owner.session])),
          ),
    );
  };

  const holders = waits.flatMap((lock) => lock.holders.slice(0, 1));
  // In a deadlock every holder waits, so the tree can begin with any of them.
  const roots = [...holders.filter((owner) => !waiting.has(owner.session)), ...holders];
  return h(
    "ul",
    { class: "graph" },
    roots.map((owner) => (drawn.has(owner.session) ? null : node(owner, null, []))),
  );
}

const others = ({ holder_count: holders }) =>
  Number(holders) > 1 ? `, shared with ${plural(holders - 1, "other holder")}` : "";

const ENDS = { released: "done", lost: "wrong", "force-released": "wrong" };
export const eventState = ({ kind }) => state(ENDS[kind] ?? (kind === "granted" ? "held" : "plain"), kind);
/** How many earlier holders and waiters the timeline shows. */
const ENDED_MAX = 8;
const WAITERS_MAX = 8;

/** A timeline with one row per session: its past holds, its current hold, and its wait. */
function history(lock) {
  const rows = new Map();
  // Prefer current holders and waiters as the source of a row's label: they have more details than
  // events.
  const owners = new Map([...lock.holders, ...lock.waiters].map((owner) => [owner.session, owner]));
  const row = (owner) => {
    if (!rows.has(owner.session))
      rows.set(owner.session, {
        key: owner.session,
        name: holder(owners.get(owner.session) ?? owner, lock),
        bars: [],
        marks: [],
      });
    return rows.get(owner.session);
  };

  for (const event of lock.events.filter((event) => event.kind in ENDS).slice(-ENDED_MAX)) {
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

/** A form that finds who held the lock at a given time. `route.at` is a minute in local time. */
function heldAt({ events, holders }, route) {
  const from = new Date(route.at).getTime();
  const grants = new Map(events.filter((one) => one.kind === "granted").map((one) => [one.token, Number(one.unix_ms)]));
  // If the grant event is no longer in the history, derive its time from the hold's duration.
  const hold = (owner, end, ms) => ({ owner, begin: grants.get(owner.token) ?? end - ms, end });
  const holds = [
    ...events.filter((one) => one.kind in ENDS).map((one) => hold(one, Number(one.unix_ms), one.after_ms)),
    ...holders.filter((one) => one.depth).map((one) => hold(one, now(), one.held_ms)),
  ];

  const found = holds.filter(({ begin, end }) => begin < from + 60_000 && end >= from);
  const oldest = Number(events[0]?.unix_ms ?? now());
  const line = ({ owner, begin, end }) =>
    h(
      "p",
      {},
      [holder(owner), ` with token ${owner.token}, from `, when(begin)],
      owner.kind ? [" to ", when(end), " ", eventState(owner), " ", owner.detail] : " until now",
    );

  const onchange = ({ target }) => {
    target.given = target.value;
    location.replace(to(route, { at: target.value }));
  };
  const input = h("input", { type: "datetime-local", "data-keep": true, value: route.at ?? "", onchange });

  // Before the oldest event, finding no holder does not prove that there was none.
  let none = null;
  if (from > now()) none = "That is in the future.";
  else if (from >= oldest) none = "No one held it in that minute.";
  const cut = `The history begins at ${exactTime(oldest)}. A lock keeps its newest 128 events, for up to seven days.`;

  return h(
    "section",
    { key: "held-at", id: "held-at", class: "card" },
    h("label", { class: "filter" }, "Who held it at", input),
    from ? [found.length ? found.map(line) : h("p", {}, none), from < oldest && h("p", { class: "quiet" }, cut)] : null,
  );
}

function summary(lock) {
  const [first] = lock.holders;
  if (!first) return h("p", { class: "lead" }, "This lock is free.");

  const number = waiterCount(lock);
  let waiters = "No one is waiting.";
  if (Number.isNaN(number)) waiters = "Consul clients do not report that they are waiting.";
  else if (number) waiters = `${plural(number, "caller")} ${verb(number, "are", "is")} waiting.`;

  const held = ["Held by ", holder(first, lock), " for ", since(first.held_ms), others(lock), ". "];
  return h("p", { class: "lead" }, held, waiters);
}

const holderValue = (one) => (published(one) === one.value ? one.value : secret(one.value, one.value_bytes));

const lock = {
  title: "Lock",
  load: ({ name }) => get("locks", { name }),
  draw({ lock }, route) {
    const [first] = lock.holders;
    const release = (holder) =>
      button("Force release", {
        title: `Take ${lock.name} away from its holder?`,
        confirmLabel: "Force release",
        harmful: true,
        description:
          "The next waiter gets the lock immediately. The old holder may keep running, and only a token check stops its writes.",
        fields: { reason: REASON },
        call: "locks:force-release",
        message: ({ reason }) => ({
          name: lock.name,
          expected_token: holder.token,
          session: lock.holders.length > 1 ? holder.session : undefined,
          reason,
        }),
        shell: ({ reason }) =>
          command("lock release", ["--token", holder.token, "--reason", reason || "…"], [lock.name]),
      });

    return [
      summary(lock),
      lock.events.length || first ? history(lock) : null,

      lock.holders.map((one) =>
        h(
          "section",
          { key: `${one.session} ${one.token}`, class: "card" },
          facts([
            ["Token", copyButton(one.token)],
            ["Lease", lease(one.remaining_ms)],
            ["Session", link("session", one.session)],
            ...Object.entries(one.metadata),
            ["Slots", one.slots.join(", ")],
            ["Value", holderValue(one)],
            ["Priority", one.priority || ""],
            ["Should yield", lock.should_yield && "a waiter has a higher priority"],
          ]),
          release(one),
        ),
      ),

      Number(lock.waiter_count)
        ? [
            h("h3", {}, "Waiters, in order"),
            table({
              id: "waiters",
              label: "Waiting",
              rows: lock.waiters,
              key: (waiter) => `${waiter.session} ${waiter.owner_id}`,
              columns: [
                ["Waiter", holder],
                ["Position", (waiter) => waiter.position],
                ["Priority", (waiter) => waiter.priority || ""],
                ["Waiting for", (waiter) => since(waiter.waited_ms)],
                ["Gives up", (waiter) => (Number(waiter.wait_remaining_ms) ? left(waiter.wait_remaining_ms) : "")],
              ],
            }),
          ]
        : null,

      h("h3", {}, "History"),
      heldAt(lock, route),
      table({
        id: "lock-events",
        label: "History",
        rows: [...lock.events].reverse(),
        key: (event) => `${event.token} ${event.kind} ${event.session} ${event.detail}`,
        columns: [
          ["When", (event) => when(event.unix_ms)],
          ["What", eventState],
          ["Token", (event) => copyButton(event.token)],
          ["Who", holder],
          ["Reason", (event) => event.detail],
        ],
        empty: "No events in the last seven days.",
      }),
      shell(command("lock get", [], [lock.name])),
    ];
  },
};

/** The details view for a lock of another protocol, whose holders are objects of this `kind`. */
const recipeLock = (protocol, objectTitle, kind) => ({
  title: `${PROTOCOLS[protocol].title} lock`,
  load: async ({ name }) => ({ lock: await findLock(protocol, name) }),
  draw({ lock }, { name }) {
    if (!lock) {
      const isVisible = mayReadAll(kind === "node" ? "nodes" : "keys", name);
      // A znode's ACL can hide a lock from any user.
      const text = isVisible && kind !== "node" ? "This lock is free." : "This lock is free, or you may not see it.";
      return h("p", { class: "lead" }, text);
    }

    const object = (owner) => link(kind, owner.owner_id);
    return [
      summary(lock),
      lock.holders.map((one) =>
        h(
          "section",
          { key: one.owner_id, class: "card" },
          facts([
            ["Token", copyButton(one.token)],
            ["Lease", lease(one.remaining_ms)],
            ["Session", link("session", one.session)],
            ...Object.entries(one.metadata),
            [objectTitle, object(one)],
            ["Value", holderValue(one)],
          ]),
        ),
      ),
      h("p", { class: "quiet" }, "To free this lock, open its holder's session and end it."),

      lock.waiters.length
        ? [
            h("h3", {}, "Waiters, in order"),
            table({
              id: "waiters",
              label: "Waiting",
              rows: lock.waiters,
              key: (waiter) => waiter.owner_id,
              columns: [
                ["Waiter", (waiter) => holder(waiter, lock)],
                ["Position", (waiter) => waiter.position],
                ["Waiting for", (waiter) => since(waiter.waited_ms)],
                [objectTitle, object],
              ],
            }),
          ]
        : null,
    ];
  },
});

export const detailViews = {
  lock,
  "etcd-lock": recipeLock("ETCD", "Key", "key"),
  "zookeeper-lock": recipeLock("ZOOKEEPER", "Znode", "node"),
  "consul-lock": recipeLock("CONSUL", "Key", "consul-key"),
};

// The Cluster section: members, backups, client sessions, the APIs on this port, and users.

import { button, command, drawResponse, shell } from "./dialog.js";
import { copyButton, count, facts, h, link, plural, since, size, span, state, table, when, withCode } from "./dom.js";
import { lease, namedList, numberColumn, tab, to, top } from "./lists.js";
import { PROTOCOLS, findLock, isNative, lockLink, metadataFacts, withoutHost } from "./locks.js";
import { isRoot } from "./permissions.js";
import { all, cluster, get, isUp } from "./server.js";
import * as users from "./users.js";

export const title = "Cluster";

/**
 * Members come from the status stream, so they are displayed even if the sessions cannot be read.
 */
export async function load({ part, after }) {
  if (part === "users") return { of: await users.load() };
  return { sessions: await all("sessions", { after }).catch((error) => error) };
}

const PARTS = [
  ["", "Members and sessions"],
  ["users", "Users and namespaces"],
];

function health(member, status) {
  // The status is as old as the last response of this page's member.
  if (!cluster.live) return member.id === status.member_id ? state("wrong", "no response") : state("plain", "unknown");
  if (member.id !== status.member_id && !member.connected && !member.synced) return state("wrong", "down");
  const texts = status.health.problems
    .filter((problem) => problem.member === member.name)
    .map((problem) => problem.text);
  return texts.length ? state("wrong", withCode(texts.join(". "))) : state("done", "up");
}

/** A backup's times are 0 until it has stored or verified something. */
function drawBackups(backups) {
  const time = (unixMs) => (Number(unixMs) > 0 ? when(unixMs) : "never");
  return [
    h("h2", {}, "Backups"),
    table({
      id: "backups",
      label: "Backups",
      rows: backups,
      key: (backup) => backup.name,
      columns: [
        ["Backup", (backup) => [h("strong", {}, backup.name), backup.awaited ? " (new work waits for it)" : ""]],
        [
          "Stored up to",
          (backup) => [time(backup.stored_unix_ms), " ", backup.error ? state("wrong", backup.error) : ""],
        ],
        ["Lag", (backup) => Number(backup.stored_unix_ms) > 0 && span(backup.lag_ms ?? 0)],
        [
          "Verified",
          (backup) =>
            backup.verification_error ? state("wrong", backup.verification_error) : time(backup.verified_unix_ms),
        ],
      ],
    }),
  ];
}

export function draw({ of, sessions }, route) {
  const links = PARTS.map(([part, text]) =>
    tab(to({ section: route.section, part }, {}), part === (route.part ?? ""), text),
  );
  const head = [top(title), h("p", { class: "tabs" }, links)];
  return [head, of === undefined ? drawMembers(sessions, route) : users.draw(of)];
}

function memberTable(status) {
  const members = [...(status?.members ?? [])].sort((a, b) => (a.name < b.name ? -1 : 1));
  const canLead = (member) => status.has_majority && !member.leader && member.role === "VOTER" && isUp(member);
  const leaderButton = (member) =>
    button("Make leader", {
      title: `Make ${member.name} the leader?`,
      confirmLabel: "Make leader",
      description: "Writes pause briefly.",
      call: "members:move-leader",
      message: () => ({ id: member.id }),
      shell: command("member move-leader", [], [member.name]),
    });

  return table({
    id: "members",
    label: "Members",
    rows: members,
    key: (member) => member.id,
    columns: [
      ["Member", (member) => [h("strong", {}, member.name), " ", member.leader ? state("held", "leader") : ""]],
      ["State", (member) => health(member, status)],
      ["Address", (member) => member.client_urls[0]],
      ["Behind by", (member) => member.lag !== undefined && plural(member.lag, "entry", "entries")],
      ["Memory", (member) => member.memory_used_bytes && size(member.memory_used_bytes)],
      ["Disk free", (member) => member.disk_free_bytes && size(member.disk_free_bytes)],
      ["Version", (member) => member.version],
      ["Action", (member) => canLead(member) && leaderButton(member)],
    ],
  });
}

function clusterFacts(status) {
  const consulKeys = isRoot() ? status.consul?.keys : 0;
  return facts([
    ["Term", status.raft_term],
    ["Revision", count(status.revision)],
    ["State", `${size(status.memory_used_bytes)} of ${size(status.memory_hard_limit_bytes)}`],
    ["On disk", size(status.db_bytes)],
    // The server reports the numbers of keys and watchers only to root.
    ["Keys", isRoot() && count(status.keys)],
    ["Consul keys", consulKeys > 0 && h("a", { href: "#data?part=consul" }, count(consulKeys))],
    ["Watchers", isRoot() && count(status.watchers)],
    ["This member", [status.name, ", up for ", since(status.uptime_ms)]],
    ["Upgrade", status.upgrade && withCode(status.upgrade)],
    [
      "Record store",
      status.stored_records && `${plural(status.stored_records, "old key")}, in no backup of the cluster`,
    ],
  ]);
}

function drawMembers(sessions, route) {
  const { status } = cluster;
  const zookeeper = status?.zookeeper;
  return [
    memberTable(status),
    status ? clusterFacts(status) : null,
    status?.backups?.length ? drawBackups(status.backups) : null,
    zookeeper
      ? [
          h("h2", {}, "ZooKeeper"),
          facts([
            ["Address", zookeeper.address || "none on this member"],
            ["Connections", isRoot() && count(zookeeper.connections)],
            ["Watches", isRoot() && count(zookeeper.watches)],
            ["Znodes", isRoot() && h("a", { href: "#data?part=nodes" }, count(zookeeper.nodes))],
          ]),
        ]
      : null,

    h("h2", {}, "Sessions"),
    drawResponse(sessions, (found) => [
      namedList("sessions", route, {
        id: "sessions",
        label: "Sessions",
        ...found,
        age: "age_ms",
        key: (session) => session.id,
        columns: [
          [
            "Session",
            (session) => link("session", session.id, withoutHost(session.name, session.metadata.host) || session.id),
            null,
            (session) => session.name,
          ],
          ["Host", (session) => h("strong", {}, session.metadata.host), null, (session) => session.metadata.host ?? ""],
          ["Process ID", (session) => session.metadata.pid, "less"],
          ["Age", (session) => since(session.age_ms), null, "age_ms"],
          ["Lease", (session) => lease(session.remaining_ms)],
          numberColumn("Owns", "owned_count"),
          ["Kind", (session) => session.lease && "etcd lease"],
        ],
        empty: "No client has a session.",
      }),
    ]),

    h("h2", {}, "APIs on this port"),
    h(
      "ul",
      {},
      h("li", {}, "the etcd API, for ", h("code", {}, "etcdctl"), " and all etcd clients"),
      h("li", {}, "the JSON API that this page uses, described by ", h("a", { href: "openapi.json" }, "openapi.json")),
      h(
        "li",
        {},
        h("a", { href: "metrics" }, "metrics"),
        " for Prometheus, ",
        h("a", { href: "readyz?verbose" }, "health"),
      ),
    ),
    h("p", {}, "See the problems that Tenure solves:"),
    shell("tenure tour"),
  ];
}

/**
 * For each kind of object that a session can own: its link type, and the verb if it is not "holds".
 * `pool/id` and `service/instance` link to the pool and the service.
 */
const OWNED = {
  KEY: ["key"],
  LOCK: ["lock"],
  LOCK_WAIT: ["lock", "waits for"],
  RESERVATION: ["pool", "holds units of"],
  RESERVATION_WAIT: ["pool", "waits for"],
  INSTANCE: ["service", "provides"],
  ZNODE: ["node"],
  CONSUL_KEY: ["consul-key"],
};

function owned({ kind, name, lock }) {
  if (lock) return lockLink(lock);
  const [of] = OWNED[kind];
  const whole = kind === "RESERVATION" || kind === "INSTANCE" ? name.slice(0, name.lastIndexOf("/")) : name;
  return link(of, whole, name);
}

/** The most keys and znodes of a session for which the page looks up a lock. */
const LOOKUPS_MAX = 50;
const NAMED_LOCKS_MAX = 5;

/** The protocol of the lock that a key or znode may belong to, judging by its name. */
function recipeOf({ kind, name }, session) {
  if (kind === "KEY" && name.endsWith(`/${BigInt(session.id).toString(16)}`)) return "ETCD";
  return kind === "ZNODE" && /[-_]\d{10}$/.test(name) ? "ZOOKEEPER" : null;
}

/** Reads a session. Objects that hold or wait for a lock get the fields `lock` and `isHeld`. */
async function loadSession({ name: id }) {
  const { session } = await get("sessions", { id, owned: true });

  // For native and Consul locks, the kind of the object already says that it is a held lock.
  for (const object of session.owned) {
    const protocol = { LOCK: "TENURE", CONSUL_KEY: "CONSUL" }[object.kind];
    if (protocol) Object.assign(object, { lock: { protocol, name: object.name }, isHeld: true });
  }

  // An etcd key or a znode may only look like part of a lock, so ask for the lock at its parent.
  const candidates = session.owned.filter((object) => recipeOf(object, session));
  const addLock = async (object) => {
    const lock = await findLock(recipeOf(object, session), object.name.slice(0, object.name.lastIndexOf("/")));
    if (!lock) return;
    const isOwn = (owner) => owner.owner_id === object.name;
    const holder = lock.holders.find(isOwn);
    if (holder || lock.waiters.some(isOwn))
      Object.assign(object, { lock, isHeld: Boolean(holder), token: holder?.token ?? "0" });
  };

  // The session can be shown and ended even if a lookup fails.
  const results = await Promise.allSettled(candidates.slice(0, LOOKUPS_MAX).map(addLock));
  const isComplete = candidates.length <= LOOKUPS_MAX && results.every(({ reason }) => !reason);
  return { session, isComplete: isComplete && session.owned.length >= session.owned_count };
}

/** A sentence that names the locks that a session loses when it ends. */
function lostLocks({ owned }, isComplete) {
  const held = owned.filter((object) => object.isHeld);
  const names = held.slice(0, NAMED_LOCKS_MAX).map(({ lock }, at) => [at ? ", " : "", h("code", {}, lock.name)]);
  const rest = held.length > NAMED_LOCKS_MAX ? ` and ${count(held.length - NAMED_LOCKS_MAX)} more` : "";
  return [
    held.length ? [`Ending the session releases ${plural(held.length, "lock")}: `, names, rest, ". "] : "",
    isComplete ? "" : "It may hold locks that are not shown here. ",
  ];
}

function ownedKind({ kind, lock }) {
  if (lock && !isNative(lock)) return `${PROTOCOLS[lock.protocol].title} lock`;
  return kind === "ZNODE" ? "znode" : OWNED[kind][0];
}

const session = {
  title: "Session",
  load: loadSession,
  draw({ session, isComplete }) {
    return [
      h("p", { class: "lead" }, session.name || "Unnamed session", ", alive for ", since(session.age_ms), "."),
      facts([
        ["ID", copyButton(session.id)],
        ["Token", copyButton(session.token)],
        ["Lease", lease(session.remaining_ms)],
        ...metadataFacts(session.metadata),
      ]),

      h("h3", {}, `Owns ${count(session.owned_count)}`),
      table({
        id: "owned",
        label: "Owned by the session",
        rows: [...session.owned].sort((a, b) => Boolean(b.lock) - Boolean(a.lock)),
        key: (object) => `${object.kind} ${object.name}`,
        columns: [
          ["Relation", (object) => (object.lock && !object.isHeld ? "waits for" : (OWNED[object.kind][1] ?? "holds"))],
          ["Name", owned],
          ["Kind", ownedKind],
          ["Token", (object) => object.token !== "0" && copyButton(object.token)],
        ],
        empty: Number(session.owned_count) ? "Nothing that you can see." : "Nothing.",
      }),

      h("p", { class: "quiet" }, lostLocks(session, isComplete)),
      button("End session", {
        title: `End the session ${session.name || session.id}?`,
        confirmLabel: "End session",
        harmful: true,
        closesDetails: true,
        description: [
          lostLocks(session, isComplete),
          "Its locks go to the next waiters, and its temporary keys are deleted. ",
          "The client finds out at its next renewal.",
        ],
        name: session.name,
        isPermitted: !session.read_only,
        call: "sessions:end",
        message: () => ({ id: session.id, token: session.token }),
        shell: command("session delete", ["--token", session.token], [session.id]),
      }),
    ];
  },
};

export const detailViews = { session, ...users.detailViews };

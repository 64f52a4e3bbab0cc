// The Cluster section: members, backups, client sessions, the APIs on this port, and users.

import { copyButton, count, facts, h, link, plural, since, size, span, state, table, when } from "./dom.js";
import { numberColumn, lease, namedList, tab, to, top } from "./lists.js";
import { button, command, drawResponse, shell } from "./dialog.js";
import { isRoot } from "./permissions.js";
import { all, cluster, get, isUp } from "./server.js";
import * as users from "./users.js";

export const title = "Cluster";

/**
 * Members come from the status stream, so they are displayed even if the sessions cannot be read.
 */
export async function load({ part, after }) {
  if (part === "users") return { of: await users.load() };
  return { sessions: await all("sessions", { after }).catch(error => error) };
}

const PARTS = [
  ["", "Members and sessions"],
  ["users", "Users and namespaces"],
];

function health(member, status) {
  if (member.id !== status.member_id && !member.connected && !member.synced) return state("wrong", "down");
  const texts = status.health.problems.filter(problem => problem.member === member.name).map(problem => problem.text);
  return texts.length ? state("wrong", texts.join(". ")) : state("done", "up");
}

/** A backup's times are 0 until it has stored or verified something. */
function drawBackups(backups) {
  const time = unixMs => (Number(unixMs) > 0 ? when(unixMs) : "never");
  return [
    h("h2", {}, "Backups"),
    table({
      id: "backups",
      label: "Backups",
      rows: backups,
      key: backup => backup.name,
      columns: [
        ["Backup", backup => h("strong", {}, backup.name)],
        ["Stored up to", backup => [time(backup.stored_unix_ms), " ", backup.error ? state("wrong", backup.error) : ""]],
        ["Lag", backup => Number(backup.stored_unix_ms) > 0 && span(backup.lag_ms ?? 0)],
        [
          "Verified",
          backup =>
            backup.verification_error ? state("wrong", backup.verification_error) : time(backup.verified_unix_ms),
        ],
      ],
      empty: "",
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

function drawMembers(sessions, route) {
  const { status } = cluster;
  const members = [...(status?.members ?? [])].sort((a, b) => (a.name < b.name ? -1 : 1));
  const zookeeper = status?.zookeeper;
  const lead = member =>
    button("Make leader", {
      title: `Make ${member.name} the leader?`,
      confirmLabel: "Make leader",
      description: "Writes pause briefly.",
      call: "members:move-leader",
      message: () => ({ id: member.id }),
      shell: command("member move-leader", [], [member.name]),
    });
  return [
    table({
      id: "members",
      label: "Members",
      rows: members,
      key: member => member.id,
      columns: [
        ["Member", member => [h("strong", {}, member.name), " ", member.leader ? state("held", "leader") : ""]],
        ["State", member => health(member, status)],
        ["Address", member => member.client_urls[0]],
        ["Behind by", member => member.lag !== undefined && plural(member.lag, "entry", "entries")],
        ["Memory", member => member.memory_used_bytes && size(member.memory_used_bytes)],
        ["Disk free", member => member.disk_free_bytes && size(member.disk_free_bytes)],
        ["Version", member => member.version],
        [
          "Action",
          member => status.has_majority && !member.leader && member.role === "VOTER" && isUp(member) && lead(member),
        ],
      ],
      empty: "",
    }),
    status
      ? facts([
          ["Term", status.raft_term],
          ["Revision", count(status.revision)],
          ["State", `${size(status.memory_used_bytes)} of ${size(status.memory_hard_limit_bytes)}`],
          ["On disk", size(status.db_bytes)],
          // The server reports the numbers of keys and watchers only to root.
          ["Keys", isRoot() && count(status.keys)],
          ["Consul keys", isRoot() && Number(status.consul?.keys) > 0 && count(status.consul.keys)],
          ["Watchers", isRoot() && count(status.watchers)],
          ["This member", [status.name, ", up for ", since(status.uptime_ms)]],
          ["Upgrade", status.upgrade],
        ])
      : null,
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
    drawResponse(sessions, found => [
      namedList("sessions", route, {
        id: "sessions",
        label: "Sessions",
        ...found,
        age: "age_ms",
        key: session => session.id,
        columns: [
          [
            "Session",
            session => link("session", session.id, session.name || session.id),
            null,
            session => session.name,
          ],
          ["Host", session => h("strong", {}, session.metadata.host), null, session => session.metadata.host ?? ""],
          ["Age", session => since(session.age_ms), null, "age_ms"],
          ["Lease", session => lease(session.remaining_ms)],
          numberColumn("Owns", "owned_count"),
          ["Kind", session => session.lease && "etcd lease"],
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
};

function owned({ kind, name }) {
  const [of] = OWNED[kind];
  const whole = kind === "RESERVATION" || kind === "INSTANCE" ? name.slice(0, name.lastIndexOf("/")) : name;
  return link(of, whole, name);
}

const session = {
  title: "Session",
  load: ({ name }) => get("sessions", { id: name, owned: true }),
  draw({ session }) {
    return [
      h("p", { class: "lead" }, session.name || "Unnamed session", ", alive for ", since(session.age_ms), "."),
      facts([
        ["ID", copyButton(session.id)],
        ["Token", copyButton(session.token)],
        ["Lease", lease(session.remaining_ms)],
        ...Object.entries(session.metadata),
      ]),
      h("h3", {}, `Owns ${count(session.owned_count)}`),
      table({
        id: "owned",
        label: "Owned by the session",
        rows: session.owned,
        key: one => `${one.kind} ${one.name}`,
        columns: [
          ["Relation", one => OWNED[one.kind][1] ?? "holds"],
          ["Name", owned],
          ["Kind", one => OWNED[one.kind][0]],
          ["Token", one => one.token !== "0" && copyButton(one.token)],
        ],
        empty: "Nothing.",
      }),
      button("End session", {
        title: `End the session ${session.name || session.id}?`,
        confirmLabel: "End session",
        harmful: true,
        closesDetails: true,
        description:
          "Its locks go to the next waiters, and its keys are deleted. The client finds out at its next renewal.",
        call: "sessions:end",
        message: () => ({ id: session.id, token: session.token }),
        shell: command("session delete", ["--token", session.token], [session.id]),
      }),
    ];
  },
};

export const detailViews = { session, ...users.detailViews };

// The Data section: keys and settings with their earlier versions, counters, sequences, pools,
// znodes, and Consul keys.

import { bulkButton, button, callCommand, command, drawResponse, exportButton, shell } from "./dialog.js";
import { diff } from "./diff.js";
import {
  ago,
  collapsible,
  copyButton,
  count,
  drawName,
  facts,
  h,
  left,
  link,
  now,
  plural,
  secret,
  since,
  size,
  state,
  table,
  when,
} from "./dom.js";
import { filter, hidden, namedList, numberColumn, sortableTable, tab, to, top } from "./lists.js";
import { may, mayReadAll, readableRanges } from "./permissions.js";
import { all, cluster, get, list } from "./server.js";

export const title = "Data";

const LIMIT = 1_000;
const VERSIONS = 10;
const BELOW = 20;

const byPrefix =
  (resource) =>
  ({ prefix, after }) =>
    all(resource, { prefix, after });

/**
 * Lists the keys with a prefix that the user may read, without their values. The member refuses a
 * range as a whole, so each readable part is listed alone. `more` then begins with that part's number.
 */
export async function listKeys({ prefix = "", after = "" }, rowsMax) {
  const read = (range) => all("kv", { ...range, keys_only: true }, "records", undefined, rowsMax);
  if (mayReadAll("keys", prefix)) return read({ key: prefix, prefix: true, after });

  const [firstPart, resume] = after ? after.split(" ") : [0, ""];
  const found = { rows: [], more: "" };
  for (const [part, [from, to = ""]] of readableRanges("keys", prefix).entries()) {
    if (part < firstPart) continue;

    const range = { key_bytes: btoa(from), end_bytes: btoa(to), after: part === Number(firstPart) ? resume : "" };
    const { rows, more } = await read(range);
    found.rows = found.rows.concat(rows);
    if (more) return { ...found, more: `${part} ${more}` };
  }
  return found;
}

/** For each tab: its title, the kind of its permission, and the function that loads its rows. */
const PARTS = {
  keys: ["Keys", "keys", (route) => listKeys(route)],
  settings: ["Settings", "configs", byPrefix("configs")],
  counters: ["Counters", "counters", byPrefix("counters")],
  sequences: ["Sequences", "counters", byPrefix("sequences")],
  pools: ["Pools", "pools", byPrefix("pools")],
  nodes: ["Znodes", "nodes", ({ path, after }) => all("nodes", { path, after })],
  consul: ["Consul keys", "keys", ({ prefix, after }) => all("consul-keys", { prefix, after }, "keys")],
};

export async function load(route) {
  const firstReadable = Object.keys(PARTS).find((name) => may("read", PARTS[name][1]));
  const part = Object.hasOwn(PARTS, route.part) ? route.part : (firstReadable ?? "keys");
  const [, , loadRows] = PARTS[part];

  // A denial must not take away the tabs, which lead to what the user may read.
  const rows = loadRows(route).catch((error) => (error.code === "DENIED" ? error : Promise.reject(error)));
  const [reply, hasConsul] = await Promise.all([rows, part === "consul" || hasConsulKeys()]);
  return { part, reply, hasConsul };
}

/** The status reports the number of Consul keys only to administrators, so this asks for a key. */
async function hasConsulKeys() {
  const reply = cluster.status?.consul && (await list("consul-keys", { limit: 1 }).catch(() => null));
  return Boolean(reply?.keys.length || reply?.next);
}

export function draw({ part, reply, hasConsul }, route) {
  const isHidden = { nodes: !cluster.status?.zookeeper, consul: !hasConsul };
  const parts = Object.entries(PARTS).filter(([name]) => !isHidden[name]);
  const links = parts.map(([name, [title]]) => tab(`#data?part=${name}`, name === part, title));
  return [
    top(title, part === "nodes" ? filter(route, "Children of", "path") : filter(route, "Names that begin with")),
    h("p", { class: "tabs" }, links),
    drawResponse(reply, (found) => TABLES[part](found, route)),
  ];
}

/** A link to a key. Keys that are not text are identified by their bytes in base64. */
const keyLink = (record) =>
  record.key === undefined ? link("bytes", record.key_bytes, `base64: ${record.key_bytes}`) : link("key", record.key);

const sessionLink = ({ session }) => session !== "0" && link("session", session, `session …${session.slice(-4)}`);

const children = (path, text) => h("a", { href: to({ section: "data", part: "nodes" }, { path }) }, text);

function keyActions(records, selection) {
  const countLabel = plural(records.length, "key");
  const keyFields = ({ key, key_bytes }) => ({ key, key_bytes });
  return [
    exportButton(countLabel, records, "kv:get", keyFields, "its value", selection),
    bulkButton(`Delete ${countLabel}`, records, {
      ...selection,
      title: `Delete ${countLabel}?`,
      confirmLabel: "Delete",
      harmful: true,
      description: "This cannot be undone. Keys created or changed in the meantime are kept.",
      fields: { number: { label: `Type ${records.length} to confirm`, pattern: records.length } },
      call: "kv:delete",
      message: (_, record) => ({ ...keyFields(record), expect: { mod_revision: record.mod_revision } }),
      past: "deleted",
    }),
  ];
}

/** The comment of a setting's version, after the mark of a rollback. */
const comment = ({ comment, copy_of: source }) =>
  Number(source) ? [h("strong", {}, `Rollback to version ${count(source)}`), comment && `: ${comment}`] : comment;

function poolState(pool) {
  if (Number(pool.waiter_count)) return ["waiting", "has waiters"];
  return Number(pool.available) ? ["done", "available"] : ["over", "used up"];
}

const TABLES = {
  keys: (found, route) =>
    namedList("keys", route, {
      id: "keys",
      label: "Keys",
      ...found,
      states: (record) => [record.session === "0" ? ["plain", "permanent"] : ["held", "temporary"]],
      order: "Key",
      actions: keyActions,
      key: (record) => record.key ?? `\0${record.key_bytes}`,
      columns: [
        ["Key", keyLink],
        ["Size", (record) => size(record.size), null, "size"],
        numberColumn("Version", "version"),
        numberColumn("Last revision", "mod_revision", "less"),
        ["Owned by", sessionLink, "less"],
      ],
      empty: [h("p", {}, "No keys yet. Try:"), shell(command("put", [], ["greeting", "hello"]))],
    }),
  settings: (found, route) =>
    namedList("configs", route, {
      id: "settings",
      label: "Settings",
      ...found,
      age: (config) => now() - config.time_ms,
      key: (config) => config.key,
      columns: [
        ["Key", (config) => link("config", config.key)],
        numberColumn("Version", "version"),
        ["Changed", (config) => config.time_ms !== "0" && ago(now() - config.time_ms), null, "time_ms"],
        ["By", (config) => config.author],
        ["Comment", comment],
      ],
      empty: [h("p", {}, "No settings yet. Try:"), shell(command("config put", [], ["shop/prices", '{"coffee": 3}']))],
    }),
  counters: (found, route) =>
    namedList("counters", route, {
      id: "counters",
      label: "Counters",
      ...found,
      key: (counter) => counter.name,
      columns: [["Counter", (counter) => link("counter", counter.name)], numberColumn("Value", "value")],
      empty: [h("p", {}, "No counters yet. Try:"), shell(command("counter add", [], ["visits"]))],
    }),
  sequences: (found, route) =>
    namedList("counters", route, {
      id: "sequences",
      label: "Sequences",
      ...found,
      key: (sequence) => sequence.name,
      columns: [["Sequence", (sequence) => link("sequence", sequence.name)], numberColumn("Next number", "next")],
      empty: [h("p", {}, "No sequences yet. Try:"), shell(command("counter next", [], ["order-ids"]))],
    }),
  pools: (found, route) =>
    namedList("pools", route, {
      id: "pools",
      label: "Pools",
      ...found,
      waiters: "waiter_count",
      states: (pool) => [poolState(pool)],
      key: (pool) => pool.name,
      columns: [
        ["Pool", (pool) => link("pool", pool.name)],
        numberColumn("Available", "available"),
        numberColumn("Held", "held"),
        numberColumn("Confirmed", "confirmed"),
        numberColumn("Waiting", "waiter_count"),
      ],
      empty: [h("p", {}, "No pools yet. Try:"), shell(command("pool create", [], ["concert", "100"]))],
    }),
  nodes: (found, route) => [
    route.path ? h("p", { class: "tabs" }, children(route.path.replace(/\/?[^/]*$/, ""), "Up")) : null,
    namedList("nodes", route, {
      id: "nodes",
      label: "Znodes",
      ...found,
      key: (node) => node.path,
      columns: [
        ["Znode", (node) => (node.protected ? drawName(node.path) : link("node", node.path))],
        ["Children", (node) => node.children > 0 && children(node.path, count(node.children)), null, "children"],
        ["Size", (node) => (node.protected ? "protected by its ACL" : size(node.size ?? 0))],
        ["Owned by", sessionLink, "less"],
      ],
      empty: "No children.",
    }),
  ],
  consul: (found, route) =>
    namedList("keys", route, {
      id: "consul-keys",
      label: "Consul keys",
      ...found,
      key: (record) => record.key,
      columns: [
        ["Key", (record) => link("consul-key", record.key)],
        ["Size", (record) => size(record.size), null, "size"],
        numberColumn("Last revision", "mod_revision", "less"),
        ["Locked by", sessionLink],
      ],
      empty: "No Consul keys.",
    }),
};

// ---- Keys ----

/**
 * The versions of the most recently viewed key. Old versions never change, so they are not fetched
 * again.
 */
let cached = [];

/** Reads the latest versions of a key, newest first, as far back as they can be read. */
async function versions(name) {
  const { record } = await get("kv", { key: name });
  const records = [record];

  while (records.length < VERSIONS && Number(records.at(-1).version) > 1) {
    const revision = records.at(-1).mod_revision;
    const isCached = cached[0]?.key === name && cached[0].mod_revision === revision;
    if (isCached) {
      records.push(...cached.slice(1));
      break;
    }

    // One revision before a change, the key still had its previous version.
    const before = await get("kv", { key: name, revision: String(BigInt(revision) - 1n) }).catch(() => null);
    if (!before) break;
    records.push(before.record);
  }

  cached = records.slice(0, VERSIONS);
  return cached;
}

const directory = (name) => (name.endsWith("/") ? name : `${name}/`);

/** Lists the first keys under `name/`, with a link to the rest. */
function drawKeysBelow(name, below) {
  const records = below.rows.filter((record) => record.key !== name).slice(0, BELOW);
  if (!records.length) return null;

  const items = records.map((record) => h("li", { key: record.key ?? record.key_bytes }, keyLink(record)));
  const href = `#data?${new URLSearchParams({ prefix: directory(name) })}`;
  return [
    h("h3", {}, `Keys under ${directory(name)}`),
    h("ul", {}, items),
    below.rows.length > BELOW ? h("p", {}, h("a", { href }, "All of them")) : null,
  ];
}

const key = {
  title: "Key",
  async load({ name }) {
    const [records, below] = await Promise.all([
      versions(name).catch((error) => (error.code === "NOT_FOUND" ? [] : Promise.reject(error))),
      listKeys({ prefix: directory(name) }, BELOW + 1),
    ]);
    return { name, records, below };
  },
  draw({ name, records, below }) {
    const [record, ...old] = records;
    const keysBelow = drawKeysBelow(name, below);
    if (!record) return [h("p", { class: "lead" }, "This key does not exist."), keysBelow];

    return [
      facts([
        ["Version", count(record.version)],
        ["Revision", copyButton(record.mod_revision)],
        ["Owned by", record.session !== "0" && link("session", record.session)],
      ]),
      secret(record.value, record.value_bytes),

      h(
        "div",
        { class: "buttons" },
        button("Edit", { name, call: "kv:put", confirmLabel: "Save", dialog: () => editDialog(record) }),
        button("Delete", {
          title: `Delete ${name}?`,
          confirmLabel: "Delete",
          harmful: true,
          closesDetails: true,
          description: `The key is deleted only if it is still at version ${record.version}.`,
          name,
          call: "kv:delete",
          message: () => ({ key: name, expect: { mod_revision: record.mod_revision } }),
          shell: command("del", ["--if-revision", record.mod_revision], [name]),
        }),
      ),

      keysBelow,
      old.length
        ? [
            h("h3", {}, "Earlier versions"),
            old.map((before, at) =>
              collapsible(before.mod_revision, `Version ${count(before.version)}, and the change after it`, () =>
                diff(valueText(before), valueText(records[at])),
              ),
            ),
          ]
        : null,
      shell(command("get", [], [name])),
    ];
  },
};

/** A key whose name is not text. The page cannot change it. */
const bytes = {
  title: "Key",
  load: ({ name }) => get("kv", { key_bytes: name }),
  draw: ({ record }) => [
    facts([
      ["Version", count(record.version)],
      ["Revision", copyButton(record.mod_revision)],
    ]),
    secret(record.value, record.value_bytes),
  ],
};

const valueText = ({ value, value_bytes: bytes }) => value ?? bytes;

const base64 = (text) => btoa(Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join(""));

/**
 * Converts a value to text for a text box, and returns a function that converts it back. A text box
 * supports only one kind of line break, so values that mix them are edited as base64.
 */
function editable({ value, value_bytes: bytes }) {
  const asBytes = { toValue: (text) => ({ value_bytes: text.trim() }) };
  if (value === undefined) return { ...asBytes, text: bytes, hint: "The value is not text, so it is shown as base64." };

  if (!value.includes("\r")) return { text: value, toValue: (text) => ({ value: text }) };

  const bare = value.replaceAll("\r\n", "\n");
  const hasOnlyCrLf = bare.replaceAll("\n", "\r\n") === value && !bare.includes("\r");
  if (hasOnlyCrLf) {
    return {
      text: bare,
      toValue: (text) => ({ value: text.replaceAll("\n", "\r\n") }),
      hint: "Lines end with CR LF, and are saved that way.",
    };
  }

  return {
    ...asBytes,
    text: base64(value),
    hint: "The value has mixed line endings, so it is shown as base64.",
  };
}

/**
 * The longest value that a copyable command contains literally; longer ones are encoded as base64.
 * So are values with a zero byte, which arguments cannot contain, and `-`, which means standard
 * input.
 */
const TYPED_MAX = 2_000;
/**
 * Above this length, the copyable command reads the value from a file, because rebuilding the
 * command after each key press would be too slow.
 */
const PASTED_MAX = 20_000;

/** The command line that stores a value. */
function putCommand(key, flags, { value, value_bytes: bytes }) {
  if ((value ?? bytes).length > PASTED_MAX) return `${command("put", flags, [key, "-"])} < FILE`;
  const isTyped = value !== undefined && value !== "-" && !value.includes("\0") && value.length <= TYPED_MAX;
  return isTyped
    ? command("put", flags, [key, value])
    : `echo ${bytes ?? base64(value)} | base64 -d | ${command("put", flags, [key, "-"])}`;
}

/**
 * The dialog that edits a value. If the key changes meanwhile, the dialog keeps the text, and shows
 * the difference before the user can save again.
 */
function editDialog(first) {
  const { text, toValue, hint } = editable(first);
  // The version that saving replaces. It changes after a conflict.
  let current = first;
  const exists = () => current.version !== "0";

  return {
    title: `Edit ${first.key}`,
    confirmLabel: "Save",
    wide: true,
    description: hint,
    fields: { text: { label: "Value", value: text, type: "lines", required: false } },
    call: "kv:put",
    // Keep the session, so that the key is still deleted when its session ends.
    message: ({ text }) => ({
      key: first.key,
      session: current.session,
      expect: exists() ? { mod_revision: current.mod_revision } : { absent: true },
      ...toValue(text),
    }),
    shell({ text }) {
      const flags = exists() ? ["--if-revision", current.mod_revision] : ["--if-absent"];
      if (current.session !== "0") flags.push("--session", current.session);
      return putCommand(first.key, flags, toValue(text));
    },
    refused(error, { text }) {
      if (error.code === "SESSION_EXPIRED") {
        current = { ...current, session: "0" };
        const description = "The key was deleted when its session ended. Saving recreates it without a session.";
        return h("p", { role: "alert" }, description);
      }

      if (error.code !== "CONFLICT") return null;
      current = error.current ?? { version: "0", value: "", session: first.session };
      const description = exists()
        ? `The key has changed and is now at version ${count(current.version)}. Saving replaces it with your text:`
        : "The key has been deleted. Saving recreates it.";
      return h("div", { role: "alert" }, h("p", {}, description), diff(valueText(current), valueText(toValue(text))));
    },
  };
}

// ---- Settings ----

const text = (version) => version.content ?? version.content_bytes;

const config = {
  title: "Setting",
  async load({ name, tab }) {
    const history = await list("configs:history", { key: name });
    const kept = new Set(history.versions.map(({ version }) => version));
    const read = (version) => (kept.has(version) ? get("configs", { key: name, version }) : null);

    // A deleted setting begins with its last content, which is what a user wants back.
    const number = tab ?? [history.current_version, history.versions[0]?.previous].find((one) => kept.has(one));
    const reply = await read(number);
    const before = await read(reply?.version.previous);
    return { history, rollout: reply?.rollout, chosen: reply?.version, before: before?.version };
  },
  draw({ history, rollout, chosen, before }, route) {
    const key = route.name;
    const { current_version: currentVersion, candidate_version: candidate } = history;
    const share = rollout ? ` to ${rollout.share / 100} % of the instances` : "";

    return [
      h(
        "p",
        { class: "lead" },
        Number(currentVersion) ? `Version ${count(currentVersion)} is current.` : "This setting was deleted.",
        Number(candidate) ? ` Version ${count(candidate)} is being rolled out${share}.` : "",
      ),
      Number(candidate) ? rolloutButtons(key, candidate, rollout) : null,

      h("h3", {}, "Versions"),
      versionTable(history, currentVersion, chosen, route),

      chosen && h("h3", {}, `Version ${count(chosen.version)}`),
      chosen?.deleted &&
        h("p", {}, "This version marks the deletion. To bring the setting back, roll back to another."),
      chosen?.deleted === false && [
        secret(chosen.content, chosen.content_bytes, "content"),
        before &&
          collapsible(`changed ${chosen.version}`, `Show changes from version ${count(before.version)}`, () =>
            diff(text(before), text(chosen)),
          ),
        chosen.version !== currentVersion && rollbackButton(key, chosen.version, currentVersion),
      ],
      shell(command("config history", [], [key])),
    ];
  },
};

function versionTable(history, currentVersion, chosen, route) {
  const versionLink = ({ version }) =>
    tab(to(route, { tab: version }), version === chosen?.version, `Version ${count(version)}`);
  const versionState = ({ version, deleted }) => {
    if (version === currentVersion) return state("held", "current");
    if (version === history.candidate_version) return state("waiting", "candidate");
    return deleted ? state("over", "deleted") : "";
  };

  return table({
    id: "versions",
    label: "Versions",
    rows: [...history.versions].sort((a, b) => b.version - a.version),
    key: (version) => version.version,
    columns: [
      ["Version", versionLink],
      ["State", versionState],
      ["By", (version) => version.author],
      ["Comment", comment],
      ["When", (version) => Number(version.time_ms) > 0 && when(version.time_ms)],
    ],
    empty: "No versions.",
  });
}

const configButton = (text, key, options) =>
  button(text, { title: `${text}: ${key}?`, confirmLabel: text, name: key, ...options });

function rolloutButtons(key, version, rollout) {
  // Suggest twice the current share, which is in hundredths of a percent.
  const value = Math.min(100, (rollout?.share ?? 2_500) / 50);
  return h(
    "div",
    { class: "buttons" },
    configButton("Expand rollout", key, {
      description: "These instances get it immediately.",
      fields: { percent: { label: "Percentage of instances", type: "number", step: "any", min: 0, max: 100, value } },
      call: "configs:stage",
      message: ({ percent }) => ({
        key,
        version,
        rollout: { share: Math.round(percent * 100), labels: rollout?.labels },
      }),
    }),
    configButton("Finish rollout", key, {
      description: `Version ${count(version)} becomes current, and all instances get it.`,
      call: "configs:promote",
      message: () => ({ key, version }),
    }),
    configButton("Abort rollout", key, {
      description: "All instances return to the current version.",
      call: "configs:abort",
      message: () => ({ key, version }),
    }),
  );
}

const rollbackButton = (key, version, currentVersion) =>
  configButton("Roll back", key, {
    description: "A copy of this version becomes the current one, and all instances get it.",
    fields: { comment: { label: "Comment", required: false } },
    call: "configs:rollback",
    message: ({ comment }) => ({ key, version, comment, expect_version: currentVersion }),
    shell({ comment }) {
      const flags = ["--if-version", currentVersion];
      if (comment) flags.push("--reason", comment);
      return command("config rollback", flags, [key, version]);
    },
  });

// ---- Counters, sequences, pools ----

const counter = {
  title: "Counter",
  load: ({ name }) => get("counters", { name }),
  draw: ({ counter }) => [
    h("p", { class: "lead" }, "The value is ", h("strong", {}, count(counter.value)), "."),
    facts([["Revision", copyButton(counter.revision)]]),
    button("Set value", {
      title: `Set ${counter.name}?`,
      confirmLabel: "Set value",
      description: `The value is set only if it is still ${counter.value}.`,
      fields: { value: { label: "Value", type: "number", value: counter.value } },
      name: counter.name,
      call: "counters:set",
      message: ({ value }) => ({ name: counter.name, value, expect: { revision: counter.revision } }),
    }),
    shell(command("counter get", [], [counter.name])),
  ],
};

const sequence = {
  title: "Sequence",
  load: ({ name }) => get("sequences", { name }),
  draw: ({ sequence }) => [
    h("p", { class: "lead" }, "The next number is ", h("strong", {}, count(sequence.next)), "."),
    shell(command("counter next", [], [sequence.name])),
  ],
};

const pool = {
  title: "Pool",
  load: ({ name }) => get("pools", { name, limit: LIMIT }),
  draw({ pool, holds, waiters }, route) {
    const { name } = pool;
    return [
      h(
        "p",
        { class: "lead" },
        `${count(pool.available)} of ${count(pool.capacity)} available, ${count(pool.held)} held, ${count(pool.confirmed)} confirmed.`,
      ),
      h(
        "div",
        { class: "buttons" },
        button("Add units", {
          title: `Add units to ${name}?`,
          confirmLabel: "Add",
          fields: { quantity: { label: "Number of units", type: "number", min: 1, value: 1 } },
          name,
          call: "pools:restock",
          message: ({ quantity }) => ({ name, quantity }),
        }),
      ),

      h("h3", {}, "Holds"),
      sortableTable(route, {
        age: "age_ms",
        states: (hold) => [[{ HELD: "held", CONFIRMED: "done" }[hold.state] ?? "over", hold.state.toLowerCase()]],
        more: holds.length === LIMIT,
        id: "holds",
        label: "Holds",
        rows: holds,
        key: (hold) => hold.id,
        columns: [
          ["Holder", (hold) => hold.owner_id || `hold ${hold.id}`],
          numberColumn("Units", "quantity"),
          ["Held for", (hold) => since(hold.age_ms), null, "age_ms"],
          ["Lease", (hold) => hold.state === "HELD" && left(hold.remaining_ms)],
          [
            "Action",
            (hold) =>
              hold.state === "HELD" &&
              button("Cancel", {
                title: `Cancel hold ${hold.id} of ${name}?`,
                confirmLabel: "Cancel hold",
                harmful: true,
                description: "Its units become available immediately.",
                name,
                call: "reservations:cancel",
                message: () => ({ pool: name, id: hold.id, token: hold.token }),
              }),
          ],
        ],
        empty: "Nothing is held.",
      }),

      waiters.length
        ? [
            h("h3", {}, "Waiting"),
            table({
              id: "pool-waiters",
              label: "Waiting",
              rows: waiters,
              key: (waiter) => waiter.position,
              columns: [
                ["Waiter", (waiter) => waiter.owner_id || "unknown"],
                ["Position", (waiter) => waiter.position],
                ["Units", (waiter) => count(waiter.quantity)],
                ["Waiting for", (waiter) => since(waiter.waited_ms)],
              ],
            }),
          ]
        : null,
      shell(callCommand("pools:get", { name })),
    ];
  },
};

const node = {
  title: "Znode",
  load: ({ name }) => get("nodes", { path: name }),
  draw: ({ node }) => [
    facts([
      ["Version", count(node.version)],
      ["Changed", node.changed_ms !== "0" && when(node.changed_ms)],
      ["Children", children(node.path, count(node.children))],
      ["Owned by", sessionLink(node)],
      ["ACL", node.acl.join(", ")],
    ]),
    secret(node.data, node.data_bytes),
    shell(callCommand("nodes:get", { path: node.path })),
  ],
};

const consulKey = {
  title: "Consul key",
  // A key comes before all others that begin with its name.
  load: ({ name }) => list("consul-keys", { prefix: name, values: true, limit: 1 }),
  draw({ keys: [record] }, { name }) {
    if (record?.key !== name) return hidden("keys", name) ?? h("p", { class: "lead" }, "This key does not exist.");
    return [
      facts([
        ["ModifyIndex", copyButton(record.mod_revision)],
        ["CreateIndex", copyButton(record.create_revision)],
        ["Flags", record.flags !== "0" && record.flags],
        ["Locked by", sessionLink(record)],
      ]),
      secret(record.value, record.value_bytes),
      h("p", { class: "quiet" }, "To change this key, use Consul's API."),
    ];
  },
};

export const detailViews = { key, bytes, config, counter, sequence, pool, node, "consul-key": consulKey };

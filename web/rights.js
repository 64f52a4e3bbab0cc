// What the user of the page may see and do.
//
// The member decides, and lists only contain what the user may see. With the permissions, the page
// can tell an empty list from a hidden one, and explain a refusal before the user tries.

import { h } from "./dom.js";
import { access, namespace } from "./server.js";

/** The kinds of permissions, in words. */
export const KINDS = {
  keys: "keys",
  locks: "locks",
  counters: "counters and sequences",
  pools: "pools",
  idempotency: "idempotency records",
  queues: "queues",
  schedules: "schedules",
  configs: "settings",
  services: "services",
  sessions: "sessions of other users",
  nodes: "nodes",
  members: "members",
  backups: "backups",
  history: "the history of keys",
};
/** Kinds that belong to the whole cluster and have no names. */
export const OF_CLUSTER = ["members", "backups", "history"];
export const VERBS = ["read", "write", "manage"];

/** Whether the user may do everything, by role or because access control is off. */
export const isRoot = () => access.mode !== "on" || access.roles.includes("root");

// The server compares names by their bytes. Here each byte becomes one character.
const toBytes = text => Array.from(new TextEncoder().encode(text), byte => String.fromCharCode(byte)).join("");

/** The range of names with this prefix. Its end is excluded; undefined: it has no end. */
function below(prefix) {
  const head = prefix.replace(/\xff+$/, "");
  const end = head && head.slice(0, -1) + String.fromCharCode(head.charCodeAt(head.length - 1) + 1);
  return [prefix, end || undefined];
}

function range({ prefix, name, key, range_end: end }) {
  if (name) return [toBytes(name), `${toBytes(name)}\0`];
  if (!key) return below(toBytes(prefix));
  const [first, last] = [atob(key), atob(end)];
  return [first, last === "\0" ? undefined : last || `${first}\0`];
}

const granted = (verb, kind) =>
  access.permissions.filter(
    right => right[verb] && right.kind === kind && (OF_CLUSTER.includes(kind) || right.namespace === stored(namespace)),
  );

/** Permissions in the namespace `default` have an empty namespace. */
const stored = name => (name === "default" ? "" : name);

export const may = (verb, kind) => isRoot() || granted(verb, kind).length > 0;

/** Whether the user may read all names of a kind that begin with `prefix`. */
export function sees(kind, prefix = "") {
  if (isRoot()) return true;
  const [first, end] = below(toBytes(prefix));
  // Names are not empty, so a zero byte is the first possible one.
  let at = first || "\0";
  for (const [from, to] of granted("read", kind)
    .map(range)
    .sort(([a], [b]) => (a < b ? -1 : 1))) {
    if (from > at) return false;
    if (to === undefined) return true;
    if (to > at) at = to;
  }
  return end !== undefined && at >= end;
}

export function names({ prefix, name, key, range_end: end }) {
  if (name) return ["only ", h("code", {}, name)];
  if (prefix) return ["all that begin with ", h("code", {}, prefix)];
  if (!key) return "all";
  const [first, last] = [atob(key), atob(end)];
  return ["all from ", h("code", {}, first), last === "\0" ? "" : [" to before ", h("code", {}, last)]];
}

/** The same names as flags of `tenure role grant`. */
export const flags = ({ prefix, name }) => (name ? ["--name", name] : prefix ? ["--prefix", prefix] : []);

/** The permissions to read some of the names that begin with `prefix`. */
export function seen(kind, prefix) {
  const [first, end] = below(toBytes(prefix));
  return granted("read", kind).filter(right => {
    const [from, to] = range(right);
    return (end === undefined || from < end) && (to === undefined || to > first);
  });
}

// What the user of the page may see and do.
//
// The member enforces permissions, and lists only contain what the user may see. The page uses the
// permissions to distinguish an empty list from a hidden one, and to explain a denial before the
// user tries.

import { h } from "./dom.js";
import { access, namespace } from "./server.js";

/** Display names for the kinds of permissions. */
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
  sessions: "other users' sessions",
  nodes: "znodes",
  members: "members",
  backups: "backups",
  history: "key history",
};
/** Kinds that belong to the whole cluster and have no names. */
export const OF_CLUSTER = ["members", "backups", "history"];
export const VERBS = ["read", "write", "manage"];

/** Whether the user may do everything, by role or because access control is off. */
export const isRoot = () => access.mode !== "on" || access.roles.includes("root");

// The server compares names by their bytes. Here each byte becomes one character.
const toBytes = (text) => Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join("");

/**
 * The range of names with this prefix. The end is exclusive, or undefined if the range is
 * unbounded.
 */
function below(prefix) {
  const head = prefix.replace(/\xff+$/, "");
  const end = head && head.slice(0, -1) + String.fromCharCode(head.charCodeAt(head.length - 1) + 1);
  return [prefix, end || undefined];
}

/** The range of names that a permission covers: one name, a prefix, or an etcd key range. */
function range({ prefix, name, key, range_end: end }) {
  if (name) return [toBytes(name), `${toBytes(name)}\0`];
  if (!key) return below(toBytes(prefix));

  // As in etcd, an end of one zero byte means no end, and an empty one means only the key itself.
  const first = atob(key);
  const last = atob(end);
  return [first, last === "\0" ? undefined : last || `${first}\0`];
}

const granted = (verb, kind) =>
  access.permissions.filter(
    (permission) =>
      permission[verb] &&
      permission.kind === kind &&
      (OF_CLUSTER.includes(kind) || permission.namespace === stored(namespace)),
  );

/** Permissions in the namespace `default` have an empty namespace. */
const stored = (name) => (name === "default" ? "" : name);

/** Whether the user has a permission for this name, or for any name if none is given. */
export function may(verb, kind, name) {
  const covers = (permission) => {
    const [from, to] = range(permission);
    return from <= toBytes(name) && (to === undefined || toBytes(name) < to);
  };
  return isRoot() || granted(verb, kind).some((permission) => name === undefined || covers(permission));
}

/**
 * The parts of a prefix that the user may read, in order and without overlap.
 *
 * @param {string} kind
 * @param {string} prefix
 * @returns {[string, string | undefined][]} Each part's first name and its end, one character for
 *   each byte.
 */
export function readableRanges(kind, prefix) {
  const [first, end] = below(toBytes(prefix));
  const ranges = readPermissions(kind, prefix).map(range);
  ranges.sort(([a], [b]) => (a < b ? -1 : 1));

  const parts = [];
  let at = first;
  for (const [from, to] of ranges) {
    const [, start] = [from, at].sort();
    const stop = to === undefined || end < to ? end : to;
    if (stop === undefined) return [...parts, [start, stop]];
    if (start >= stop) continue;

    parts.push([start, stop]);
    at = stop;
  }
  return parts;
}

/** Whether the user may read all names of a kind that begin with `prefix`. */
export function mayReadAll(kind, prefix = "") {
  if (isRoot()) return true;
  const [first, end] = below(toBytes(prefix));
  const ranges = granted("read", kind).map(range);
  ranges.sort(([a], [b]) => (a < b ? -1 : 1));

  // Look for a gap between the ranges. `at` is the first name that is not covered yet.
  // Names are not empty, so a zero byte is the first possible one.
  let at = first || "\0";
  for (const [from, to] of ranges) {
    if (from > at) return false;
    if (to === undefined) return true;
    if (to > at) at = to;
  }
  return end !== undefined && at >= end;
}

/** Describes the names that a permission covers. */
export function names({ prefix, name, key, range_end: end }) {
  if (name) return ["only ", h("code", {}, name)];
  if (prefix) return ["names that begin with ", h("code", {}, prefix)];
  if (!key) return "all";

  const first = atob(key);
  const last = atob(end);
  return ["names from ", h("code", {}, first), last === "\0" ? "" : [" up to but excluding ", h("code", {}, last)]];
}

/** The flags of `tenure role grant` that select a permission's names. */
export function flags({ prefix, name }) {
  if (name) return ["--name", name];
  return prefix ? ["--prefix", prefix] : [];
}

/** The user's read permissions that overlap the names beginning with `prefix`. */
export function readPermissions(kind, prefix) {
  const [first, end] = below(toBytes(prefix));
  return granted("read", kind).filter((permission) => {
    const [from, to] = range(permission);
    return (end === undefined || from < end) && (to === undefined || to > first);
  });
}

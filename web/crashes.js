// Services and elections whose last process has crashed.
//
// They have no instances or holders left, so their own lists lack them.

import { button, command } from "./dialog.js";
import { count, excerpt, h, link, state, when, withCode } from "./dom.js";
import { all } from "./server.js";

/**
 * @typedef {object} Crash
 * @property {"service" | "election"} kind
 * @property {string} name
 * @property {string} process
 * @property {string} host
 * @property {string} reason
 * @property {string} unix_ms
 */

/**
 * The crashes of one kind. A page can do without them, because the start page reports a failed read.
 *
 * @param {Crash["kind"]} kind
 * @param {(name: string) => boolean} isWanted
 * @returns {Promise<Crash[]>}
 */
export async function listCrashes(kind, isWanted = () => true) {
  const { rows } = await all("crashes", {}).catch(() => ({ rows: [] }));
  return rows.filter((/** @type {Crash} */ crash) => crash.kind === kind && isWanted(crash.name));
}

/** @param {Crash} crash */
const dismissButton = ({ kind, name }) =>
  button("Dismiss", {
    title: `Dismiss the crash of ${name}?`,
    confirmLabel: "Dismiss",
    description: "Do this if it is not meant to run any more. Otherwise, start it again, which ends the problem too.",
    name,
    kind: kind === "service" ? "services" : "locks",
    call: "crashes:dismiss",
    message: () => ({ kind, name }),
    shell: command("crash delete", [], [name]),
  });

/**
 * The parts of a crash's row in a list of problems.
 *
 * @param {Crash} crash
 */
export function crashRow(crash) {
  const { kind, name, process, host, reason } = crash;

  // Clients put the host into the names of instances and sessions.
  const where = host && !process.includes(host) ? ` on ${host}` : "";
  const cause = [process + where, reason].filter(Boolean).join(": ");
  return [
    link(kind === "service" ? "service" : "lock", name),
    state("wrong", "crashed"),
    excerpt([when(crash.unix_ms), cause && [" · ", withCode(cause)]]),
    h("div", { class: "buttons" }, dismissButton(crash)),
  ];
}

const ROWS_MAX = 20;

/** @param {Crash[]} crashes */
export function crashList(crashes) {
  if (!crashes.length) return null;

  const rows = crashes.slice(0, ROWS_MAX).map((crash) => h("li", { key: crash.name }, crashRow(crash)));
  const rest = crashes.length > ROWS_MAX && h("li", { class: "quiet" }, `and ${count(crashes.length - ROWS_MAX)} more`);
  return h("div", { key: "crashes", class: "problems" }, h("ul", {}, rows, rest));
}

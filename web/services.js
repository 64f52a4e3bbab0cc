// Services and the health of their instances.
//
// For the server, a probed instance is critical until its first probe has passed. The page shows it
// as starting instead, but only for a short time, and only if it can find out the instance's age.

import { crashList, listCrashes } from "./crashes.js";
import { button, command, shell } from "./dialog.js";
import { copyButton, count, facts, h, link, now, plural, size, state, withCode } from "./dom.js";
import { namedList, numberColumn, top } from "./lists.js";
import { all, changes, get } from "./server.js";

export const title = "Services";

const TONES = { CRITICAL: "wrong", WARNING: "waiting", STARTING: "plain", PASSING: "done", DRAINING: "over" };
const worstFirst = (a, b) => Object.keys(TONES).indexOf(a.health) - Object.keys(TONES).indexOf(b.health);

/** The server's reason for an instance whose first probe has no result yet. */
export const NOT_CHECKED = "not checked yet";
/** An instance that is unchecked for longer than this is critical. */
const STARTING_MAX = 30_000;
/** How many revisions before a registration are searched for earlier instances of the service. */
const PAST_REVISIONS = 10_000;
/** How many services are examined for each kind of problem. The rest keep the server's counts. */
const EXAMINED_MAX = 10;

export async function load({ after }) {
  const [found, crashes] = await Promise.all([listServices({ after }), listCrashes("service")]);
  return { found, crashes };
}

/**
 * Lists services, and examines those with critical instances. These get a count of `starting`
 * instances, which `critical` then leaves out, a `reason` of a critical instance, and `isNew`.
 */
export async function listServices(query) {
  const found = await all("services", query);
  // In a message, an empty namespace would mean the selected one.
  const scope = query.namespace === undefined ? {} : { namespace: query.namespace || "default" };

  const examine = async (service) => {
    const reply = await readService(service.service, scope).catch(() => null);
    if (!reply) return;
    const { instances, guarded, isNew } = reply;
    const reason = instances.find((one) => one.health === "CRITICAL" && one.reason)?.reason;
    Object.assign(service, countByHealth(instances), { guarded, isNew, reason });
  };

  for (const service of found.rows) service.starting = 0;
  const suspects = found.rows.filter((service) => Number(service.critical));
  const chosen = [isDown, isGuarded, isPartlyCritical].flatMap((has) => suspects.filter(has).slice(0, EXAMINED_MAX));
  await Promise.all(chosen.map(examine));
  return found;
}

/**
 * Reads all instances of a service, and gives the health STARTING to those that have just
 * registered. `isNew` means that all are starting, and that no earlier instance is known.
 */
async function readService(service, scope = {}) {
  const reply = await get("services", { ...scope, service, all: true });
  const unchecked = reply.instances.filter((one) => one.health === "CRITICAL" && one.reason === NOT_CHECKED);
  if (!unchecked.length) return reply;

  // Only the events of an instance have times. An instance that registers again keeps its age.
  const first = Math.min(...unchecked.map((one) => Number(one.revision)));
  const events = await readEvents(service, scope, Math.max(1, first - PAST_REVISIONS)).catch(() => []);
  const uncheckedSince = new Map();
  for (const { name, facts, unix_ms: at } of events) {
    if (facts.reason !== NOT_CHECKED) uncheckedSince.delete(name);
    else if (!uncheckedSince.has(name)) uncheckedSince.set(name, Number(at));
  }

  for (const one of unchecked) {
    const age = now() - (uncheckedSince.get(`${service}/${one.instance}`) ?? 0);
    if (age < STARTING_MAX) one.health = "STARTING";
  }

  const hasPast = events.some((event) => event.facts.reason !== NOT_CHECKED);
  return { ...reply, isNew: !hasPast && reply.instances.every((one) => one.health === "STARTING") };
}

/** The first changes of a service's instances since a revision, as far as they are kept. */
async function readEvents(service, scope, revision) {
  try {
    const target = { ...scope, kind: "service", name: `${service}/`, prefix: true };
    const { events } = await changes({ ...target, revision, wait_ms: 1 });
    return events.filter((event) => event.type === "PUT" || event.type === "DELETE");
  } catch (error) {
    if (error.code !== "COMPACTED") throw error;
    return readEvents(service, scope, error.facts.compact_revision);
  }
}

function countByHealth(instances) {
  const having = (health) => instances.filter((one) => one.health === health).length;
  return Object.fromEntries(Object.keys(TONES).map((health) => [health.toLowerCase(), having(health)]));
}

export const instanceCount = ({ passing, warning, critical, starting, draining }) =>
  Number(passing) + Number(warning) + Number(critical) + starting + Number(draining);

/** A lookup returns the instances that pass or have a warning, and those that a guard keeps. */
const isServing = (service) => Number(service.passing) || Number(service.warning) || service.guarded;

/** Whether a service has instances, but a lookup finds none. A new service may take a moment. */
export const isDown = (service) => instanceCount(service) > 0 && !isServing(service) && !service.isNew;
export const isGuarded = (service) => service.guarded;
export const isPartlyCritical = (service) => Number(service.critical) && !isDown(service) && !isGuarded(service);

export function healthState(service) {
  if (isDown(service)) return ["wrong", "down"];
  if (service.guarded) return ["wrong", "guarded"];
  if (Number(service.critical) + Number(service.warning)) return ["waiting", "degraded"];
  if (Number(service.passing)) return ["done", "healthy"];
  return service.starting ? ["plain", "starting"] : ["over", "no instances"];
}

/** Counts the instances that are not passing: `1 with a warning, 2 draining`. */
export function exceptions({ warning, critical, starting, draining }) {
  const counts = [
    [warning, "with a warning"],
    [critical, "critical"],
    [starting, "starting"],
    [draining, "draining"],
  ];
  return counts
    .filter(([number]) => Number(number))
    .map(([number, text]) => `${count(number)} ${text}`)
    .join(", ");
}

export const servingText = (serving, total) => `${count(serving)} of ${plural(total, "instance")} serving`;

export const draw = ({ found, crashes }, route) => [
  top(title),
  crashList(crashes),
  namedList("services", route, {
    id: "services",
    label: "Services",
    ...found,
    prefix: "",
    states: (service) => [healthState(service)],
    key: (service) => service.service,
    columns: [
      ["Service", (service) => link("service", service.service)],
      ...["Passing", "Warning", "Critical", "Starting", "Draining"].map((name) =>
        numberColumn(name, name.toLowerCase()),
      ),
    ],
    empty: [
      h("p", {}, "No services are registered. Try:"),
      shell(command("service run", ["--port", "8080"], ["web", "python3", "-m", "http.server", "8080"])),
    ],
  }),
];

/** For longer metadata, only the size is shown. */
const VALUE_MAX = 80;

export const hostAndPort = ({ address, port }) => `${address.includes(":") ? `[${address}]` : address}:${port}`;

function drawInstance(service, instance, serving) {
  const health = state(TONES[instance.health], instance.health.toLowerCase());
  const isLast = serving.length === 1 && serving[0] === instance;
  return h(
    "section",
    { key: instance.instance, class: "card" },
    h("h3", {}, instance.instance, " ", health, instance.drained && [" ", state(TONES.DRAINING, "drained")]),
    facts([
      ["Address", copyButton(hostAndPort(instance))],
      ["Reason", instance.reason && h("span", { class: "lines" }, withCode(instance.reason))],
      ["Host", instance.host],
      ["Tags", instance.tags.join(", ")],
      ["Weight", instance.weight !== 1 && instance.weight],
      ["Owned by", instance.session !== "0" && link("session", instance.session)],
      ...Object.entries(instance.meta).map(([name, value]) => [
        h("code", {}, name),
        value.length > VALUE_MAX ? size(value.length) : value,
      ]),
    ]),
    h("div", { class: "buttons" }, instanceButtons(service, instance, isLast)),
  );
}

function instanceButtons(service, { instance, token, health, drained }, isLast) {
  const warning = isLast && h("strong", {}, "No other instance serves, so callers will find none. ");
  const action = (text, options) =>
    button(text, {
      title: `${text} ${instance}?`,
      confirmLabel: text,
      name: service,
      message: () => ({ service, instance, token }),
      ...options,
    });

  // With the token, a drain would count as the instance's own, and end at its next restart.
  return [
    health === "DRAINING" || drained
      ? action("Undrain", {
          description: `New clients get this instance again${drained ? ", once it is healthy" : ""}.`,
          call: "services:drain",
          message: () => ({ service, instance, undo: true }),
        })
      : action("Drain", {
          description: [
            warning,
            "New clients do not get this instance, even after it restarts. Existing connections stay open.",
          ],
          call: "services:drain",
          message: () => ({ service, instance }),
        }),
    action("Remove", {
      harmful: true,
      description: [warning, "The instance may register itself again."],
      call: "services:deregister",
      done: (reply) => !reply.deregistered && "Nothing was removed, because the instance was already gone.",
    }),
  ];
}

const service = {
  title: "Service",
  async load({ name }) {
    const [reply, crashes] = await Promise.all([readService(name), listCrashes("service", (one) => one === name)]);
    return { ...reply, crashes };
  },
  draw({ instances, guarded, guard_percent: percent, crashes }, { name: service }) {
    const serving = instances.filter((one) => ["PASSING", "WARNING"].includes(one.health) || one.kept_by_guard);
    const rest = exceptions(countByHealth(instances));

    return [
      h("p", { class: "lead" }, servingText(serving.length, instances.length), rest && ` (${rest})`, "."),
      crashList(crashes),
      guarded
        ? h(
            "p",
            { class: "refusal" },
            `More than ${percent} % of the instances became critical at once, so clients still get all of them.`,
          )
        : null,
      [...instances].sort(worstFirst).map((instance) => drawInstance(service, instance, serving)),
      shell(command("service get", ["--all"], [service])),
    ];
  },
};

export const detailViews = { service };

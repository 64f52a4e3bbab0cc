// Services and the health of their instances.

import { copyButton, count, facts, h, link, plural, size, state, withCode } from "./dom.js";
import { numberColumn, namedList, top } from "./lists.js";
import { button, command, shell } from "./dialog.js";
import { all, get } from "./server.js";

export const title = "Services";

const TONES = { CRITICAL: "wrong", WARNING: "waiting", PASSING: "done", DRAINING: "over" };
const worstFirst = (a, b) => Object.keys(TONES).indexOf(a.health) - Object.keys(TONES).indexOf(b.health);

export const load = ({ after }) => all("services", { after });

export const instanceCount = ({ passing, warning, critical, draining }) =>
  Number(passing) + Number(warning) + Number(critical) + Number(draining);

/**
 * Whether a service has instances, but a lookup finds none. A lookup returns those that pass or
 * have a warning, and the critical ones that an active guard keeps.
 */
export const isDown = (service) =>
  instanceCount(service) > 0 && !Number(service.passing) && !Number(service.warning) && !service.guarded;

export function healthState(service) {
  if (isDown(service)) return ["wrong", "down"];
  if (service.guarded) return ["wrong", "guarded"];
  if (Number(service.critical) + Number(service.warning)) return ["waiting", "degraded"];
  return Number(service.passing) ? ["done", "healthy"] : ["over", "no instances"];
}

/** Counts the instances that are not passing: `1 with a warning, 2 draining`. */
export function exceptions({ warning, critical, draining }) {
  const counts = [
    [warning, "with a warning"],
    [critical, "critical"],
    [draining, "draining"],
  ];
  return counts
    .filter(([number]) => Number(number))
    .map(([number, text]) => `${count(number)} ${text}`)
    .join(", ");
}

export const servingText = (serving, total) => `${count(serving)} of ${plural(total, "instance")} serving`;

export const draw = (found, route) => [
  top(title),
  namedList("services", route, {
    id: "services",
    label: "Services",
    ...found,
    prefix: "",
    states: (service) => [healthState(service)],
    key: (service) => service.service,
    columns: [
      ["Service", (service) => link("service", service.service)],
      ...["Passing", "Warning", "Critical", "Draining"].map((name) => numberColumn(name, name.toLowerCase())),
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

function drawInstance(service, instance) {
  return h(
    "section",
    { key: instance.instance, class: "card" },
    h("h3", {}, instance.instance, " ", state(TONES[instance.health], instance.health.toLowerCase())),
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
    h("div", { class: "buttons" }, instanceButtons(service, instance)),
  );
}

function instanceButtons(service, { instance, token, health }) {
  const action = (text, options) =>
    button(text, {
      title: `${text} ${instance}?`,
      confirmLabel: text,
      message: () => ({ service, instance, token }),
      ...options,
    });

  // With the token, a drain would count as the instance's own, and end at its next restart.
  return [
    health === "DRAINING"
      ? action("Undrain", {
          description: "New clients get this instance again.",
          call: "services:drain",
          message: () => ({ service, instance, undo: true }),
        })
      : action("Drain", {
          description: "New clients do not get this instance, even after it restarts. Existing connections stay open.",
          call: "services:drain",
          message: () => ({ service, instance }),
        }),
    action("Remove", {
      harmful: true,
      description: "The instance may register itself again.",
      call: "services:deregister",
    }),
  ];
}

const service = {
  title: "Service",
  load: ({ name }) => get("services", { service: name, all: true }),
  draw({ instances, guarded, guard_percent: percent }, { name: service }) {
    const serving = instances.filter((one) => ["PASSING", "WARNING"].includes(one.health) || one.kept_by_guard);
    const having = (health) => instances.filter((one) => one.health === health).length;
    const rest = exceptions({ warning: having("WARNING"), critical: having("CRITICAL"), draining: having("DRAINING") });

    return [
      h("p", { class: "lead" }, servingText(serving.length, instances.length), rest && ` (${rest})`, "."),
      guarded
        ? h(
            "p",
            { class: "refusal" },
            `More than ${percent} % of the instances became critical at once, so clients still get all of them.`,
          )
        : null,
      [...instances].sort(worstFirst).map((instance) => drawInstance(service, instance)),
      shell(command("service get", ["--all"], [service])),
    ];
  },
};

export const detailViews = { service };

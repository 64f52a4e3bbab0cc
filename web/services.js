// Services and the health of their instances.

import { copyButton, facts, h, link, plural, size, state, withCode } from "./dom.js";
import { numberColumn, namedList, top } from "./lists.js";
import { button, command, shell } from "./dialog.js";
import { all, get } from "./server.js";

export const title = "Services";

const TONES = { CRITICAL: "wrong", WARNING: "waiting", PASSING: "done", DRAINING: "over" };
const worstFirst = (a, b) => Object.keys(TONES).indexOf(a.health) - Object.keys(TONES).indexOf(b.health);

export const load = ({ after }) => all("services", { after });

export const isDown = (service) => Number(service.critical) && !Number(service.passing) && !Number(service.warning);

function healthState(service) {
  if (isDown(service)) return ["wrong", "down"];
  if (Number(service.critical) + Number(service.warning)) return ["waiting", "degraded"];
  return Number(service.passing) ? ["done", "healthy"] : ["over", "not serving"];
}

const states = (service) => [healthState(service), service.guarded && ["wrong", "guarded"]];

export const draw = (found, route) => [
  top(title),
  namedList("services", route, {
    id: "services",
    label: "Services",
    ...found,
    prefix: "",
    states,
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

function drawInstance(service, instance) {
  const host = instance.address.includes(":") ? `[${instance.address}]` : instance.address;
  return h(
    "section",
    { key: instance.instance, class: "card" },
    h("h3", {}, instance.instance, " ", state(TONES[instance.health], instance.health.toLowerCase())),
    facts([
      ["Address", copyButton(`${host}:${instance.port}`)],
      ["Reason", instance.reason && h("span", { class: "lines" }, withCode(instance.reason))],
      ["Host", instance.host],
      ["Tags", instance.tags.join(", ")],
      ["Weight", instance.weight !== 1 && instance.weight],
      ["Owned by", instance.session !== "0" && link("session", instance.session)],
      ...Object.entries(instance.meta).map(([name, value]) => [
        name,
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
    const passing = instances.filter((one) => one.health === "PASSING").length;
    return [
      h("p", { class: "lead" }, `${passing} of ${plural(instances.length, "instance")} healthy.`),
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

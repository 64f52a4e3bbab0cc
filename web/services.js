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

const states = (service) => [
  isDown(service)
    ? ["wrong", "down"]
    : Number(service.critical) + Number(service.warning)
      ? ["waiting", "degraded"]
      : Number(service.passing)
        ? ["done", "healthy"]
        : ["over", "not serving"],
  service.guarded && ["wrong", "guarded"],
];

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

const service = {
  title: "Service",
  load: ({ name }) => get("services", { service: name, all: true }),
  draw({ instances, guarded, guard_percent: percent }, { name: service }) {
    const passing = instances.filter((one) => one.health === "PASSING").length;
    const act = (text, verb, instance, description, harmful) =>
      button(text, {
        title: `${text} ${instance.instance}?`,
        confirmLabel: text,
        description,
        harmful,
        call: `services:${verb === "undrain" ? "drain" : verb}`,
        message: () => ({
          service,
          instance: instance.instance,
          token: instance.token,
          ...(verb === "undrain" ? { undo: true } : {}),
        }),
      });
    return [
      h("p", { class: "lead" }, `${passing} of ${plural(instances.length, "instance")} healthy.`),
      guarded
        ? h(
            "p",
            { class: "refusal" },
            `More than ${percent} % of the instances became critical at once, so clients still get all of them.`,
          )
        : null,
      [...instances]
        .sort(worstFirst)
        .map((one) =>
          h(
            "section",
            { key: one.instance, class: "card" },
            h("h3", {}, one.instance, " ", state(TONES[one.health], one.health.toLowerCase())),
            facts([
              ["Address", copyButton(`${one.address.includes(":") ? `[${one.address}]` : one.address}:${one.port}`)],
              ["Reason", one.reason && h("span", { class: "lines" }, withCode(one.reason))],
              ["Host", one.host],
              ["Tags", one.tags.join(", ")],
              ["Weight", one.weight !== 1 && one.weight],
              ["Owned by", one.session !== "0" && link("session", one.session)],
              ...Object.entries(one.meta).map(([name, value]) => [
                name,
                value.length > 80 ? size(value.length) : value,
              ]),
            ]),
            h(
              "div",
              { class: "buttons" },
              one.health === "DRAINING"
                ? act("Undrain", "undrain", one, "New clients get this instance again.")
                : act("Drain", "drain", one, "New clients do not get this instance. Existing connections stay open."),
              act("Remove", "deregister", one, "The instance may register itself again.", true),
            ),
          ),
        ),
      shell(command("service get", ["--all"], [service])),
    ];
  },
};

export const detailViews = { service };

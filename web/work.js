// The Work section: its overview of problems, queues and schedules.

import { command, drawResponse, shell } from "./dialog.js";
import { h, link, moment, since } from "./dom.js";
import { job } from "./jobs.js";
import { filter, namedList, numberColumn, tab, top } from "./lists.js";
import { addLastErrors, problems } from "./now.js";
import { lastMinute, later, listQueues, oldest, queue, queueStates, rate } from "./queues.js";
import { drawRecords, keyView, listRecords, once } from "./records.js";
import { lastRun, schedule, scheduleState } from "./schedules.js";
import { all, readLists } from "./server.js";

export const title = "Work";

export async function load({ part, prefix, after, state }) {
  if (part === "records") return listRecords({ state, after });
  const found = await readLists({
    queues: listQueues({ prefix, after }),
    schedules: all("schedules", { prefix }),
    records: listRecords({}),
  });
  await addLastErrors(found.queues.rows ?? []);
  return found;
}

export function draw(data, route) {
  const isRecords = route.part === "records";
  return [
    top(title, isRecords ? null : filter(route, "Names that begin with")),
    h(
      "p",
      { class: "tabs" },
      tab("#work", !isRecords, "Overview"),
      tab("#work?part=records", isRecords, "Unfinished records"),
    ),
    isRecords ? drawRecords(data, route) : drawOverview(data, route),
    h("p", { class: "pages" }, "To find a finished request, job or reservation, paste its key into the search."),
  ];
}

/** The problems of this section, followed by the lists of queues and schedules. */
function drawOverview({ queues, schedules, records }, route) {
  const own = {
    queues: queues.rows ?? [],
    schedules: schedules.rows ?? [],
    attempts: records.rows ?? [],
    cut: records.more ? ["attempts"] : [],
  };

  return [
    drawResponse(records, () => null),
    route.prefix ? null : problems({ own, others: [] }, "work").list,

    h("h2", {}, "Queues"),
    drawResponse(queues, (found) =>
      namedList("queues", route, {
        id: "queues",
        label: "Queues",
        ...found,
        states: queueStates,
        age: oldest,
        waiters: "ready",
        key: (queue) => queue.name,
        columns: [
          ["Queue", (queue) => link("queue", queue.name)],
          numberColumn("Ready", "ready"),
          [
            "Oldest",
            (queue) => (Number(queue.ready) ? since(queue.oldest_ready_ms) : ""),
            null,
            (queue) => oldest(queue) || 0,
          ],
          numberColumn("Running", "leased"),
          ["Last minute", rate, null, lastMinute],
          ["Later", (queue) => later(queue) || h("small", {}, "0"), "less", later],
          numberColumn("Dead", "dead"),
        ],
        empty: [h("p", {}, "No queues yet. Try:"), shell(command("queue put", [], ["mails", "hello"]))],
      }),
    ),

    h("h2", {}, "Schedules"),
    drawResponse(schedules, (found) =>
      namedList("schedules", route, {
        id: "schedules",
        label: "Schedules",
        ...found,
        page: null,
        states: (schedule) => [scheduleState(schedule)],
        key: (schedule) => schedule.name,
        columns: [
          ["Schedule", (schedule) => link("schedule", schedule.name)],
          ["When", (schedule) => [schedule.calendar, " ", h("small", {}, schedule.time_zone || "UTC")]],
          ["Last run", lastRun, null, "last_run_unix_ms"],
          [
            "Next",
            ({ next_unix_ms: [next], paused }) =>
              next ? moment(next) : h("small", {}, paused ? "when resumed" : "never"),
            null,
            ({ next_unix_ms: [next] }) => Number(next ?? 0),
          ],
          ["Queue", (schedule) => link("queue", schedule.queue)],
        ],
        empty: [
          h("p", {}, "No schedules yet. Try:"),
          shell(command("schedule put", [], ["nightly", "0 2 * * *", "reports"])),
        ],
      }),
    ),
  ];
}

export const detailViews = {
  queue,
  job,
  schedule,
  once,
  reservation: keyView("Reservation", "pool"),
  "job-key": keyView("Job", "queue"),
};

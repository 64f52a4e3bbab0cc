// A schedule: its state, its next runs, and its buttons.

import { button, callCommand, shell } from "./dialog.js";
import { ago, count, facts, h, link, moment, now, plural, state } from "./dom.js";
import { jobState } from "./jobs.js";
import { get } from "./server.js";

const SCHEDULE_TONES = { ok: "done", paused: "over", overlapping: "waiting", waiting: "waiting" };

export const scheduleState = (schedule) => [SCHEDULE_TONES[schedule.state] ?? "wrong", schedule.state];

export const lastRun = (schedule) =>
  schedule.job_id && [
    link("job", schedule.job_id, ago(now() - schedule.last_run_unix_ms)),
    " ",
    schedule.last_run_state && jobState(schedule.last_run_state),
  ];

/**
 * Whether the browser supports a time zone. If it does not, times are displayed in the user's zone,
 * with its name.
 */
function isSupportedZone(zone) {
  try {
    return Boolean(new Intl.DateTimeFormat(undefined, { timeZone: zone || "UTC" }));
  } catch {
    return false;
  }
}

export const schedule = {
  title: "Schedule",
  load: ({ name }) => get("schedules", { name }),
  draw({ schedule }) {
    const { name, time_zone: zone } = schedule;
    const inZone = (unixMs) =>
      new Date(Number(unixMs)).toLocaleString(undefined, {
        timeZone: isSupportedZone(zone) ? zone || "UTC" : undefined,
        weekday: "short",
        dateStyle: undefined,
        year: "numeric",
        month: "short",
        day: "numeric",
        hour: "2-digit",
        minute: "2-digit",
        hourCycle: "h23",
        timeZoneName: "short",
      });

    const action = (text, verb, description) =>
      button(text, {
        title: `${text}: ${name}?`,
        confirmLabel: text,
        description,
        call: `schedules:${verb}`,
        message: () => ({ name }),
        done: ({ job }) => (job ? ["Job ", link("job", job.id), " was enqueued."] : null),
      });

    return [
      h(
        "p",
        { class: "lead" },
        schedule.paused
          ? "Paused."
          : ["Next job: ", schedule.next_unix_ms[0] ? moment(schedule.next_unix_ms[0]) : "never", "."],
      ),
      Number(schedule.late_ms)
        ? h("p", { class: "refusal" }, `The last job is late by ${Math.round(schedule.late_ms / 1_000)} s.`)
        : null,
      schedule.last_error
        ? h(
            "p",
            { class: "refusal" },
            `Its queue refused the job due ${inZone(schedule.last_error_unix_ms)}: ${schedule.last_error}`,
          )
        : null,

      facts([
        ["State", state(...scheduleState(schedule))],
        ["Calendar", schedule.calendar],
        ["Time zone", zone || "UTC"],
        ["Queue", link("queue", schedule.queue)],
        ["Jobs so far", count(schedule.enqueued)],
        ["Last run", lastRun(schedule)],
        ["Skipped since", schedule.skipped > 0 && plural(schedule.skipped, "run")],
        ["Failed job", schedule.failed_job_id && link("job", schedule.failed_job_id)],
      ]),

      h("h3", {}, "Next"),
      h(
        "ol",
        {},
        schedule.next_unix_ms.map((unixMs) => h("li", { key: unixMs }, inZone(unixMs), ", ", moment(unixMs))),
      ),

      h(
        "div",
        { class: "buttons" },
        schedule.paused
          ? action("Resume", "resume", "The next job is enqueued at the next scheduled time.")
          : action("Pause", "pause", "No jobs are enqueued until you resume it."),
        action("Run now", "run", "Enqueues a job now, in addition to the scheduled ones."),
      ),
      shell(callCommand("schedules:get", { name })),
    ];
  },
};

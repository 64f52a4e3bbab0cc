// A schedule: its state, its next runs, and its buttons.

import { button, callCommand, command, shell } from "./dialog.js";
import { ago, count, facts, h, link, moment, now, plural, state, withCode } from "./dom.js";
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

function enqueued({ id, duplicate, state }) {
  if (!duplicate) return ["Job ", link("job", id), " was enqueued."];
  const earlier = ["Its job ", link("job", id), " is still ", jobState(state), "."];
  return ["Nothing was enqueued, because the runs of this schedule may not overlap. ", earlier];
}

/** The ticks that have not run, and the command that runs the first of them. */
function missedTicks({ name, missed, missed_unlisted: unlisted }, inZone) {
  const range = ({ first_unix_ms: first, last_unix_ms: last, count, may_have_run: mayHaveRun }) =>
    h(
      "li",
      { key: first },
      inZone(first),
      first !== last && ` to ${inZone(last)} (${plural(count, "run")})`,
      mayHaveRun && ": may have run before a restore, so check your own records before you add --force",
    );
  const firstTick = missed[0] && new Date(Number(missed[0].first_unix_ms)).toISOString();

  return [
    h("h3", {}, "Missed"),
    h("ul", {}, unlisted > 0 && h("li", {}, plural(unlisted, "older run")), missed.map(range)),
    firstTick && shell(command("schedule run", ["--at", firstTick], [name])),
  ];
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
        name,
        call: `schedules:${verb}`,
        message: () => ({ name }),
        done: ({ job }) => job && enqueued(job),
      });
    const hasMissed = schedule.missed.length > 0 || schedule.missed_unlisted > 0;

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
            withCode(`Its queue refused the job due ${inZone(schedule.last_error_unix_ms)}: ${schedule.last_error}`),
          )
        : null,

      facts([
        ["State", state(...scheduleState(schedule))],
        ["Calendar", schedule.calendar],
        ["Time zone", zone || "UTC"],
        ["Queue", link("queue", schedule.queue)],
        ["Jobs so far", count(schedule.enqueued)],
        ["Last run", schedule.job_id && [inZone(schedule.last_run_unix_ms), ", ", lastRun(schedule)]],
        ["Skipped since", schedule.skipped > 0 && plural(schedule.skipped, "run")],
        ["Failed job", schedule.failed_job_id && link("job", schedule.failed_job_id)],
      ]),

      hasMissed && missedTicks(schedule, inZone),

      schedule.next_unix_ms.length > 0 && [
        h("h3", {}, "Next"),
        h(
          "ol",
          {},
          schedule.next_unix_ms.map((unixMs) => h("li", { key: unixMs }, inZone(unixMs), ", ", moment(unixMs))),
        ),
      ],

      h(
        "div",
        { class: "buttons" },
        schedule.paused
          ? action("Resume", "resume", "The next job is enqueued at the next scheduled time.")
          : action("Pause", "pause", "No jobs are enqueued until you resume it."),
        action("Run now", "run", "Enqueues a job now, in addition to the scheduled ones."),
        hasMissed && action("Dismiss missed", "dismiss", "The missed runs are given up, and no longer listed."),
      ),
      shell(callCommand("schedules:get", { name })),
    ];
  },
};

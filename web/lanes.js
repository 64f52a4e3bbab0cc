// Graphics: timelines with one row per client or step, and charts of the last hour.

import { TIME_OF_DAY, duration, h, now, span } from "./dom.js";

/** Round durations that can serve as the tick interval of a time axis. */
const STEPS = [1, 2, 5, 10, 20, 30, 60, 120, 300, 600, 1_200, 1_800, 3_600, 7_200, 10_800, 21_600, 43_200, 86_400].map(
  (seconds) => 1_000 * seconds,
);
const LINES_MAX = 4;

/**
 * A timeline. A row is `{ key, name, bars, marks }`, a bar `{ from, to, tone, text }` and a mark
 * `{ at, tone, text }`. Times are in milliseconds before now; `to` is 0 if the bar has not ended. A
 * name is a text or a link.
 *
 * With `endLabel`, the axis only names its start and its end. Times are then relative to that end,
 * which may be long ago. A bar may have its own `title`.
 */
export function lanes(rows, label, endLabel) {
  // The oldest bar or mark sets the scale. Positions are measured from the right edge.
  const longest = Math.max(
    endLabel ? 1 : 1_000,
    ...rows.flatMap((row) => [...row.bars.map((bar) => bar.from), ...row.marks.map((mark) => mark.at)]),
  );
  const step = endLabel ? longest : (STEPS.find((step) => longest / step <= LINES_MAX) ?? longest / LINES_MAX);
  const percent = (ms) => `${((100 * ms) / longest).toFixed(2)}%`;

  const bar = ({ from, to, tone, text, title }) =>
    h(
      "span",
      {
        class: `bar ${tone}`,
        title: title ?? `${text}, for ${span(from - to)}${to ? `, until ${span(to)} ago` : ""}`,
        style: { right: percent(to), width: percent(from - to) },
      },
      h("span", {}, text),
    );
  const mark = ({ at, tone, text }) =>
    h(
      "span",
      { class: `mark ${tone}`, title: `${text} ${span(at)} ago`, style: { right: percent(at) } },
      h("span", { class: "away" }, text),
    );

  const ticks = Array.from({ length: Math.floor(longest / step) }, (_, at) => step * (at + 1));
  return h(
    "figure",
    { class: "lanes", "aria-label": label, style: { "--step": percent(step) } },
    rows.map((row) =>
      h(
        "div",
        { key: row.key, class: "lane" },
        h("span", { class: "who", title: row.name.textContent ?? row.name }, row.name),
        h("span", { class: "track" }, row.bars.map(bar), row.marks.map(mark)),
      ),
    ),
    h(
      "figcaption",
      {},
      h("span", {}, endLabel ?? "now"),
      ticks.map((ms) => h("span", { style: { right: percent(ms) } }, endLabel ? "start" : span(ms))),
    ),
  );
}

/**
 * A timeline of one job. No interval between two events is drawn longer than `gapMax` milliseconds,
 * so a step of 5 ms stays visible beside a wait of three days.
 */
export function compressedLanes(rows, label, gapMax) {
  const times = rows.flatMap((row) => row.bars.flatMap((bar) => [bar.from, bar.to])).sort((a, b) => a - b);
  const positions = new Map();
  let length = 0;
  for (const [at, time] of times.entries()) {
    if (at) length += Math.min(time - times[at - 1], gapMax);
    positions.set(time, length);
  }

  const place = (bar) => ({ ...bar, from: positions.get(bar.from), to: positions.get(bar.to) });
  const placed = rows.map((row) => ({ ...row, bars: row.bars.map(place), marks: [] }));
  const total = times.at(-1) - times[0];
  return lanes(placed, label, `+${duration(total)}${length < total ? ", pauses shortened" : ""}`);
}

/** The member takes a sample every five seconds. A longer pause than this appears as a gap. */
const GAP = 12_000;

/**
 * A line chart, captioned with its newest value. `value` extracts a number or null from a sample,
 * and each sample has its time in `at`.
 */
export function chart(title, all, value, format) {
  // The x axis covers at least a minute, from 0 to 100.
  const end = now();
  const begin = Math.min(all[0]?.at ?? end, end - 60_000);
  const x = (at) => ((100 * (at - begin)) / (end - begin)).toFixed(2);

  // The line has one segment for each run of samples without a gap. The picture is 32 high, with
  // zero at 31 and the peak at 3.
  const samples = all.filter((sample) => value(sample) !== null);
  const highest = Math.max(...samples.map(value), 1e-9);
  const segments = [];
  samples.forEach((sample, index) => {
    const point = [x(sample.at), (31 - (28 * value(sample)) / highest).toFixed(1)];
    // The first point of a segment is added twice, so that a lone point is drawn as a dot.
    if (!index || sample.at - samples[index - 1].at > GAP) segments.push([point]);
    segments.at(-1).push(point);
  });

  const last = samples.at(-1);
  const isCurrent = last && end - last.at < GAP;
  const newest = isCurrent ? format(value(last)) : "no data";

  const step = STEPS.find((step) => (end - begin) / step <= LINES_MAX) ?? end - begin;
  const ticks = [];
  for (let at = Math.ceil(begin / step) * step; at < end; at += step) ticks.push(at);
  const timeLength = step < 60_000 ? "hh:mm:ss".length : "hh:mm".length;

  return h(
    "figure",
    { class: "chart" },
    h(
      "figcaption",
      {},
      h("span", {}, title, samples.length ? h("small", {}, `peak ${format(highest)}`) : null),
      h("strong", {}, newest),
    ),
    h(
      "svg",
      {
        viewBox: "0 0 100 32",
        preserveAspectRatio: "none",
        role: "img",
        "aria-label": `${title}: now ${newest}, at most ${format(highest)}`,
      },
      ticks.map((at) => h("path", { xmlns: true, d: `M${x(at)} 0V32` })),
      segments.map((points) => [
        h("polygon", { xmlns: true, points: `${points[0][0]},32 ${points.join(" ")} ${points.at(-1)[0]},32` }),
        h("polyline", { xmlns: true, points: points.join(" ") }),
      ]),
    ),
    h(
      "p",
      {},
      // Labels near the edges would be cut off.
      ticks
        .filter((at) => x(at) > 9 && x(at) < 91)
        .map((at) => h("span", { style: { left: `${x(at)}%` } }, TIME_OF_DAY.format(at).slice(0, timeLength))),
    ),
  );
}

// Shows the difference between two texts, line by line.

import { h } from "./dom.js";

/**
 * Diffing costs the product of the two line counts. Above the square of this limit, both texts are
 * displayed in full instead.
 */
const LINES_MAX = 2_000;
const AROUND = 3;

/** Renders the changed lines, with a few unchanged lines around them. */
export function diff(before, after) {
  const a = before.split("\n");
  const b = after.split("\n");
  if (before === after) return h("p", { class: "quiet" }, "No difference.");

  const isTooLong = a.length * b.length > LINES_MAX ** 2;
  const lines = isTooLong ? [...a.map((text) => ["-", text]), ...b.map((text) => ["+", text])] : compareLines(a, b);

  // Each run of lines that are far from any change becomes one ellipsis, except at the start.
  const isNearChange = lines.map((_, at) =>
    lines.slice(Math.max(0, at - AROUND), at + AROUND + 1).some(([sign]) => sign !== " "),
  );
  const classes = { "-": "removed", "+": "added" };
  const drawLine = ([sign, text], at) => {
    if (isNearChange[at]) return h("span", { class: classes[sign] }, `${sign} ${text}\n`);
    return isNearChange[at - 1] ? h("span", { class: "quiet" }, "…\n") : null;
  };
  return h("pre", { class: "diff" }, lines.map(drawLine));
}

/** The shortest edit from the lines `a` to `b`, as pairs of a sign (-, + or a space) and a line. */
function compareLines(a, b) {
  // `longest[i][j]` is the length of the longest common subsequence of `a[i..]` and `b[j..]`.
  const longest = Array.from({ length: a.length + 1 }, () => new Uint16Array(b.length + 1));
  for (let i = a.length - 1; i >= 0; i -= 1) {
    for (let j = b.length - 1; j >= 0; j -= 1) {
      longest[i][j] = a[i] === b[j] ? longest[i + 1][j + 1] + 1 : Math.max(longest[i + 1][j], longest[i][j + 1]);
    }
  }

  // Where the texts differ, skip the line that leaves more lines in common.
  const lines = [];
  for (let i = 0, j = 0; i < a.length || j < b.length;) {
    if (i < a.length && j < b.length && a[i] === b[j]) {
      lines.push([" ", a[i]]);
      i += 1;
      j += 1;
    } else if (j === b.length || (i < a.length && longest[i + 1][j] >= longest[i][j + 1])) {
      lines.push(["-", a[i]]);
      i += 1;
    } else {
      lines.push(["+", b[j]]);
      j += 1;
    }
  }
  return lines;
}

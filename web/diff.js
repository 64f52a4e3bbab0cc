// Shows the difference between two texts, line by line.

import { h } from "./dom.js";

/**
 * Diffing costs the product of the two line counts. Above the square of this limit, both texts are
 * displayed in full instead.
 */
const LINES_MAX = 2_000;
const AROUND = 3;

export function diff(before, after) {
  const [a, b] = [before.split("\n"), after.split("\n")];
  if (before === after) return h("p", { class: "quiet" }, "No difference.");
  const lines =
    a.length * b.length > LINES_MAX ** 2
      ? [...a.map((text) => ["-", text]), ...b.map((text) => ["+", text])]
      : compared(a, b);
  const near = lines.map((_, at) =>
    lines.slice(Math.max(0, at - AROUND), at + AROUND + 1).some(([sign]) => sign !== " "),
  );
  const words = { "-": "removed", "+": "added" };
  return h(
    "pre",
    { class: "diff" },
    lines.map(([sign, text], at) =>
      near[at]
        ? h("span", { class: words[sign] }, `${sign} ${text}\n`)
        : near[at - 1]
          ? h("span", { class: "quiet" }, "…\n")
          : null,
    ),
  );
}

function compared(a, b) {
  const longest = Array.from({ length: a.length + 1 }, () => new Uint16Array(b.length + 1));
  for (let i = a.length - 1; i >= 0; i -= 1) {
    for (let j = b.length - 1; j >= 0; j -= 1) {
      longest[i][j] = a[i] === b[j] ? longest[i + 1][j + 1] + 1 : Math.max(longest[i + 1][j], longest[i][j + 1]);
    }
  }
  const lines = [];
  for (let i = 0, j = 0; i < a.length || j < b.length; ) {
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

// Creates and updates elements, and formats times, sizes and names.
//
// Data from the server only goes into text nodes and attributes, and is never parsed as HTML.

/**
 * Creates an element: `h("p", { class: "small", onclick: open }, "text", child)`. `key` identifies
 * it among its siblings.
 */
export function h(tag, props = {}, ...children) {
  const node =
    tag === "svg" || props.xmlns
      ? document.createElementNS("http://www.w3.org/2000/svg", tag)
      : document.createElement(tag);

  // `own` has the properties that are not attributes, so that `patch` can copy them.
  node.own = {};
  for (const [name, value] of Object.entries(props)) {
    if (value === undefined || value === null || value === false || name === "xmlns") continue;
    if (name === "key") node.key = String(value);
    else if (name === "style") Object.entries(value).forEach(([style, of]) => node.style.setProperty(style, of));
    else if (name.startsWith("on") || name === "clock") node[name] = node.own[name] = value;
    else node.setAttribute(name, value === true ? "" : value);
  }

  node.append(...children.flat(Infinity).filter((child) => child !== null && child !== undefined && child !== false));
  // `patch` leaves typed text alone until the view supplies a value other than this one.
  if (props["data-keep"]) node.given = node.value;
  return node;
}

/**
 * Updates the DOM node `old` to match `next`. Elements that exist in both are reused, which
 * preserves focus, selection and clicks in progress.
 */
export function patch(old, next) {
  if (old.nodeName !== next.nodeName || old.key !== next.key) return old.replaceWith(next);
  if (old.nodeType === Node.TEXT_NODE) {
    if (old.data !== next.data) old.data = next.data;
    return;
  }
  // Keep a `<time>` element that refers to the same instant: a timer updates its text.
  if (old.clock && next.clock?.how === old.clock.how && Math.abs(next.clock.at - old.clock.at) < 1_000) return;

  // Replace the event handlers and the clock.
  for (const name of Object.keys(old.own ?? {})) if (!(name in next.own)) old[name] = null;
  old.own = next.own ?? {};
  Object.assign(old, old.own);

  // Preserve typed text and expanded sections until the view removes them or supplies a new value.
  if (old.hasAttribute("data-keep") && next.hasAttribute("data-keep")) {
    if (old.given !== next.given) old.value = old.given = next.given;
    return;
  }

  for (const { name } of [...old.attributes]) if (!next.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of next.attributes) {
    if (old.getAttribute(name) === value) continue;
    // The content security policy forbids style attributes, but lets scripts set styles.
    if (name === "style") old.style.cssText = value;
    else old.setAttribute(name, value);
  }

  patchChildren(old, next);
}

/** Matches children by their keys, and children without a key by their position. */
function patchChildren(old, next) {
  const nextKeys = new Set([...next.childNodes].map((child) => child.key));
  const oldByKey = new Map(
    [...old.childNodes].filter((child) => child.key !== undefined).map((child) => [child.key, child]),
  );

  // The children before the cursor are up to date.
  let cursor = old.firstChild;
  for (const child of [...next.childNodes]) {
    while (cursor?.key !== undefined && !nextKeys.has(cursor.key)) cursor = removeAndAdvance(cursor);

    const isByPosition = child.key === undefined && cursor?.key === undefined;
    const match = isByPosition ? cursor : oldByKey.get(child.key);
    if (!match) {
      old.insertBefore(child, cursor);
      continue;
    }

    if (match === cursor) cursor = cursor.nextSibling;
    else old.insertBefore(match, cursor);
    patch(match, child);
  }

  while (cursor) cursor = removeAndAdvance(cursor);
}

function removeAndAdvance(node) {
  const next = node.nextSibling;
  node.remove();
  return next;
}

// ---- Time, based on the server's clock, because the browser's may be wrong ----

let offset = Date.now() - performance.now();

export function setTime(unixMs) {
  offset = unixMs - performance.now();
}

/** Milliseconds since 1970, by the clock of the server. */
export const now = () => offset + performance.now();

const UNITS = [
  [86_400_000, "d"],
  [3_600_000, "h"],
  [60_000, "min"],
  [1_000, "s"],
];

/** A duration in words: `3 s`, `1 h 5 min`. */
export function span(ms) {
  ms = Math.max(0, Number(ms));
  const at = UNITS.findIndex(([length]) => ms >= length);
  if (at < 0) return ms < 1 ? "0 s" : "under 1 s";

  const [length, unit] = UNITS[at];
  const whole = Math.floor(ms / length);

  // Add the next smaller unit while the first number has only one digit.
  const [nextLength, nextUnit] = UNITS[at + 1] ?? [1];
  const rest = Math.floor((ms % length) / nextLength);
  return nextUnit && whole < 10 && rest ? `${whole} ${unit} ${rest} ${nextUnit}` : `${whole} ${unit}`;
}

/** Like `span`, but more exact if it is short: `250 ms`, `9.8 s`, `10 s`. */
export function duration(ms) {
  if (ms < 1_000) return `${Math.max(0, ms)}\u00a0ms`;
  return ms < 10_000 ? `${Math.floor(ms / 100) / 10}\u00a0s` : span(ms);
}

const WORDS = {
  ago: (ms) => (ms < 1_000 ? "now" : `${span(ms)} ago`),
  for: (ms) => span(ms),
  left: (ms) => (ms >= 0 ? "over" : `${span(-ms)} left`),
  in: (ms) => (ms >= 0 ? "now" : `in ${span(-ms)}`),
};

/** Cached, because creating a formatter costs more than using it a hundred times. */
const EXACT = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "long", hourCycle: "h23" });

/**
 * Date and time in the reader's time zone. The zone is included, because people send such times to
 * others.
 */
export function exactTime(unixMs) {
  const date = new Date(Number(unixMs));
  return Number.isNaN(date.getTime()) ? "" : EXACT.format(date);
}

/**
 * A relative time as text. After `showExact`, it includes the exact time, for users who cannot
 * hover with a mouse.
 */
const timeText = ({ at, how }) =>
  WORDS[how](now() - at) + (document.body.classList.contains("exact") ? ` (${exactTime(at)})` : "");

const clock = (at, how) =>
  h("time", { clock: { at, how }, title: exactTime(at), onclick: showExact }, timeText({ at, how }));

function update(time) {
  const text = timeText(time.clock);
  if (time.textContent !== text) time.firstChild.data = text;
}

/** Turns exact times on and off. */
export function showExact() {
  document.body.classList.toggle("exact");
  document.querySelectorAll("time").forEach(update);
}

/** The API stores "forever" as a hundred years, which then count down. */
const FOREVER = 50 * 365 * 86_400_000;

/**
 * Self-updating times: how long ago something happened, how long it has lasted, and how much time
 * remains.
 */
export const ago = (ms) => clock(now() - Number(ms), "ago");
export const since = (ms) => clock(now() - Number(ms), "for");
export const left = (ms) => (ms > FOREVER ? "forever" : clock(now() + Number(ms), "left"));
/** All times on the page use the 24-hour clock, like the logs that people compare them with. */
export const TIME_OF_DAY = new Intl.DateTimeFormat(undefined, { timeStyle: "medium", hourCycle: "h23" });
/** A past moment, in milliseconds since 1970: its time of day, and how long ago it was. */
export const when = (unixMs) => [
  `${TIME_OF_DAY.format(Number(unixMs))} `,
  h("small", {}, clock(Number(unixMs), "ago")),
];
/** A self-updating countdown to a time, given in milliseconds since 1970. */
export const moment = (unixMs) => clock(Number(unixMs), "in");

/**
 * Visible times are updated every second, and off-screen times only once in this many seconds,
 * because laying out a long table is slow.
 */
const OFFSCREEN_PERIOD = 10;
let tick = 0;

function updateTimes() {
  tick = (tick + 1) % OFFSCREEN_PERIOD;
  const isVisible = (time) => {
    // Measuring an element that the browser has skipped would force its layout. Old browsers lack
    // `checkVisibility`.
    if (time.checkVisibility?.({ contentVisibilityAuto: true }) === false) return false;
    const { top, bottom } = time.getBoundingClientRect();
    return bottom >= 0 && top <= innerHeight;
  };

  [...document.querySelectorAll("time")]
    .filter((time, at) => at % OFFSCREEN_PERIOD === tick || isVisible(time))
    .forEach(update);
}

/** Resolves after the browser has laid out and painted the next frame. */
export const afterPaint = () => new Promise((done) => requestAnimationFrame(() => setTimeout(done)));

/** A slow browser skips ticks until this time, or it would have no time left for clicks. */
let pausedUntil = 0;
const PAUSE_MAX = 15_000;

setInterval(async () => {
  const began = performance.now();
  if (document.hidden || began < pausedUntil) return;

  pausedUntil = began + PAUSE_MAX;
  updateTimes();
  dispatchEvent(new Event("tick"));
  await afterPaint();

  // Spend at most a fifth of the time on ticks.
  const ended = performance.now();
  pausedUntil = ended + Math.min(4 * (ended - began), PAUSE_MAX);
}, 1_000);
// A hidden page paints no frames, which says nothing about the browser's speed.
document.addEventListener("visibilitychange", () => afterPaint().then(() => (pausedUntil = 0)));

// ---- Sizes, numbers, names ----

/** A size in words: `12 bytes`, `3.4 MiB`, without a line break before the unit. */
export function size(bytes) {
  bytes = Number(bytes);
  if (bytes < 1_024) return bytes === 1 ? "1\u00a0byte" : `${bytes}\u00a0bytes`;
  const units = ["KiB", "MiB", "GiB", "TiB"];
  const at = Math.min(Math.floor(Math.log2(bytes) / 10), units.length);
  return `${(bytes / 1_024 ** at).toFixed(1)}\u00a0${units[at - 1]}`;
}

/** The size in bytes of a value that is text or base64. */
export const valueSize = (text, bytes = "") =>
  text ? new TextEncoder().encode(text).length : Math.floor((bytes.length * 3) / 4);

const GROUPED = new Intl.NumberFormat("en");

/** A count with its digits grouped. The API sends 64-bit numbers as text. */
export const count = (number) => GROUPED.format(BigInt(number ?? 0));

/** `1 lock`, `3 locks`. */
export const plural = (number, one, many = `${one}s`) => `${count(number)} ${Number(number) === 1 ? one : many}`;

/** The verb form for a number: `verb(1, "wait")` is `waits`. */
export const verb = (number, many, one = `${many}s`) => (Number(number) === 1 ? one : many);

/** A button that copies its text when clicked, for tokens, ids and commands. */
export function copyButton(text, label = text) {
  const copy = (event) => {
    const button = event.currentTarget;
    toClipboard(String(text));
    button.classList.add("copied");
    setTimeout(() => button.classList.remove("copied"), 1_000);
  };
  return h("button", { class: "copy", type: "button", title: "Copy", onclick: copy }, String(label));
}

/** `navigator.clipboard` requires https. */
function toClipboard(text) {
  if (navigator.clipboard) return void navigator.clipboard.writeText(text).catch(() => copyBySelection(text));
  copyBySelection(text);
}

/** Copies a text without the clipboard API, by selecting it in a hidden text box. */
function copyBySelection(text) {
  const area = h("textarea", { class: "away", "aria-hidden": "true" });
  area.value = text;
  const before = document.activeElement;
  (document.querySelector("dialog[open]") ?? document.body).append(area);
  area.select();
  document.execCommand("copy");
  area.remove();
  before?.focus();
}

/** Spaces, invisible characters, and characters that change the direction of the text. */
const ODD = /[\s\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu;
/** Zero-width joiners are not marked as invisible, because some languages and emoji need them. */
const JOINERS = "\u200c\u200d";

/**
 * Renders a name with its invisible characters marked, so that different names never appear
 * identical. The text itself is not changed.
 */
export function drawName(name) {
  const parts = [];
  let at = 0;
  for (const { 0: char, index } of name.matchAll(ODD)) {
    // A single space between words needs no mark: HTML only drops spaces at the ends and after
    // other spaces.
    const isPlainSpace = char === " " && /\S/.test(name[index - 1] ?? " ") && index < name.length - 1;
    if (isPlainSpace || JOINERS.includes(char)) continue;

    const code = char.codePointAt(0).toString(16).toUpperCase().padStart(4, "0");
    parts.push(
      name.slice(at, index),
      h("span", { class: "unseen", "data-as": char === " " ? "␣" : `U+${code}` }, char),
    );
    at = index + char.length;
  }
  return [...parts, name.slice(at)];
}

/** A link that opens the details of an object. */
export function link(kind, name, text = name, more = {}) {
  const href = address(kind, name);
  const label = text === name ? drawName(text) : text;
  return h(
    "a",
    { href, "aria-current": href === location.hash ? "true" : null, ...more },
    text === "" ? "(no name)" : label,
  );
}

/** How many characters at the end of a key stay visible. Keys tend to differ only there. */
const KEY_END = 12;

/** A link to a job that shows its key, or else its id. A key that does not fit loses its middle. */
export function jobLink({ id, key }) {
  const chars = [...(key ?? "")];
  if (chars.length <= KEY_END) return link("job", id, key);

  const parts = [chars.slice(0, -KEY_END), chars.slice(-KEY_END)].map((part) => h("span", {}, part.join("")));
  return link("job", id, parts, { class: "long-key", title: key, "aria-label": key });
}

/** Whether a URL parameter belongs to the details pane. All other parameters belong to the list. */
export const isDetailParam = (field) => /^(kind|name|at|tab|reason|jobs|holds)\b/.test(field);

/**
 * The URL that opens an object's details beside the current list, or the URL of the list alone.
 * Names go in the fragment, which browsers do not send, so no proxy can change them.
 */
export function address(kind, name) {
  const fields = new URLSearchParams(location.hash.split("?")[1] ?? "");
  [...fields.keys()].filter(isDetailParam).forEach((field) => fields.delete(field));
  if (kind) {
    fields.set("kind", kind);
    fields.set("name", name);
  }
  return `${location.hash.split("?")[0] || "#now"}${fields.size ? `?${fields}` : ""}`;
}

/**
 * A collapsible section whose content is created when it is first opened and never updated. Its
 * `key` must therefore change whenever its content does.
 */
export function collapsible(key, summary, make) {
  const fill = ({ target }) => {
    if (target.open && target.children.length === 1) target.append(make());
  };
  return h("details", { key, "data-keep": true, ontoggle: fill }, h("summary", {}, summary));
}

const PREVIEW_LENGTH = 120;

/** Shows the start of a payload or result, and the rest after a click. */
export function preview(text, bytes, label) {
  const isCut = text?.length > PREVIEW_LENGTH;
  if (!text) return bytes && secret(text, bytes, label);
  return [h("code", {}, text.slice(0, PREVIEW_LENGTH), isCut && "…"), isCut && secret(text, bytes, label)];
}

/** A value that may be secret, so it is only shown after a click. */
export function secret(text, bytes, label = "value") {
  const length = valueSize(text, bytes);
  if (!length) return "empty";
  return collapsible(`${label} ${text || bytes}`, `Show ${label}: ${size(length)}`, () =>
    h("pre", {}, text || `base64: ${bytes}`),
  );
}

/** Renders a text from the member, in which backticks enclose code. */
export const withCode = (text) =>
  text.split(/\x60([^\x60]+)\x60/).map((part, at) => (at % 2 ? h("code", {}, part) : part));

export const state = (tone, text) => h("span", { class: `state ${tone}` }, text);

/** A sentence after the symbol of its tone. */
export const sentence = (tone, text) => h("span", { class: "sentence" }, state(tone, ""), h("span", {}, text));

/** A text that may be long, such as an error. Lists show only its first lines. */
export const excerpt = (text) => text && h("span", { class: "excerpt" }, text);

/** A description list of name-value pairs. Pairs with an empty value are omitted. */
export function facts(pairs) {
  const given = pairs.filter(([, value]) => value !== null && value !== undefined && value !== "" && value !== false);
  return h(
    "dl",
    { class: "facts" },
    given.map(([name, value]) => [h("dt", {}, name), h("dd", {}, value)]),
  );
}

// ---- Tables ----

/** The rows of each table as they were last drawn. */
const drawn = new Map();

/**
 * Tables are not frozen until this time, so that users see the result of their own change
 * immediately.
 */
let changedUntil = 0;
addEventListener("changed", () => {
  changedUntil = performance.now() + 2_000;
});

/**
 * A table whose rows do not move while it is hovered or focused; a button above it reveals new
 * rows. Each of `columns` is a heading and a function that renders a row's cell; a third item
 * `less` hides the column on small screens. `key` identifies a row. `empty` is displayed if there
 * are no rows. `heading` can render a custom column heading.
 */
export function table({ id, columns, rows, key, empty, label, heading = () => null }) {
  const byKey = new Map(rows.map((row) => [key(row), row]));
  const element = document.getElementById(id);
  const before = drawn.get(id);

  // Changing the filter or page replaces the rows immediately, except during a click, which must
  // end on the row where it began. A new table is not in the document yet, so its pane is unknown
  // and the URLs of both panes are stored.
  const urls = { list: address(), open: location.hash };
  const pane = element?.closest("#open") ? "open" : "list";
  const isInUse = before?.urls[pane] === urls[pane] && element?.matches(":hover, :focus-within");
  const isFrozen = before && performance.now() > changedUntil && (isInUse || element?.matches(":active"));

  // A frozen table updates its rows in place, keeps those that are gone, and only counts new ones.
  let visibleRows = byKey;
  let newCount = 0;
  if (isFrozen) {
    visibleRows = new Map(before.rows);
    for (const [name, row] of byKey) {
      if (visibleRows.has(name)) visibleRows.set(name, row);
      else newCount += 1;
    }
  }
  drawn.set(id, { rows: visibleRows, urls: isFrozen ? before.urls : urls });
  if (!visibleRows.size && !newCount) return h("div", { key: id, class: "empty" }, empty);

  const drawHeading = (column) => {
    const [name, , rank] = column;
    return heading(column) || h("th", { scope: "col", class: rank }, name);
  };
  // On small screens a row is a block, and each cell shows its own heading.
  const cells = (row) => columns.map(([name, cell, rank]) => h("td", { "data-label": name, class: rank }, cell(row)));
  const drawRow = ([name, row]) => h("tr", { key: name, class: byKey.has(name) ? null : "gone" }, cells(row));
  const showNewRows = (event) => {
    drawn.delete(id);
    event.currentTarget.blur();
    dispatchEvent(new Event("redraw"));
  };

  return h(
    "div",
    { key: id, class: "table" },
    newCount ? h("button", { type: "button", class: "fresh", onclick: showNewRows }, `${newCount} new`) : null,
    h(
      "table",
      { id, "aria-label": label, style: { "--columns": columns.length } },
      h("thead", {}, h("tr", {}, columns.map(drawHeading))),
      h("tbody", {}, [...visibleRows].map(drawRow)),
    ),
  );
}

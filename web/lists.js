// Parts of long lists: order, filters, pages, and notes about names that the user may not see.

import { count, h, left, spelled, state, table } from "./dom.js";
import { ASK, grant } from "./question.js";
import { KINDS, names, seen, sees } from "./rights.js";

/** The address of the same view with some fields changed. */
export const to = (where, changes) => {
  // A position in a list is only valid for its order and filters.
  const kept = Object.entries(where).filter(([field]) => !field.endsWith(".from"));
  const { place, ...fields } = { ...Object.fromEntries(kept), ...changes };
  const query = new URLSearchParams(Object.entries(fields).filter(([, value]) => value));
  return `#${place}${query.size ? `?${query}` : ""}`;
};

export const top = (title, ...more) => h("header", { class: "top" }, h("h1", {}, title), more);

/**
 * A text box for one field of the address. It applies when the user presses Enter or leaves it, and
 * goes back to the first page; `page` is the field with the page.
 */
export function filter(where, label, field = "prefix", page = "after") {
  const set = ({ target }) => {
    // The user may have left the box by a click on a link without this filter, which then clears
    // the box.
    target.given = target.value;
    location.hash = to(where, { [field]: target.value, [page]: "" });
  };
  return h(
    "label",
    { class: "filter", key: `filter-${field}` },
    label,
    h("input", {
      "data-keep": true,
      "data-field": field,
      value: where[field] ?? "",
      onchange: set,
      autocomplete: "off",
      autocapitalize: "none",
      spellcheck: "false",
    }),
  );
}

/** A selection for one field of the address; `choices` maps its values to words. */
export function choice(where, label, field, choices) {
  const set = event => (location.hash = to(where, { [field]: event.target.value, after: "" }));
  return h(
    "label",
    { class: "filter", key: `choice-${field}` },
    label,
    h(
      "select",
      { "data-keep": true, onchange: set },
      Object.entries(choices).map(([value, text]) =>
        h("option", { value, selected: value === (where[field] ?? "") }, text),
      ),
    ),
  );
}

export const tab = (href, isCurrent, ...text) => h("a", { href, "aria-current": isCurrent && "true" }, text);

/**
 * Links to the jobs in each state. They drop the filter and the page, which belong to one state.
 */
export const tabs = (where, names, current) =>
  h(
    "p",
    { class: "tabs" },
    names.map(([name, text]) =>
      tab(to(where, { tab: name, jobs: "", reason: "", "jobs.age": "" }), name === current, text),
    ),
  );

/** Says which names with this prefix the user may not see; null if all of them are visible. */
export function hidden(kind, prefix = "") {
  if (sees(kind, prefix)) return null;
  const some = seen(kind, prefix);
  const what = [KINDS[kind], prefix ? [" that begin with ", h("code", {}, prefix)] : ""];
  return h(
    "div",
    { key: `hidden ${kind}`, class: "hidden" },
    some.length
      ? h(
          "p",
          {},
          ...["Your roles let you see only some ", what, ": "],
          some.map((right, at) => [at ? ", " : "", names(right)]),
          ".",
          ASK,
        )
      : h("p", {}, "Your roles do not let you see ", what, ".", ASK),
    grant({ right: `read ${kind}`, prefix }),
  );
}

/** A sortable column for a numeric field. Zeros are faint, so that other numbers stand out. */
export const counted = (name, field, rank) => [
  name,
  row => (Number(row[field]) ? count(row[field]) : h("small", {}, "0")),
  rank,
  field,
];

const SHOWN = 200;
/** States in the order in which they need attention. */
const TONES = ["wrong", "waiting", "held", "done", "plain", "over"];
/** Filters by number: the least value, or with a minus the limit. Ages are in seconds. */
const AGES = {
  "": "any",
  "-60": "under 1 min",
  "-3600": "under 1 h",
  "+60": "over 1 min",
  "+600": "over 10 min",
  "+3600": "over 1 h",
  "+86400": "over 1 d",
};
const WAITERS = { "": "any", "-1": "none", "+1": "1 or more", "+10": "10 or more" };
const isWithin = (limit, value) => !limit || (limit < 0 ? value < -limit : value >= limit);

/** The button that was clicked before its list showed the rows of a filter that was just typed. */
let earlyClick = null;

/**
 * Whether the rows that were drawn for `where` belong to the text in the filters beside `button`.
 * If not, it applies that text, and the button is clicked again when list `id` has the new rows.
 */
function isFiltered(where, id, button) {
  const boxes = [...button.closest("#list, #open").querySelectorAll("input[data-field]")];
  // A text box drops line breaks.
  const typed = boxes.find(box => box.value !== (where[box.dataset.field] ?? "").replace(/[\r\n]/g, ""));
  if (!typed) return true;
  // On a touch screen, the box may keep the focus, and then does not report the change.
  typed.onchange({ target: typed });
  earlyClick = { id, button, hash: location.hash };
  return false;
}

function repeatEarlyClick(id) {
  if (earlyClick?.id !== id) return;
  const { button, hash } = earlyClick;
  earlyClick = null;
  // By then the button has its new action, or is gone because nothing matches.
  queueMicrotask(() => button.isConnected && hash === location.hash && button.click());
}

/**
 * A table that can be sorted and filtered. It takes the options of `table`, with `rows` and `more`
 * from `all`. The user's choices are in the address, as `<id>.sort` and so on.
 *
 * - A fourth item makes a column sortable: a function of the row, or the name of a numeric field.
 *   The first column has the member's order.
 * - `states` returns the pairs of tone and word for a row. They add a column and a filter.
 * - `age` (in milliseconds) and `waiters` add filters, and are given like a fourth item.
 * - `order` is the first sort order. By default, the states that need attention come first.
 * - `matches` is a further filter, and `filtered` describes the filter of the caller, if it has one.
 * - `actions` draws buttons. It gets the rows that match, and the options that `bulk` needs.
 * - `page` is the field of the address that continues after a list that was cut.
 */
export function sorted(where, { rows, more, states, age, waiters, matches, filtered, actions, page, ...options }) {
  const { id, columns, empty } = options;
  const chosen = name => where[`${id}.${name}`] ?? "";
  const choose = (name, value) => to(where, { [`${id}.${name}`]: value });
  const value = (of, row) => (of.call ? of(row) : Number(row[of]));
  const statesOf = row => states?.(row).filter(Boolean) ?? [];
  const rank = ([tone]) => TONES.indexOf(tone);
  const drawStates = row => statesOf(row).map(pair => [state(...pair), " "]);
  if (states) columns.splice(1, 0, ["State", drawStates, null, row => -Math.min(...statesOf(row).map(rank))]);

  const within = rows.filter(
    row =>
      (!matches || matches(row)) &&
      (!age || isWithin(1_000 * chosen("age"), value(age, row))) &&
      (!waiters || isWithin(Number(chosen("waiters")), value(waiters, row))),
  );
  const word = chosen("state");
  const found = within.filter(row => !word || statesOf(row).some(pair => pair[1] === word));
  const counts = new Map();
  for (const [tone, word] of within.flatMap(statesOf)) counts.set(word, [tone, (counts.get(word)?.[1] ?? 0) + 1]);
  if (word && !counts.has(word)) counts.set(word, ["plain", 0]);

  const order = chosen("sort") || (options.order ?? (states ? "-State" : ""));
  const sign = order[0] === "-" ? -1 : 1;
  const by = columns.find(([name]) => name === order.replace(/^-/, "")) ?? columns[0];
  const ordered = found
    .map((row, at) => [by[3] ? value(by[3], row) : at, row])
    .sort(([a], [b]) => sign * ((a > b) - (a < b)))
    .map(([, row]) => row);
  const heading = column => {
    const [name, , rank, of] = column;
    const isFirst = column === columns[0];
    // Names begin with A, and numbers with the largest.
    const next = (column === by ? sign > 0 : !isFirst) ? `-${name}` : name;
    const direction = column === by && (sign > 0 ? "ascending" : "descending");
    const button = h("button", { type: "button", onclick: () => (location.hash = choose("sort", next)) }, name);
    return (of || isFirst) && h("th", { scope: "col", class: rank, "aria-sort": direction }, button);
  };

  const from = chosen("from") > 0 && chosen("from") < found.length ? Number(chosen("from")) : 0;
  const end = Math.min(from + SHOWN, found.length);
  const onclick = () => document.getElementById(id).scrollIntoView();
  const turn = (text, at) => h("a", { key: text, href: choose("from", at), onclick }, text);
  const ofAge = age && chosen("age") && `age: ${AGES[chosen("age")] ?? "other"}`;
  const filters = [filtered, word && `state: ${word}`, ofAge].filter(Boolean);
  const selection = {
    filter: [
      filters.length ? `Filter: ${filters.join("; ")}.` : "No filter is set.",
      found.length > SHOWN ? " This includes the rows on all pages of the list." : "",
    ].join(""),
    isReady: button => isFiltered(where, id, button),
  };
  repeatEarlyClick(id);
  return [
    rows.length
      ? h(
          "div",
          { key: `${id} tools`, class: "tools" },
          states &&
            h(
              "p",
              { class: "tabs" },
              tab(choose("state", ""), !word, `all ${count(within.length)}`),
              [...counts]
                .sort(([, a], [, b]) => rank(a) - rank(b))
                .map(([one, [tone, number]]) =>
                  tab(choose("state", one), one === word, state(tone, `${one} ${count(number)}`)),
                ),
            ),
          age && choice(where, "Age", `${id}.age`, AGES),
          waiters && choice(where, "Waiting", `${id}.waiters`, WAITERS),
          found.length && actions ? h("div", { key: "actions", class: "buttons" }, actions(ordered, selection)) : null,
        )
      : null,
    more || where[page]
      ? h(
          "p",
          { key: `${id} cut`, class: "pages cut" },
          `The list is too long to read at once. Order, filters and buttons only cover these ${count(rows.length)}.`,
          where[page] && h("a", { href: to(where, { [page]: "" }) }, "First part"),
          page && more ? h("a", { href: to(where, { [page]: more }) }, "Next part") : null,
        )
      : null,
    table({
      ...options,
      heading,
      rows: ordered.slice(from, end),
      empty: rows.length ? "Nothing matches the filters." : more || where[page] ? "This part is empty." : empty,
    }),
    found.length > SHOWN
      ? h(
          "p",
          { key: `${id} pages`, class: "pages" },
          `${count(from + 1)} to ${count(end)} of ${count(found.length)}`,
          from > 0 && turn("Previous page", Math.max(0, from - SHOWN)),
          end < found.length && turn("Next page", end),
        )
      : null,
  ];
}

/**
 * A sorted list of named things. If it has no rows, it says whether the list is empty, or whether
 * the permissions or the prefix are the reason.
 */
export function listed(kind, where, { prefix = where.prefix, page = "after", ...options }) {
  // Permissions for idempotency records are by scope, and the filter is by key.
  const rest = hidden(kind, kind === "idempotency" ? "" : prefix);
  const none = prefix ? ["No name begins with ", h("code", {}, spelled(prefix)), "."] : options.empty;
  const filtered = prefix && `names that begin with “${prefix}”`;
  return [sorted(where, { ...options, page, filtered, empty: rest ?? none }), options.rows.length ? rest : null];
}

/** Without a leader, the time is not known: 0. A session of Consul's clients may have no TTL. */
export const lease = ms => Number(ms) > 0 && (ms > 1e15 ? "no limit" : left(ms));

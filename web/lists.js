// Building blocks for long lists: sorting, filters, pagination, and notices about names that the
// user may not see.

import { count, h, left, drawName, state, table } from "./dom.js";
import { ASK_ADMIN, grant } from "./dialog.js";
import { KINDS, names, readPermissions, mayReadAll } from "./permissions.js";

/** The URL of the current view with some parameters changed. */
export const to = (route, changes) => {
  // A position in a list is only valid for its order and filters.
  const kept = Object.entries(route).filter(([field]) => !field.endsWith(".from"));
  const { section, ...fields } = { ...Object.fromEntries(kept), ...changes };
  const query = new URLSearchParams(Object.entries(fields).filter(([, value]) => value));
  return `#${section}${query.size ? `?${query}` : ""}`;
};

export const top = (title, ...more) => h("header", { class: "top" }, h("h1", {}, title), more);

/**
 * A text box bound to one URL parameter. The filter applies when the user presses Enter or leaves
 * the box, and resets the list to its first page; `page` names the pagination parameter.
 */
export function filter(route, label, field = "prefix", page = "after") {
  const set = ({ target }) => {
    // Record the typed text as the box's last supplied value, so that a redraw clears the box if
    // the user left it by clicking a link without this filter.
    target.given = target.value;
    location.hash = to(route, { [field]: target.value, [page]: "" });
  };
  return h(
    "label",
    { class: "filter", key: `filter-${field}` },
    label,
    h("input", {
      "data-keep": true,
      "data-field": field,
      value: route[field] ?? "",
      onchange: set,
      autocomplete: "off",
      autocapitalize: "none",
      spellcheck: "false",
    }),
  );
}

/** A drop-down bound to one URL parameter; `choices` maps its values to labels. */
export function choice(route, label, field, choices) {
  const set = (event) => (location.hash = to(route, { [field]: event.target.value, after: "" }));
  return h(
    "label",
    { class: "filter", key: `choice-${field}` },
    label,
    h(
      "select",
      { "data-keep": true, onchange: set },
      Object.entries(choices).map(([value, text]) =>
        h("option", { value, selected: value === (route[field] ?? "") }, text),
      ),
    ),
  );
}

export const tab = (href, isCurrent, ...text) => h("a", { href, "aria-current": isCurrent && "true" }, text);

/**
 * Tabs for the job states. Switching tabs resets the filter and the page, which apply to one state
 * only.
 */
export const tabs = (route, names, current) =>
  h(
    "p",
    { class: "tabs" },
    names.map(([name, text]) =>
      tab(to(route, { tab: name, jobs: "", reason: "", "jobs.age": "" }), name === current, text),
    ),
  );

/**
 * A notice that explains which names with this prefix the user may not see, or null if all are
 * visible.
 */
export function hidden(kind, prefix = "") {
  if (mayReadAll(kind, prefix)) return null;

  const some = readPermissions(kind, prefix);
  const subject = [KINDS[kind], prefix ? [" that begin with ", h("code", {}, prefix)] : ""];
  return h(
    "div",
    { key: `hidden ${kind}`, class: "hidden" },
    some.length
      ? h(
          "p",
          {},
          ...["Your roles let you see only some ", subject, ": "],
          some.map((right, at) => [at ? ", " : "", names(right)]),
          ".",
          ASK_ADMIN,
        )
      : h("p", {}, "Your roles do not let you see ", subject, ".", ASK_ADMIN),
    grant({ permission: `read ${kind}`, prefix }),
  );
}

/** A sortable column for a numeric field. Zeros are faint, so that other numbers stand out. */
export const numberColumn = (name, field, rank) => [
  name,
  (row) => (Number(row[field]) ? count(row[field]) : h("small", {}, "0")),
  rank,
  field,
];

const PAGE_SIZE = 200;
/** State colours, the most urgent first. */
const TONES = ["wrong", "waiting", "held", "done", "plain", "over"];
/** Numeric filters: `+N` means at least N, and `-N` means less than N. Ages are in seconds. */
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

/**
 * A click that was deferred because the list did not yet reflect a filter that the user had just
 * typed.
 */
let earlyClick = null;

/**
 * Whether the rows drawn for `route` match the text in the filter boxes beside `button`. If not,
 * this applies the typed filter, and clicks the button again once list `id` has the new rows.
 */
function isFiltered(route, id, button) {
  const boxes = [...button.closest("#list, #open").querySelectorAll("input[data-field]")];
  // Compare without line breaks, because a text box drops them.
  const typed = boxes.find((box) => box.value !== (route[box.dataset.field] ?? "").replace(/[\r\n]/g, ""));
  if (!typed) return true;

  // On a touch screen, the box may keep the focus, and then fires no change event.
  typed.onchange({ target: typed });
  earlyClick = { id, button, hash: location.hash };
  return false;
}

function repeatEarlyClick(id) {
  if (earlyClick?.id !== id) return;
  const { button, hash } = earlyClick;
  earlyClick = null;
  // After the redraw, the button acts on the new rows, or has been removed because nothing matches.
  queueMicrotask(() => button.isConnected && hash === location.hash && button.click());
}

/** Reads a value from a row. `field` is a function of the row, or the name of a numeric field. */
const fieldValue = (field, row) => (typeof field === "function" ? field(row) : Number(row[field]));

const toneRank = (tone) => TONES.indexOf(tone);

/** One tab for each word among these states, with its number of rows, the most urgent first. */
function stateTabs(states, selected, choose) {
  // If a word has several tones, its tab gets the most urgent one, which comes last.
  states.sort(([a], [b]) => toneRank(b) - toneRank(a));
  const counts = new Map();
  for (const [tone, word] of states) counts.set(word, { tone, number: (counts.get(word)?.number ?? 0) + 1 });
  if (selected && !counts.has(selected)) counts.set(selected, { tone: "plain", number: 0 });

  return [...counts]
    .sort(([, a], [, b]) => toneRank(a.tone) - toneRank(b.tone))
    .map(([word, { tone, number }]) =>
      tab(choose("state", word), word === selected, state(tone, `${word} ${count(number)}`)),
    );
}

/**
 * Sorts rows by `order`: the name of a column, after a `-` if it is descending. Also returns the
 * function that renders the headings, which change the order when they are clicked.
 */
function sortRows(rows, columns, order, choose) {
  const isAscending = order[0] !== "-";
  const sign = isAscending ? 1 : -1;
  const sortColumn = columns.find(([name]) => name === order.replace(/^-/, "")) ?? columns[0];
  const [, , , sortField] = sortColumn;
  const sortedRows = rows
    .map((row, at) => [sortField ? fieldValue(sortField, row) : at, row])
    .sort(([a], [b]) => sign * ((a > b) - (a < b)))
    .map(([, row]) => row);

  const heading = (column) => {
    const [name, , rank, field] = column;
    const isFirst = column === columns[0];
    if (!field && !isFirst) return null;

    // The first click sorts names in ascending order, and numbers in descending order.
    const isNextDescending = column === sortColumn ? isAscending : !isFirst;
    const next = isNextDescending ? `-${name}` : name;
    const direction = column === sortColumn && (isAscending ? "ascending" : "descending");
    const button = h("button", { type: "button", onclick: () => (location.hash = choose("sort", next)) }, name);
    return h("th", { scope: "col", class: rank, "aria-sort": direction }, button);
  };
  return { sortedRows, heading };
}

/** The position in the loaded rows, with links to the previous and the next page. */
function pageLinks(id, from, total, choose) {
  const end = Math.min(from + PAGE_SIZE, total);
  const onclick = () => document.getElementById(id).scrollIntoView();
  const pageLink = (text, at) => h("a", { key: text, href: choose("from", at), onclick }, text);
  return h(
    "p",
    { key: `${id} pages`, class: "pages" },
    `${count(from + 1)} to ${count(end)} of ${count(total)}`,
    from > 0 && pageLink("Previous page", Math.max(0, from - PAGE_SIZE)),
    end < total && pageLink("Next page", end),
  );
}

/**
 * A table that can be sorted and filtered. It takes the options of `table`, with `rows` and `more`
 * from `all`. The user's choices are in the URL, as `<id>.sort` and so on.
 *
 * - A fourth item makes a column sortable: a function of the row, or the name of a numeric field.
 *   The first column has the member's order.
 * - `states` returns the pairs of tone and word for a row. They add a column and a filter.
 * - `age` (in milliseconds) and `waiters` add filters, and take the same form as a fourth item.
 * - `order` is the initial sort order. By default, the states that need attention come first.
 * - `matches` is a further filter, and `filtered` describes the filter of the caller, if it has
 *   one.
 * - `actions` draws buttons. It gets the rows that match, and the options that `bulkButton` needs.
 * - `page` names the URL parameter that continues a truncated list.
 */
export function sortableTable(
  route,
  { rows, more, states, age, waiters, matches, filtered, actions, page, ...options },
) {
  const { id, columns, empty } = options;
  const chosen = (name) => route[`${id}.${name}`] ?? "";
  const choose = (name, value) => to(route, { [`${id}.${name}`]: value });

  // The state column sorts by the most urgent state of each row.
  const statesOf = (row) => states?.(row).filter(Boolean) ?? [];
  if (states) {
    const drawStates = (row) => statesOf(row).map((pair) => [state(...pair), " "]);
    const urgency = (row) => -Math.min(...statesOf(row).map(([tone]) => toneRank(tone)));
    columns.splice(1, 0, ["State", drawStates, null, urgency]);
  }

  // Filter by state last, because the tabs count the rows of all states.
  const candidates = rows.filter(
    (row) =>
      (!matches || matches(row)) &&
      (!age || isWithin(1_000 * chosen("age"), fieldValue(age, row))) &&
      (!waiters || isWithin(Number(chosen("waiters")), fieldValue(waiters, row))),
  );
  const stateFilter = chosen("state");
  const results = candidates.filter((row) => !stateFilter || statesOf(row).some(([, word]) => word === stateFilter));

  const order = chosen("sort") || (options.order ?? (states ? "-State" : ""));
  const { sortedRows, heading } = sortRows(results, columns, order, choose);

  // Bulk actions apply to all results, so their dialogs say how those were selected.
  const hasPages = results.length > PAGE_SIZE;
  const ageFilter = age && chosen("age") && `age: ${AGES[chosen("age")] ?? "other"}`;
  const filters = [filtered, stateFilter && `state: ${stateFilter}`, ageFilter].filter(Boolean);
  const selection = {
    filter: filters.length ? `Filter: ${filters.join("; ")}.` : "No filter is set.",
    isReady: (button) => isFiltered(route, id, button),
  };
  if (hasPages) selection.filter += " This includes the rows on all pages of the list.";
  repeatEarlyClick(id);

  const drawTools = () =>
    h(
      "div",
      { key: `${id} tools`, class: "tools" },
      states &&
        h(
          "p",
          { class: "tabs" },
          tab(choose("state", ""), !stateFilter, `all ${count(candidates.length)}`),
          stateTabs(candidates.flatMap(statesOf), stateFilter, choose),
        ),
      age && choice(route, "Age", `${id}.age`, AGES),
      waiters && choice(route, "Waiting", `${id}.waiters`, WAITERS),
      results.length && actions ? h("div", { key: "actions", class: "buttons" }, actions(sortedRows, selection)) : null,
    );

  // A very long list is loaded in parts, and each part is displayed in pages.
  const hasParts = more || route[page];
  const partLinks = () =>
    h(
      "p",
      { key: `${id} cut`, class: "pages cut" },
      `The list is too long to load at once. Sorting, filters and buttons apply only to these ${count(rows.length)}.`,
      route[page] && h("a", { href: to(route, { [page]: "" }) }, "First part"),
      page && more ? h("a", { href: to(route, { [page]: more }) }, "Next part") : null,
    );
  const from = chosen("from") > 0 && chosen("from") < results.length ? Number(chosen("from")) : 0;
  const noRows = hasParts ? "This part is empty." : empty;

  return [
    rows.length ? drawTools() : null,
    hasParts ? partLinks() : null,
    table({
      ...options,
      heading,
      rows: sortedRows.slice(from, from + PAGE_SIZE),
      empty: rows.length ? "Nothing matches the filters." : noRows,
    }),
    hasPages ? pageLinks(id, from, results.length, choose) : null,
  ];
}

/**
 * A sorted list of named objects. If it has no rows, it explains whether no objects exist, or
 * permissions or the prefix filter hide them.
 */
export function namedList(kind, route, { prefix = route.prefix, page = "after", ...options }) {
  const rest = hidden(kind, prefix);
  const none = prefix ? ["No name begins with ", h("code", {}, drawName(prefix)), "."] : options.empty;
  const filtered = prefix && `names that begin with “${prefix}”`;
  return [sortableTable(route, { ...options, page, filtered, empty: rest ?? none }), options.rows.length ? rest : null];
}

/**
 * Renders the remaining time of a lease. 0 means unknown, because the cluster has no leader. A
 * Consul session may have no TTL.
 */
export const lease = (ms) => Number(ms) > 0 && (ms > 1e15 ? "no limit" : left(ms));

// Parts of long lists: filters, pages, and notes about names that the user may not see.

import { h, left, spelled, table } from "./dom.js";
import { ASK, grant } from "./question.js";
import { KINDS, names, seen, sees } from "./rights.js";
import { cluster } from "./server.js";

/** The address of the same view with some fields changed. */
export const to = (where, changes) => {
  const { place, ...fields } = { ...where, ...changes };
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

export function pages(where, next, field = "after") {
  const first = where[field] ? h("a", { href: to(where, { [field]: "" }) }, "First page") : null;
  const more = next && next !== "0" ? h("a", { href: to(where, { [field]: next }) }, "Next page") : null;
  return first || more ? h("p", { class: "pages", key: `pages-${field}` }, first, " ", more) : null;
}

export const onlyFirst = next =>
  next ? h("p", { class: "quiet" }, "Only the first ones are shown. Use the filter to find others.") : null;

/**
 * Links to the jobs in each state. They drop the filter and the page, which belong to one state.
 */
export const tabs = (where, names, current) =>
  h(
    "p",
    { class: "tabs" },
    names.map(([name, text]) =>
      h(
        "a",
        { href: to(where, { tab: name, jobs: "", reason: "" }), "aria-current": name === current ? "true" : null },
        text,
      ),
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

/** For an empty page that is not the first one. */
export const EMPTY_PAGE = "This page is empty now.";

/**
 * The table of a list. If it has no rows, it says whether the list is empty, or whether the
 * permissions, the filter or the page are the reason.
 */
export function listed(kind, { prefix, after }, options) {
  // Permissions for idempotency records are by scope, and the filter is by key.
  const rest = hidden(kind, kind === "idempotency" ? "" : prefix);
  const none = after
    ? EMPTY_PAGE
    : prefix
      ? ["No name begins with ", h("code", {}, spelled(prefix)), "."]
      : options.empty;
  return [table({ ...options, empty: rest ?? none }), options.rows.length ? rest : null];
}

/**
 * The leader, if it is another member. Only the leader knows when sessions expire; others report 0.
 */
function otherLeader() {
  const leader = cluster.status?.members.find(member => member.leader);
  return leader?.id === cluster.status?.member_id ? null : leader;
}

export function lease(ms) {
  // A session of Consul's clients may have no TTL.
  if (Number(ms) > 0) return ms > 1e15 ? "no limit" : left(ms);
  const leader = otherLeader();
  return leader ? h("small", {}, `known only to the leader, ${leader.name}`) : null;
}

export const leases = (ms, rank) => (otherLeader() ? [] : [["Lease", row => lease(ms(row)), rank]]);

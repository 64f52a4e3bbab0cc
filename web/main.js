// The frame of the page: navigation, search, a list, and the details of one thing beside it.
//
// A view is `{ load(route), draw(data, route), head() }`; only details have a head. The page loads
// it at once, after each change, and every few seconds, because leases run out. Loading pauses
// while the page is hidden, and never takes more than a tenth of the time.

import { address, count, h, isOfThing, patch, several, showExact, spelled, table } from "./dom.js";
import { access, cluster, isKnown, listen } from "./server.js";
import { fullLabel, label, refusal } from "./question.js";
import { find } from "./search.js";
import * as login from "./login.js";
import * as now from "./now.js";
import * as locks from "./locks.js";
import * as work from "./work.js";
import * as data from "./data.js";
import * as services from "./services.js";
import * as members from "./members.js";
import * as events from "./events.js";

const PLACES = { now, locks, work, data, services, cluster: members, events };
const THINGS = Object.assign({}, ...Object.values(PLACES).map(place => place.things ?? {}));

/** Time between two reads of a view: after a change, and without one. */
const SOON = 1_000;
const LATER = 3_000;
/** One slow response must not leave old data on the page for minutes. */
const REST_MAX = 15_000;
/** Time between two updates of the numbers in the navigation. */
const MARKS = 15_000;

function route() {
  const [place, fields] = location.hash.slice(1).split("?");
  return {
    ...Object.fromEntries(new URLSearchParams(fields ?? "")),
    place: Object.hasOwn(PLACES, place) ? place : "now",
  };
}

class Pane {
  constructor(root) {
    Object.assign(this, { root, view: null, turn: 0, rest: 0, readAt: 0, revision: null });
  }

  /**
   * `what` identifies the content. If it is the same, the old data stays until the new data is
   * there.
   */
  show(view, where, what) {
    const isOther = what !== this.what || where.after !== this.where.after;
    Object.assign(this, { view, where, what, data: undefined, error: null, rest: 0, revision: null });
    this.root.hidden = !view;
    if (isOther) {
      this.root.replaceChildren(h("div", {}, view?.head?.(), view ? h("p", { class: "quiet" }, "Loading…") : null));
      this.root.scrollTop = 0;
    }
    if (view) this.read();
  }

  /**
   * Reads again when it is time, and at once if the member or the majority was lost or has
   * returned: a read that began before may wait for a long time.
   */
  tick() {
    if (!this.view || document.hidden || !this.root.offsetParent) return;
    if (this.majority !== cluster.status?.has_majority || this.live !== cluster.live) return this.read();
    if (this.busy) return;
    const passed = performance.now() - this.readAt;
    const hasChanged = this.revision !== cluster.status?.revision;
    if (passed >= Math.max(this.rest, hasChanged ? SOON : LATER)) this.read();
  }

  /** Loads and draws the view. The response is dropped if another read has begun since. */
  async read() {
    if (!this.view) return;
    const { where } = this;
    const turn = (this.turn += 1);
    this.busy = true;
    await isKnown;
    if (turn !== this.turn) return;
    this.majority = cluster.status?.has_majority;
    this.live = cluster.live;
    this.revision = cluster.status?.revision;
    const began = performance.now();
    let data,
      error = null;
    try {
      data = await this.view.load(where);
    } catch (failure) {
      error = failure;
    }
    if (turn !== this.turn) return;
    this.error = error;
    if (!error) this.data = data;
    this.draw();
    menu();
    // The layout of a long table counts as part of the time.
    await new Promise(done => requestAnimationFrame(() => setTimeout(done)));
    if (turn !== this.turn) return;
    this.busy = false;
    this.readAt = performance.now();
    this.rest = Math.min(10 * (this.readAt - began), REST_MAX);
  }

  /** The drawn view. It can fail if the page is older than the member, or has a bug. */
  content() {
    try {
      return this.view.draw(this.data, this.where);
    } catch (failure) {
      reportError(failure);
      const says = "This could not be shown. The member may have been upgraded: reload the page.";
      return h("p", { class: "refusal", role: "alert" }, says);
    }
  }

  draw() {
    if (!this.view || (this.data === undefined && !this.error)) return;
    const old = this.data !== undefined && (this.error || !cluster.live || cluster.status?.has_majority === false);
    // The alarm at the top already says that the member does not answer.
    const isKnownError = (!cluster.live || cluster.isLoggedOut) && this.data !== undefined;
    const next = h(
      "div",
      { class: old ? "old" : null },
      // Always there, because on a phone it has the only way to close the details.
      this.view.head?.(),
      this.error && !isKnownError
        ? h("div", { key: "error", class: "error" }, h("p", {}, "Could not load this."), refusal(this.error))
        : null,
      this.data === undefined ? null : h("div", { key: "view" }, this.content()),
    );
    const hadFocus = this.root.contains(document.activeElement);
    patch(this.root.firstChild, next);
    // The element with the focus may be gone, such as the button that was pressed.
    if (hadFocus && !this.root.contains(document.activeElement)) this.root.focus({ preventScroll: true });
  }
}

// ---- The frame ----

const search = h("input", {
  id: "search",
  type: "search",
  placeholder: "Find a name  /",
  "aria-label": "Find a name",
  autocomplete: "off",
  spellcheck: "false",
  "data-keep": true,
});
const found = h("div", { id: "found", hidden: true });
const places = h("nav", { "aria-label": "Places" });
const alarm = h("p", { id: "trouble", hidden: true });
const health = h("p", { id: "health", role: "status" });
const list = h("section", { id: "list", "aria-label": "Place", tabindex: -1 });
const open = h("aside", { id: "open", "aria-label": "Details", tabindex: -1 });

function frame() {
  document.getElementById("starting").remove();
  document.body.prepend(
    h(
      "a",
      {
        class: "skip",
        href: "#list",
        onclick: event => {
          event.preventDefault();
          list.querySelector("a, button, input")?.focus();
        },
      },
      "Skip to content",
    ),
    h("button", { class: "skip", type: "button", onclick: showExact }, "Exact times"),
    h(
      "header",
      {},
      h("h1", { class: "brand" }, h("a", { href: "#now" }, "Tenure")),
      h("span", { id: "label" }),
      h("div", { class: "search" }, search, found),
      health,
      login.frame,
    ),
    places,
    h("main", {}, alarm, list, open),
  );
}

const panes = [new Pane(list), new Pane(open)];
let shown = "";
let isStarted = false;

function menu() {
  const { place } = route();
  const links = Object.entries(PLACES).map(([name, { title }]) => {
    const [number, tone] = now.badge(name);
    const says = `${several(number, "thing")} to look at`;
    const mark = number ? [" ", h("strong", { class: tone, title: says }, count(number))] : null;
    return h("a", { href: `#${name}`, "aria-current": name === place ? "page" : null }, title, mark);
  });
  patch(places, h("nav", { "aria-label": "Places" }, links));
}

function go() {
  const where = route();
  const view = PLACES[where.place];
  menu();
  const { kind, name } = where;
  // Fields with a dot only sort and filter the rows that were read: see `sorted`.
  const ofList = JSON.stringify(Object.entries(where).filter(([field]) => !isOfThing(field) && !field.includes(".")));
  if (shown !== ofList) {
    shown = ofList;
    list.setAttribute("aria-label", view.title);
    panes[0].show(view, where, where.place);
  } else {
    panes[0].where = where;
    panes[0].draw();
  }
  const thing = Object.hasOwn(THINGS, kind) ? THINGS[kind] : null;
  const before = panes[1].what && panes[1].where;
  panes[1].show(thing && { ...thing, head: () => head(kind, name, thing) }, where, thing && `${kind} ${name}`);
  // On a small screen the details cover the list. Afterwards, the row must be scrolled into view.
  const isCovered = !list.offsetParent;
  document.body.classList.toggle("opened", Boolean(thing));
  title();
  if (isStarted) follow(before, thing && where, isCovered);
  isStarted = true;
}

/**
 * Moves the focus to the details when they open, and back to their link in the list when they
 * close.
 */
function follow(before, after, wasCovered) {
  if (after && (before?.kind !== after.kind || before.name !== after.name)) open.focus({ preventScroll: true });
  if (after || !before) return;
  const href = address(before.kind, before.name);
  const back = [...list.querySelectorAll("a")].find(link => link.getAttribute("href") === href);
  back?.focus({ preventScroll: !wasCovered });
}

function head(kind, name, thing) {
  return h(
    "header",
    { key: "head", class: "thing" },
    h(
      "div",
      {},
      h("p", { class: "quiet" }, thing.title),
      h("h2", {}, spelled((thing.shown ?? String)(name) || "(no name)")),
    ),
    h("a", { href: address(), "aria-label": "Close the details", class: "close" }, "×"),
  );
}

function title() {
  const { place: at, kind, name } = route();
  document.title = `${(name && THINGS[kind]?.shown?.(name)) || name || PLACES[at].title} · ${fullLabel()}`;
}

/**
 * The state of the members as the views show it. When it changes, they are drawn at once: on a busy
 * machine, the next read may be far away.
 */
let shownMembers = "";

function onStatus() {
  const { status, live, isLoggedOut } = cluster;
  const name = document.getElementById("label");
  name.textContent = name.title = label();
  const [tone, word] = now.condition();
  const at = status && h("span", { "aria-hidden": true }, `revision ${count(status.revision)} · `);
  patch(health, h("p", { id: "health", role: "status", class: tone }, at, word));
  const wrong = now.trouble();
  // The age is outside of the alert, or a screen reader would repeat the alert every second.
  const old = wrong ? now.oldness() : null;
  const again = isLoggedOut && h("button", { type: "button", onclick: () => location.reload() }, "Log in again");
  patch(alarm, h("p", { id: "trouble", hidden: !wrong }, h("span", { role: "alert" }, wrong), " ", again || old));
  title();
  const members = status?.members.map(member => [member.name, member.connected, member.leader]);
  const before = shownMembers;
  shownMembers = JSON.stringify([live, status?.has_majority, members]);
  if (shownMembers !== before) panes.forEach(pane => pane.draw());
  for (const pane of panes) pane.tick();
  menu();
}

// ---- Search ----

const PAUSE = 150;
let searching = 0;

async function onSearch() {
  const turn = (searching += 1);
  const text = search.value;
  found.hidden = !text;
  if (!text) return;
  // Wait until the user stops typing.
  await new Promise(done => setTimeout(done, PAUSE));
  if (turn !== searching) return;
  const results = await find(text);
  if (turn !== searching) return;
  found.replaceChildren();
  found.replaceChildren(
    table({
      id: "results",
      label: "Found names",
      rows: results.things,
      key: row => `${row.kind} ${row.name}`,
      columns: [
        [
          "Name",
          row =>
            h(
              "a",
              { href: `#${row.place}?${new URLSearchParams({ kind: row.kind, name: row.name })}`, onclick: leave },
              row.shown ?? row.name,
            ),
        ],
        ["Kind", row => THINGS[row.kind].title],
      ],
      empty: results.failed.length
        ? ""
        : results.more
          ? "The first 1,000 names of each kind do not contain this. To find others, type how they begin."
          : results.isAll
            ? "No name contains this."
            : "No name that you may see contains this.",
    }),
    ...results.failed.map(what => h("p", { class: "refusal" }, `Could not load ${what}`)),
    results.more && results.things.length
      ? h("p", { class: "quiet" }, "There may be more. Type more of the name.")
      : "",
  );
}

function leave(event) {
  // A user who opens a result in another tab may want others, too.
  if (event?.ctrlKey || event?.metaKey || event?.shiftKey) return;
  search.value = "";
  found.hidden = true;
}

frame();
let finding;
search.addEventListener("input", () => (finding = onSearch()));
search.addEventListener("keydown", async event => {
  if (event.key !== "Enter") return;
  await finding;
  found.querySelector("a")?.click();
});
// Closes the results but not the details, even if the focus is among the results.
search.parentNode.addEventListener("keydown", event => {
  if (event.key !== "Escape") return;
  event.stopPropagation();
  leave();
  search.focus();
});
search.parentNode.addEventListener("focusout", event => {
  if (!search.parentNode.contains(event.relatedTarget)) found.hidden = true;
});
search.addEventListener("focus", () => (found.hidden = !search.value));
// A double click counts once: the second click would hit what has just appeared under the pointer.
document.addEventListener(
  "click",
  event => {
    if (event.detail > 1 && event.target.closest("a, button, summary")) {
      event.preventDefault();
      event.stopPropagation();
    }
  },
  true,
);
document.addEventListener("keydown", event => {
  // The same for Enter that is held down: it would confirm the dialog that has just opened.
  if (event.repeat && event.key === "Enter" && !event.target.closest("textarea")) event.preventDefault();
  if (event.key === "/" && !event.target.closest("input, textarea, select, dialog")) {
    event.preventDefault();
    search.focus();
  }
  // In a dialog, Escape only closes the dialog.
  const isFree = !event.target.closest("input, textarea, select") && !document.querySelector("dialog[open]");
  if (event.key === "Escape" && isFree && panes[1].what) location.hash = address();
});
addEventListener("hashchange", go);
addEventListener("status", onStatus);
let reader;
addEventListener("access", () => {
  login.enter();
  login.settle();
  login.draw();
  const before = reader;
  reader = JSON.stringify([access.mode, access.user, access.permissions]);
  // The first read has waited for the login anyway.
  if (before && before !== reader) panes.forEach(pane => pane.read());
  else panes.forEach(pane => pane.draw());
});
addEventListener("redraw", () => panes.forEach(pane => pane.draw()));
addEventListener("changed", () => {
  go();
  panes[0].read();
});
document.addEventListener("visibilitychange", () => panes.forEach(pane => pane.tick()));
setInterval(() => panes.forEach(pane => pane.tick()), SOON);
// The navigation shows the numbers of problems, whatever place is open.
const mark = () => document.hidden || route().place === "now" || now.load().then(menu);
setInterval(mark, MARKS);
isKnown.then(mark);
go();
listen();

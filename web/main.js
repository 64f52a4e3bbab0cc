// The page layout: navigation, search, a list pane, and a details pane for one object.
//
// A view is `{ load(route), draw(data, route), head() }`; only details have a head. The page loads
// a view when it opens, after each change, and every few seconds, because leases expire. Loading
// pauses while the page is hidden, and never takes more than a tenth of the time.

import {
  address,
  afterPaint,
  count,
  h,
  isDetailParam,
  patch,
  plural,
  showExact,
  drawName,
  table,
  withCode,
} from "./dom.js";
import { access, accessKnown, cluster, statusKnown, listen, namespaceUrl } from "./server.js";
import { fullLabel, label, drawError } from "./dialog.js";
import { find } from "./search.js";
import * as login from "./login.js";
import * as now from "./now.js";
import * as locks from "./locks.js";
import * as work from "./work.js";
import * as data from "./data.js";
import * as services from "./services.js";
import * as members from "./members.js";
import * as events from "./events.js";

const SECTIONS = { now, locks, work, data, services, cluster: members, events };
const DETAIL_VIEWS = Object.assign({}, ...Object.values(SECTIONS).map((section) => section.detailViews ?? {}));

/** The interval between reloads of a view: when the revision has changed, and when it has not. */
const RELOAD_AFTER_CHANGE = 1_000;
const RELOAD_IDLE = 3_000;
/**
 * The longest pause between reloads, so that one slow response cannot leave stale data on the page
 * for minutes.
 */
const RELOAD_PAUSE_MAX = 15_000;
/** The interval between updates of the problem counts in the navigation. */
const BADGE_INTERVAL = 15_000;

function currentRoute() {
  const [section, fields] = location.hash.slice(1).split("?");
  return {
    ...Object.fromEntries(new URLSearchParams(fields ?? "")),
    section: Object.hasOwn(SECTIONS, section) ? section : "now",
  };
}

/** The list or the details: displays one view, and keeps its data up to date. */
class Pane {
  constructor(root) {
    Object.assign(this, { root, view: null, generation: 0, pause: 0, readAt: 0, revision: null });
  }

  /**
   * Switches to a view. If `contentKey` is unchanged, the old data stays until the new data has
   * loaded.
   */
  show(view, route, contentKey) {
    const isOther = contentKey !== this.contentKey || route.after !== this.route.after;
    Object.assign(this, { view, route, contentKey, data: undefined, error: null, pause: 0, revision: null });
    this.root.hidden = !view;
    if (isOther) {
      this.root.replaceChildren(h("div", {}, view?.head?.(), view ? h("p", { class: "quiet" }, "Loading…") : null));
      this.root.scrollTop = 0;
    }
    if (view) this.read();
  }

  /**
   * Reloads the view when it is due, and immediately if the member or the majority was lost or has
   * returned, because a read that is already in flight may block for a long time.
   */
  tick() {
    if (!this.view || document.hidden || !this.root.offsetParent) return;
    if (this.majority !== cluster.status?.has_majority || this.live !== cluster.live) return this.read();
    if (this.busy) return;

    const elapsed = performance.now() - this.readAt;
    const hasChanged = this.revision !== cluster.status?.revision;
    if (elapsed >= Math.max(this.pause, hasChanged ? RELOAD_AFTER_CHANGE : RELOAD_IDLE)) this.read();
  }

  /** Loads and draws the view. The response is dropped if another read has begun since. */
  async read() {
    if (!this.view) return;
    this.generation += 1;
    const { route, generation } = this;
    this.busy = true;
    await Promise.all([statusKnown, accessKnown()]);
    if (generation !== this.generation) return;

    // `tick` compares these with the cluster to decide when to read again.
    this.majority = cluster.status?.has_majority;
    this.live = cluster.live;
    this.revision = cluster.status?.revision;

    const began = performance.now();
    let data;
    let error = null;
    try {
      data = await this.view.load(route);
    } catch (failure) {
      error = failure;
    }
    if (generation !== this.generation) return;

    this.error = error;
    if (!error) this.data = data;
    this.draw();
    drawMenu();

    // Wait for the next frame, so that the measured time includes the layout of a long table.
    await afterPaint();
    if (generation !== this.generation) return;
    this.busy = false;
    this.readAt = performance.now();
    this.pause = Math.min(10 * (this.readAt - began), RELOAD_PAUSE_MAX);
  }

  /**
   * Calls `render`, or renders an error if that fails because the page is older than the member or
   * has a bug.
   */
  guarded(render) {
    try {
      return render();
    } catch (failure) {
      reportError(failure);
      const text = "This could not be displayed. The member may have been upgraded: reload the page.";
      return h("p", { class: "refusal", role: "alert" }, text);
    }
  }

  draw() {
    const hasData = this.data !== undefined;
    if (!this.view || (!hasData && !this.error)) return;

    const isStale = hasData && (this.error || !cluster.live || cluster.status?.has_majority === false);
    // The banner at the top already reports that the member is not responding.
    const isKnownError = hasData && (!cluster.live || cluster.isLoggedOut);
    // `drawError` throws any error that is not the member's.
    const error = () => [h("p", {}, "Could not load this."), drawError(this.error)];
    const content = () => this.view.draw(this.data, this.route);

    const next = h(
      "div",
      { class: isStale ? "old" : null },
      // Always render the header: on a phone it has the only way to close the details.
      this.view.head?.(this.data),
      this.error && !isKnownError ? h("div", { key: "error", class: "error" }, this.guarded(error)) : null,
      hasData ? h("div", { key: "view" }, this.guarded(content)) : null,
    );

    const hadFocus = this.root.contains(document.activeElement);
    patch(this.root.firstChild, next);
    // The focused element, such as the button that was just pressed, may have been removed.
    if (hadFocus && !this.root.contains(document.activeElement)) this.root.focus({ preventScroll: true });
  }
}

// ---- Layout ----

const search = h("input", {
  id: "search",
  type: "search",
  placeholder: "Find a key, job or name  /",
  "aria-label": "Find a key, job or name",
  autocomplete: "off",
  spellcheck: "false",
  "data-keep": true,
});
const found = h("div", { id: "found", hidden: true });
const nav = h("nav", { "aria-label": "Sections" });
const alarm = h("p", { id: "trouble", hidden: true });
const health = h("p", { id: "health", role: "status" });
const list = h("section", { id: "list", "aria-label": "Section", tabindex: -1 });
const open = h("aside", { id: "open", "aria-label": "Details", tabindex: -1 });

/** Replaces the start message with the parts of the page that all views share. */
function frame() {
  document.getElementById("starting").remove();
  document.body.prepend(
    h(
      "a",
      {
        class: "skip",
        href: "#list",
        onclick: (event) => {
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
    nav,
    h("main", {}, alarm, list, open),
  );
}

const listPane = new Pane(list);
const detailPane = new Pane(open);
const panes = [listPane, detailPane];
let listKey = "";
let isStarted = false;
let shownHash;

/** Draws the navigation, with the number of problems beside each section. */
function drawMenu() {
  const { section } = currentRoute();
  const links = Object.entries(SECTIONS).map(([name, { title }]) => {
    const [number, tone] = now.badge(name);
    const text = `${plural(number, "problem")} to check`;
    const mark = number ? [" ", h("strong", { class: tone, title: text }, count(number))] : null;
    return h("a", { href: `#${name}`, "aria-current": name === section ? "page" : null }, title, mark);
  });
  patch(nav, h("nav", { "aria-label": "Sections" }, links));
}

/** Shows the list and the details that the URL selects. */
function navigate() {
  shownHash = location.hash;
  const route = currentRoute();
  const view = SECTIONS[route.section];
  drawMenu();
  const { kind, name } = route;

  // Load the list again only if its own parameters have changed.
  // Parameters with a dot only sort and filter rows that are already loaded: see `sortableTable`.
  const nextListKey = JSON.stringify(
    Object.entries(route).filter(([field]) => !isDetailParam(field) && !field.includes(".")),
  );
  if (listKey !== nextListKey) {
    listKey = nextListKey;
    list.setAttribute("aria-label", view.title);
    listPane.show(view, route, route.section);
  } else {
    listPane.route = route;
    listPane.draw();
  }

  const detailView = Object.hasOwn(DETAIL_VIEWS, kind) ? DETAIL_VIEWS[kind] : null;
  const before = detailPane.contentKey && detailPane.route;
  detailPane.show(
    detailView && { ...detailView, head: (data) => head(name, detailView, data) },
    route,
    detailView && `${kind} ${name}`,
  );

  // On a small screen the details cover the list, so the row must be scrolled into view when they
  // close.
  const isCovered = !list.offsetParent;
  document.body.classList.toggle("opened", Boolean(detailView));
  title();
  if (isStarted) moveFocus(before, detailView && route, isCovered);
  isStarted = true;
}

/**
 * Moves the focus to the details when they open, and back to their link in the list when they
 * close.
 */
function moveFocus(before, after, wasCovered) {
  if (after && (before?.kind !== after.kind || before.name !== after.name)) open.focus({ preventScroll: true });
  if (after || !before) return;
  const href = address(before.kind, before.name);
  const back = [...list.querySelectorAll("a")].find((link) => link.getAttribute("href") === href);
  back?.focus({ preventScroll: !wasCovered });
}

/** The header of the details. Once `data` has loaded, a view may choose a more exact title. */
function head(name, detailView, data) {
  return h(
    "header",
    { key: "head", class: "details-head" },
    h(
      "div",
      {},
      h("p", { class: "quiet" }, (data && detailView.titleOf?.(data)) ?? detailView.title),
      h("h2", {}, drawName((detailView.displayName ?? String)(name) || "(no name)")),
    ),
    h("a", { href: address(), "aria-label": "Close the details", class: "close" }, "×"),
  );
}

function title() {
  const { section: at, kind, name } = currentRoute();
  document.title = `${(name && DETAIL_VIEWS[kind]?.displayName?.(name)) || name || SECTIONS[at].title} · ${fullLabel()}`;
}

/**
 * The member status that the views last rendered. When it changes, they are redrawn immediately,
 * because on a busy machine the next reload may be much later.
 */
let renderedMembers = "";

/** A visible page updates this on a tick, to avoid a repaint for each status of a busy cluster. */
let renderedRevision;

function drawHealth() {
  if (!renderedRevision || document.hidden) renderedRevision = cluster.status?.revision;
  const [tone, word] = now.condition();
  const revision = cluster.status && h("span", { "aria-hidden": true }, ` · revision ${count(renderedRevision)}`);
  patch(health, h("p", { id: "health", role: "status", class: tone }, word, revision));
}

/** Updates everything that shows the state of the cluster: header, banner, views and navigation. */
function onStatus() {
  const { status, live, isLoggedOut } = cluster;
  const name = document.getElementById("label");
  if (name.title !== label()) name.textContent = name.title = label();
  drawHealth();

  const warning = now.trouble();
  // The age of the data is outside of the alert element, or a screen reader would repeat the alert
  // every second.
  const age = warning ? now.dataAge() : null;
  const button = isLoggedOut && h("button", { type: "button", onclick: () => location.reload() }, "Log in again");
  patch(alarm, h("p", { id: "trouble", hidden: !warning }, h("span", { role: "alert" }, warning), " ", button || age));
  title();

  const members = status?.members.map((member) => [member.name, member.connected, member.leader]);
  const before = renderedMembers;
  const progress = [status?.backups, status?.upgrade];
  renderedMembers = JSON.stringify([live, status?.has_majority, status?.health, members, progress]);
  if (renderedMembers !== before) panes.forEach((pane) => pane.draw());
  for (const pane of panes) pane.tick();
  drawMenu();
}

// ---- Search ----

const PAUSE = 150;
let searchGeneration = 0;

/** Searches for the typed text and shows the results, unless a newer search has begun. */
async function onSearch() {
  searchGeneration += 1;
  const generation = searchGeneration;
  const text = search.value.trim();
  found.hidden = !text;
  if (!text) return;
  found.replaceChildren(h("p", { class: "quiet" }, "Searching…"));

  // Wait until the user stops typing.
  await new Promise((done) => setTimeout(done, PAUSE));
  if (generation !== searchGeneration) return;
  const { matches, failed, note } = await find(text, () => generation === searchGeneration);
  if (generation !== searchGeneration) return;

  const url = ({ namespace, section, kind, name }) =>
    `${namespace ? namespaceUrl(namespace) : ""}#${section}?${new URLSearchParams({ kind, name })}`;
  found.replaceChildren(
    matches.length
      ? table({
          id: "results",
          label: "Search results",
          rows: matches,
          key: url,
          columns: [
            [
              "Name",
              (row) => [h("a", { href: url(row), onclick: closeSearch }, row.displayName), h("small", {}, row.summary)],
            ],
            ["Kind", (row) => row.title ?? DETAIL_VIEWS[row.kind].title],
          ],
        })
      : "",
    ...failed.map((failure) => h("p", { class: "refusal" }, withCode(`Could not load ${failure}`))),
    note && h("p", { class: "quiet" }, withCode(note)),
  );
}

function closeSearch(event) {
  // Keep the results open if one is opened in another tab: the user may want to open more.
  if (event?.ctrlKey || event?.metaKey || event?.shiftKey) return;
  search.value = "";
  found.hidden = true;
}

// ---- Event handlers and start ----

frame();

let finding;
search.addEventListener("input", () => (finding = onSearch()));
search.addEventListener("keydown", async (event) => {
  if (event.key !== "Enter") return;
  await finding;
  found.querySelector("a")?.click();
});
// Closes the results but not the details, even if the focus is among the results.
search.parentNode.addEventListener("keydown", (event) => {
  if (event.key !== "Escape") return;
  event.stopPropagation();
  closeSearch();
  search.focus();
});
search.parentNode.addEventListener("focusout", (event) => {
  if (!search.parentNode.contains(event.relatedTarget)) found.hidden = true;
});
search.addEventListener("focus", () => (found.hidden = !search.value));

// Ignore the second click of a double click: it would hit whatever has just appeared under the
// pointer.
document.addEventListener(
  "click",
  (event) => {
    if (event.detail > 1 && event.target.closest("a, button, summary")) {
      event.preventDefault();
      event.stopPropagation();
    }
  },
  true,
);

document.addEventListener("keydown", (event) => {
  // Ignore auto-repeat of Enter: it would confirm the dialog that has just opened.
  if (event.repeat && event.key === "Enter" && !event.target.closest("textarea")) event.preventDefault();
  if (event.key === "/" && !event.target.closest("input, textarea, select, dialog")) {
    event.preventDefault();
    search.focus();
  }
  // In a dialog, Escape only closes the dialog.
  const isFree = !event.target.closest("input, textarea, select") && !document.querySelector("dialog[open]");
  if (event.key === "Escape" && isFree && detailPane.contentKey) location.hash = address();
});

addEventListener("hashchange", navigate);
addEventListener("status", onStatus);
addEventListener("tick", () => {
  renderedRevision = cluster.status?.revision;
  if (cluster.status) drawHealth();
});

let reader;
addEventListener("access", () => {
  login.updateDialog();
  login.redirectToNamespace();
  login.draw();

  const before = reader;
  reader = JSON.stringify([access.mode, access.user, access.permissions]);
  // No reload is needed for the first login, because the initial load waits for it.
  if (before && before !== reader) panes.forEach((pane) => pane.read());
  else panes.forEach((pane) => pane.draw());
});

addEventListener("redraw", () => panes.forEach((pane) => pane.draw()));
addEventListener("changed", () => {
  // A new route would lose the tab that the details have chosen.
  if (location.hash === shownHash) detailPane.read();
  else navigate();
  listPane.read();
});
document.addEventListener("visibilitychange", () => panes.forEach((pane) => pane.tick()));
setInterval(() => panes.forEach((pane) => pane.tick()), RELOAD_AFTER_CHANGE);

// Keep the problem counts in the navigation up to date, whichever section is open.
function updateBadges() {
  if (!document.hidden && currentRoute().section !== "now") now.loadProblems().then(drawMenu);
}
setInterval(updateBadges, BADGE_INTERVAL);
statusKnown.then(updateBadges);

navigate();
listen();

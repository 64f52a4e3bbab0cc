// The tour: lists the stories, runs one, and displays the diagrams that the server streams for it.
//
// This is a plain script, because a browser sends `Origin` for a module, and a member behind a
// proxy may refuse that.
// biome-ignore lint/suspicious/noRedundantUseStrict: this is a classic script, not a module
"use strict";

/** The time between two steps, in ms. Most stories happen too fast to follow. */
const PACE = 650;
const main = document.querySelector("main");
const pause = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
/** Aborts the running story. */
let running = new AbortController();
/**
 * The story that the user clicked. A URL alone never starts a story, because any site can link to
 * it.
 */
let clicked = null;

function element(tag, attributes, ...children) {
  const made = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, value);
  made.append(...children.flat().filter(Boolean));
  return made;
}

/** Renders the backquoted parts of a text as code. */
const withCode = (text) => text.split("`").map((part, at) => (at % 2 ? element("code", {}, part) : part));

function link(story, ...children) {
  const made = element("a", { href: `#${story.name}` }, ...children);
  made.onclick = () => (clicked = story);
  return made;
}

function contents(groups) {
  const card = (story) =>
    element("li", {}, link(story, element("strong", {}, story.title), element("span", {}, story.subtitle)));
  const group = ({ title, stories }) =>
    element("section", {}, element("h2", {}, title), element("ul", {}, stories.map(card)));
  return [
    element("h1", { tabindex: -1 }, "What goes wrong when programs run at the same time"),
    element(
      "p",
      { class: "lead" },
      "Each story runs for real: first without the mechanism that prevents the failure, then with it. ",
      "It has a temporary member of its own, and never touches your data.",
    ),
    element("p", {}, withCode("To test yourself, `tenure tour --quiz` asks ten questions in a terminal.")),
    element("div", { class: "groups" }, groups.map(group)),
  ];
}

/** A button that copies a command when clicked. */
function command(text) {
  const button = element("button", { class: "copy", title: "Copy" }, text);
  button.onclick = async () => {
    // Without TLS, only pages served from localhost may use the clipboard.
    if (!navigator.clipboard) return getSelection().selectAllChildren(button);
    await navigator.clipboard.writeText(text);
    button.classList.add("copied");
  };
  button.onblur = () => button.classList.remove("copied");
  return element("div", { class: "shell" }, button);
}

function rule(story, next) {
  return element(
    "section",
    { id: "rule" },
    element("h2", {}, "The rule"),
    element("p", { class: "lead" }, withCode(story.rule)),
    element("h3", {}, "Try it"),
    story.commands.map(command),
    story.code && [element("h3", {}, `In ${story.language}`), element("pre", {}, story.code)],
    next && element("p", { class: "next" }, "Next: ", link(next, next.title)),
  );
}

/** Adds an act to `parent`. Returns a function that renders one of the act's events. */
function addAct(parent, act) {
  const diagram = element("figure", { tabindex: 0, "aria-label": act.says });
  const steps = element("ol", {});
  const badge = element("span", { class: act.guarded ? "with" : "without" }, act.heading);
  const description = element("p", {}, withCode(act.says));
  const section = element("section", { class: "act" }, element("h2", {}, badge), description, diagram);
  parent.append(section);
  // Keep the lane names visible while the diagram scrolls.
  const pinNames = () => {
    const picture = diagram.firstChild;
    const shift = (diagram.scrollLeft * picture.viewBox.baseVal.width) / picture.clientWidth;
    picture.querySelector(".names").setAttribute("transform", `translate(${shift || 0})`);
  };
  diagram.onscroll = pinNames;
  return ({ picture, step, line, ending }) => {
    if (ending) {
      const numbers = ending.numbers.flatMap(([name, value]) => [element("dt", {}, name), element("dd", {}, value)]);
      const says = element("p", { class: `state ${ending.damage ? "wrong" : "done"}`, role: "status" }, ending.says);
      if (diagram.scrollLeft) section.append(element("small", {}, "Scroll the picture back to see its beginning."));
      section.append(says, element("dl", { class: "facts" }, numbers));
      return section.append(element("details", {}, element("summary", {}, "The steps as text"), steps));
    }
    // The server restarts an act if the failure that it demonstrates did not occur.
    if (step === 0) steps.replaceChildren();
    steps.append(element("li", {}, line));
    const drawn = new DOMParser().parseFromString(picture, "image/svg+xml").documentElement;
    drawn.style.setProperty("--width", `${drawn.getAttribute("width")}px`);
    drawn.querySelector(`[data-step="${step}"]`).classList.add("new");
    diagram.replaceChildren(drawn);
    diagram.scrollLeft = diagram.scrollWidth;
    pinNames();
  };
}

/** Starts a story when no other is running, and yields its events. */
async function* events(story, signal, status) {
  let response;
  while ((response = await fetch(`./${story.name}`, { method: "POST", signal })).status === 409) {
    status.textContent = "Another story is running. This one starts when it has ended.";
    await pause(500);
  }
  if (!response.ok) throw new Error(await response.text());
  status.textContent = "Running…";
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  for (let rest = "", piece; !(piece = await reader.read()).done;) {
    const lines = (rest + piece.value).split("\n");
    rest = lines.pop();
    yield* lines.map((line) => JSON.parse(line));
  }
}

function chapter(story, group, next) {
  const button = element("button", { class: "main" }, "Run the story");
  const status = element("p", { role: "status" });
  const acts = element("div", {});
  const run = async () => {
    const { signal } = (running = new AbortController());
    let pace = matchMedia("(prefers-reduced-motion: reduce)").matches ? 0 : PACE;
    button.textContent = "Skip to the end";
    button.onclick = () => (pace = 0);
    status.className = "quiet";
    acts.replaceChildren();
    try {
      let show, ended;
      for await (const event of events(story, signal, status)) {
        signal.throwIfAborted();
        if (event.error) throw new Error(event.error);
        if (event.act) show = addAct(acts, event.act);
        else if (event.ended) ended = event.ended;
        else show(event);
        if (pace && !event.act) await pause(event.ending ? 2 * pace : pace);
      }
      if (!ended) throw new Error("The story was interrupted. Run it again.");
      status.textContent = ended.skipped ? `This story cannot run here: ${ended.skipped}.` : "";
    } catch (error) {
      status.className = "refusal";
      status.replaceChildren(...withCode(error instanceof TypeError ? "The server is not responding." : error.message));
    }
    acts.querySelectorAll(".act:has(figure:empty)").forEach((act) => act.remove());
    acts.append(rule(story, next));
    button.textContent = "Run it again";
    button.onclick = run;
  };
  button.onclick = run;
  if (clicked === story) run();
  return [
    element("p", { class: "quiet" }, group.title),
    element("h1", { tabindex: -1 }, story.title),
    element("p", { class: "subtitle" }, story.subtitle),
    element("p", { class: "lead" }, withCode(story.intro)),
    element("div", { class: "controls" }, button, status),
    acts,
  ];
}

function show(groups) {
  running.abort();
  const stories = groups.flatMap((group) => group.stories);
  const at = stories.findIndex((story) => `#${story.name}` === location.hash);
  const story = stories[at];
  const group = groups.find((group) => group.stories.includes(story));
  main.replaceChildren(...(story ? chapter(story, group, stories[at + 1]) : contents(groups)));
  document.title = `${story?.title ?? "Tour"} · Tenure`;
  clicked = null;
  scrollTo(0, 0);
  main.querySelector("h1").focus({ preventScroll: true });
}

fetch("./stories.json")
  .then((response) => response.json())
  .then(
    (groups) => {
      addEventListener("hashchange", () => show(groups));
      show(groups);
    },
    () => main.append("The stories could not be loaded. Reload the page."),
  );

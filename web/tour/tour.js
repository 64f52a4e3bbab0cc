// The tour: lists the stories, runs one, and displays the diagrams that the server streams for it.
// Its quiz asks for a prediction first, and then offers the story as the experiment.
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
    element("p", {}, element("a", { href: "#quiz" }, "Test yourself with ten questions"), "."),
    element("div", { class: "groups" }, groups.map(group)),
  ];
}

/**
 * Aims a command at the member that serves this page. Its address behind a proxy is not known, so
 * the user's own settings choose it then. `tenure tour --serve` is no member.
 *
 * @param {string} text
 */
function forThisMember(text) {
  if (!location.pathname.endsWith("/tour/")) return text;

  const address = location.protocol === "https:" ? location.origin : location.host;
  const flag = location.pathname === "/tour/" ? ` --endpoints ${address}` : "";
  return text.replace(/(?<=^tenure) --endpoints \S+/, () => flag);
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
    story.commands.map(forThisMember).map(command),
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
    if (!picture) return;
    const shift = (diagram.scrollLeft * picture.viewBox.baseVal.width) / picture.clientWidth;
    picture.querySelector(".names").setAttribute("transform", `translate(${shift || 0})`);
  };
  diagram.onscroll = pinNames;
  return ({ picture, step, line, ending }) => {
    if (ending) {
      const numbers = ending.numbers.flatMap(([name, value]) => [element("dt", {}, name), element("dd", {}, value)]);
      const says = element("p", { class: `state ${ending.damage ? "wrong" : "done"}`, role: "status" }, ending.says);
      // The diagram has followed the newest step, but a reader begins at the first.
      if (diagram.scrollLeft) section.append(element("small", {}, "Scroll the picture sideways to see the rest."));
      diagram.scrollLeft = 0;
      pinNames();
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

/** The button that runs a story, and the place of its acts. */
function player(story, label, next) {
  const button = element("button", { class: "main" }, label);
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
  return [element("div", { class: "controls" }, button, status), acts];
}

function chapter(story, group, next) {
  return [
    element("p", { class: "quiet" }, group.title),
    element("h1", { tabindex: -1 }, story.title),
    element("p", { class: "subtitle" }, story.subtitle),
    element("p", { class: "lead" }, withCode(story.intro)),
    ...player(story, "Run the story", next),
  ];
}

// ---- The quiz ----

/** The choice for each question so far. They last while the reader looks at a story. */
let answers = [];

/** Shows the question with this index, or the score after the last one. */
function showQuiz(book, at) {
  running.abort();
  display(at < book.questions.length ? question(book, at) : score(book), "Quiz");
}

function question(book, at) {
  const { questions } = book;
  const { question, choices, correct, explanation, story: name } = questions[at];
  const story = book.stories.find((story) => story.name === name);
  const answer = element("div", {});

  const choose = (chosen) => {
    answers[at] = chosen;
    buttons.forEach((button) => (button.disabled = true));
    buttons[chosen].className = "wrong";
    buttons[correct].className = "right";

    const isRight = chosen === correct;
    const text = isRight ? "Right." : `The right answer is: ${choices[correct]}`;
    const verdict = element("p", { class: `state ${isRight ? "done" : "wrong"}`, tabindex: -1 }, text);
    const next = element("button", {}, at + 1 < questions.length ? "Next question" : "Show my score");
    next.onclick = () => showQuiz(book, at + 1);

    const [controls, acts] = player(story, "Run the experiment");
    controls.firstChild.after(next);
    answer.append(verdict, element("p", { class: "lead" }, withCode(explanation)), controls, acts);
    verdict.focus();
  };
  const buttons = choices.map((text, index) => {
    const button = element("button", {}, text);
    button.onclick = () => choose(index);
    return button;
  });

  return [
    element("p", { class: "quiet" }, `Question ${at + 1} of ${questions.length}`),
    element("h1", { class: "question", tabindex: -1 }, question),
    element("div", { class: "choices" }, buttons),
    answer,
  ];
}

function score(book) {
  const { questions, stories } = book;
  const missed = questions.filter(({ correct }, at) => answers[at] !== correct);
  const item = ({ question, story: name }) => {
    const story = stories.find((story) => story.name === name);
    return element("li", {}, question, " ", link(story, story.title));
  };

  const again = element("button", { class: "main" }, "Start again");
  again.onclick = () => {
    answers = [];
    showQuiz(book, 0);
  };

  const review = [
    element("h2", {}, "These stories explain the rest"),
    element("ul", { class: "missed" }, missed.map(item)),
  ];
  return [
    element("p", { class: "quiet" }, "Your score"),
    element("h1", { tabindex: -1 }, `${questions.length - missed.length} of ${questions.length} were right.`),
    ...(missed.length ? review : []),
    element("div", { class: "controls" }, again),
  ];
}

// ---- The page ----

function display(parts, title) {
  main.replaceChildren(...parts);
  document.title = `${title} · Tenure`;
  scrollTo(0, 0);
  main.querySelector("h1").focus({ preventScroll: true });
}

function show(book) {
  running.abort();
  const { groups, stories } = book;
  const at = stories.findIndex((story) => `#${story.name}` === location.hash);
  const story = stories[at];
  const group = groups.find((group) => group.stories.includes(story));

  if (location.hash === "#quiz") showQuiz(book, answers.length);
  else if (story) display(chapter(story, group, stories[at + 1]), story.title);
  else display(contents(groups), "Tour");
  clicked = null;
}

fetch("./stories.json")
  .then((response) => response.json())
  .then(
    ({ groups, questions }) => {
      const book = { groups, questions, stories: groups.flatMap((group) => group.stories) };
      addEventListener("hashchange", () => show(book));
      show(book);
    },
    () => main.append("The stories could not be loaded. Reload the page."),
  );

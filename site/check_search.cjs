// Runs the searches of questions.txt through the search worker of a built site, as a browser would.
// Usage: node check_search.cjs SITE QUESTIONS

const { readFileSync } = require("node:fs");
const { join } = require("node:path");
const { runInThisContext } = require("node:vm");

// Leaves some freedom to edit pages without tuning the search.
const ALLOWED_MISSES = 2;

const [site, questions] = process.argv.slice(2);
const read = (name) => readFileSync(join(site, name), "utf8");

const events = new EventTarget();
globalThis.self = globalThis;
globalThis.addEventListener = events.addEventListener.bind(events);
runInThisContext(read(/"search": "(.+?)"/.exec(read("index.html"))[1]));

function send(type, data) {
  return new Promise((resolve) => {
    globalThis.postMessage = (message) => resolve(message.data);
    events.dispatchEvent(new MessageEvent("message", { data: { type, data } }));
  });
}

async function check() {
  const [SETUP, QUERY] = [0, 2];
  await send(SETUP, { ...JSON.parse(read("search/search_index.json")), options: {} });
  const lines = readFileSync(questions, "utf8").match(/^[^#\n].*/gm);
  let misses = 0;
  for (const [question, useful] of lines.map((line) => line.split(/ {2,}/))) {
    const first = (await send(QUERY, question)).items[0]?.[0].location ?? "nothing";
    if (!useful.split(" ").some((start) => first.startsWith(start))) {
      console.log(`"${question}" finds ${first}, not ${useful}`);
      misses += 1;
    }
  }
  console.log(`${lines.length - misses} of ${lines.length} searches have a useful first hit.`);
  process.exitCode = misses > ALLOWED_MISSES ? 1 : 0;
}

check();

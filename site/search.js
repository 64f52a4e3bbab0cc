// hooks.py puts this in front of the theme's search worker, to improve its queries and ranking.

// The theme treats every word as a prefix, and so neither drops stop words nor stems. The "a" of
// "retry a dead job" would match every title with "add" or "API", and "jobs" would miss "job".
addEventListener("message", ({ data: message }) => {
  // Leave the theme's own syntax alone, such as `+required` and `title:word`.
  if (typeof message.data !== "string" || /(^|\s)[+-]|["*^~]|\b(title|text):/.test(message.data)) return;
  const words = message.data
    .toLowerCase()
    .split(/[\s?]+/)
    .flatMap((it) => it.split(lunr.tokenizer.separator));
  const kept = words.filter((word) => word && lunr.stopWordFilter(word));
  const stems = kept.map((word) => lunr.stemmer(new lunr.Token(word)).toString());
  // A boost turns the prefix match off. Only the last word may still be incomplete.
  if (stems.length)
    message.data = `${stems
      .slice(0, -1)
      .map((it) => `${it}^1 `)
      .join("")}${stems.at(-1)}`;
});

// The theme ranks a page with one of the words in its title above a section with all of them, so
// "FIFO queue" would find any page about queues. `lunr` exists once the first message arrives.
addEventListener("message", adjustRanking, { once: true });

/** The stems of what other queues call a job. */
const JOB_SYNONYMS = /\b(task|messag)\b/g;

function adjustRanking() {
  const { search } = lunr.Index.prototype;
  lunr.Index.prototype.search = function (query) {
    // The query already has stems. A second pass would turn "paus" into "pau", which no page has.
    this.pipeline.reset();
    const hits = [...new Set([query, query.replace(JOB_SYNONYMS, "job")])].flatMap((variant) => {
      const stems = variant.match(/(?<=^|[ +:])\w+/g) ?? [];
      return search
        .call(this, variant)
        .map((hit) => ({ ...hit, score: hit.score * weight(stems, hit.matchData.metadata) }));
    });
    // Keep each section's best hit. The theme sorts them again.
    return [...new Map(hits.sort((a, b) => a.score - b.score).map((hit) => [hit.ref, hit])).values()];
  };
}

/** Prefers a section that has all the words, in full, and as a phrase. */
function weight(stems, matches) {
  const positions = (stem, field) => matches[stem]?.[field]?.position ?? [];
  // One word may stand between them, as in "cancel a job".
  const follows = (first, second, field) =>
    positions(first, field).some((a) => positions(second, field).some((b) => b === a + 1 || b === a + 2));
  let result = 1;
  for (const [index, stem] of stems.entries()) {
    if (!matches[stem]) result *= Object.keys(matches).some((it) => it.startsWith(stem)) ? 0.5 : 0.25;
    else if (index > 0 && ["title", "text"].some((field) => follows(stems[index - 1], stem, field))) result *= 3;
  }
  return result;
}

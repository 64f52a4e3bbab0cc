// hooks.py puts this in front of the theme's search worker, to rewrite each query first.
//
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

// Edits a page that others edit too, without losing a change.
//
//     node wiki-page.js Ann 'Ann was here.'
//
// If another editor saves first, `update` reads the page again and repeats the change. If it is
// killed in the middle, the page has either the old text or the new one.

import { Client } from "tenure-client";

const [, , author, text] = process.argv;

await new Client().update("wiki/home", async (page = "") => {
  return `${page}${author}: ${text}\n`;
});

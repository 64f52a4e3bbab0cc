// Simulates the other systems of all recipes, such as the payment provider. Give your real calls a
// timeout.

import { appendFileSync, readFileSync, writeFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

export async function charge(item = "", reference = "") {
  appendFileSync("charges.log", `${reference} receipt for ${item}\n`);
  await sleep(1000);
  return `receipt for ${item}`;
}

export async function findReceipt(reference = "") {
  const charges = readFileSync("charges.log", { encoding: "utf8", flag: "a+" }).split("\n");
  return charges.find((line) => line.startsWith(`${reference} `))?.slice(reference.length + 1);
}

export class CardError extends Error {}

/** A provider with idempotency keys. Throws a `CardError` if the card is declined. */
export async function pay(item = "", key = "") {
  if (item.includes("declined")) throw new CardError("the card was declined");
  return (await findReceipt(key)) ?? charge(item, key);
}

export async function sendMail(to = "") {
  appendFileSync("mails.log", `${to}\n`);
  await sleep(1000);
}

/** A repeat with the same key replaces the report. */
export async function storeReport(day = "", key = "") {
  writeFileSync(`report-${key}.txt`, `the report for ${day}\n`);
  await sleep(3000);
}

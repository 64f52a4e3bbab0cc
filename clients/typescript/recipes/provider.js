import { appendFileSync, readFileSync } from "node:fs";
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

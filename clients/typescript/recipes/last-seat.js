import { Client } from "tenure-client";
import { chargeIdempotently } from "./provider.js";

const order = process.argv[2] ?? "";

await new Client().reserve("concert", { key: order, wait: "30s" }, async (seat) => {
  // Confirm first, so that no other customer gets the seat while a payment's outcome is unknown.
  await seat.confirm();
  if (await chargeIdempotently(`seat ${order}`, seat.effectKey)) return;
  await seat.giveBack();
  throw new Error("the card was declined");
});
console.log(`${order} has the seat`);

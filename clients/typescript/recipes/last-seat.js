// Sells the last seat to one of many customers.
//
//     tenure pool create concert 1
//     node last-seat.js order-47
//
// If it is killed in the middle, repeat the order. It keeps its seat, and the provider recognises
// the effect key. A stored payment is not repeated, even after the provider has forgotten that key.
// A confirmed seat never expires, so if no one repeats the order, look up its charge, and give the
// seat back if there is none.

import { Client, FailedError } from "tenure-client";
import { CardError, pay } from "./provider.js";

const client = new Client();
const order = process.argv[2] ?? "";
const retention = "90d"; // of the sale's key, and of its payment

await client.reserve("concert", { key: order, keyRetention: retention, wait: "30s" }, async (seat) => {
  // Confirm first, so that no other customer gets the seat while a payment's outcome is unknown.
  await seat.confirm();
  try {
    await client.once(
      order,
      { scope: "concert-charge", onUnknown: "retry", failsWith: CardError, retention, wait: "30s" },
      () => pay(`seat ${order}`, seat.effectKey),
    );
  } catch (error) {
    if (error instanceof FailedError) await seat.giveBack();
    throw error;
  }
});
console.log(`${order} has the seat`);

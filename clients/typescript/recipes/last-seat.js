// Sells the last seat to one of many customers.
//
//     tenure pool create concert 1
//     node last-seat.js order-47
//
// If it is killed in the middle, repeat the order. It keeps its seat, and the provider recognises
// the effect key. A confirmed seat never expires, so if no one repeats the order, look up its
// charge, and give the seat back if there is none.

import { Client } from "tenure-client";
import { CardError, pay } from "./provider.js";

const order = process.argv[2] ?? "";

await new Client().reserve("concert", { key: order, wait: "30s" }, async (seat) => {
  // Confirm first, so that no other customer gets the seat while a payment's outcome is unknown.
  await seat.confirm();
  await pay(`seat ${order}`, seat.effectKey).catch(async (error) => {
    if (error instanceof CardError) await seat.giveBack();
    throw error;
  });
});
console.log(`${order} has the seat`);

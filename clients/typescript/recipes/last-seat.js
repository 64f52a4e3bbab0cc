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

// Takes the stock, charges a card and enqueues a receipt, each in a step.
//
//     tenure pool create lamps 10
//     node checkout.js & node worker-pool.js &
//     tenure queue put checkouts '{"order": "48"}' --key order-48
//     tenure job result --queue checkouts --key order-48 --wait 10s
//
// If it is killed in the middle, the next worker gets the values of the finished steps, and
// continues. No one pays without getting the item, and no stock is lost.

import { Client, FailedError } from "tenure-client";
import { CardError, pay } from "./provider.js";

const client = new Client();
const stock = client.pool("lamps");

await client.worker("checkouts", async (job) => {
  const { order } = job.json();
  const take = () => stock.take(order, { keyRetention: "90d" });
  const taken = await job.step("stock", { onUnknown: "retry", retryFor: "90d" }, take);
  if (!taken) return "sold out";

  try {
    await job.step("charge", { onUnknown: "retry", failsWith: CardError }, (step) => pay(order, step.effectKey));
  } catch (error) {
    if (!(error instanceof FailedError)) throw error;
    await job.step("restock", { onUnknown: "retry", retryFor: "7d" }, () => stock.giveBack(order));
    return "declined";
  }

  await job.step("receipt", { onUnknown: "retry", retryFor: "7d" }, async () => {
    await client.enqueue("mails", order, { key: `receipt-${order}` });
  });
  return "paid";
});

import { Client, FailedError } from "tenure-client";
import { CardError, pay } from "./provider.js";

const client = new Client();
const stock = client.pool("lamps");

await client.worker("checkouts", async (job) => {
  const { order } = job.json();
  const taken = await job.step("stock", { onUnknown: "retry" }, () => stock.take(order, { keyRetention: "90d" }));
  if (!taken) return "sold out";

  try {
    await job.step("charge", { onUnknown: "retry", failsWith: CardError }, (step) => pay(order, step.effectKey));
  } catch (error) {
    if (!(error instanceof FailedError)) throw error;
    await job.step("restock", { onUnknown: "retry" }, () => stock.giveBack(order));
    return "declined";
  }

  await job.step("receipt", { onUnknown: "retry" }, async () => {
    await client.enqueue("mails", order, { key: `receipt-${order}` });
  });
  return "paid";
});

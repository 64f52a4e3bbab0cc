import { Client, stopSignal } from "tenure-client";
import { chargeIdempotently, sendMail } from "./provider.js";

const client = new Client();
await client.worker("checkouts", { signal: stopSignal() }, async (job) => {
  const [{ order }, stock] = [job.json(), client.pool("lamps")];
  const taken = await job.step("stock", { onUnknown: "retry" }, () => stock.take(order, { keyRetention: "90d" }));
  if (taken === false) return "sold out";
  if ((await job.step("charge", { onUnknown: "retry" }, (it) => chargeIdempotently(order, it.effectKey))) === false) {
    await stock.giveBack(order);
    return "declined";
  }
  await job.step("mail", () => sendMail(order));
  return "paid";
});

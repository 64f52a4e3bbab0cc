import { Client, stopSignal } from "tenure-client";
import { chargeIdempotently, sendMail } from "./provider.js";

const client = new Client();
await client.worker("checkouts", { signal: stopSignal() }, async (job) => {
  const { order } = job.json();
  const stock = client.pool("lamps");
  if (!(await job.step("stock", { onUnknown: "retry" }, () => stock.take(order)))) return "sold out";
  if (!(await job.step("charge", { onUnknown: "retry" }, (step) => chargeIdempotently(order, step.effectKey)))) {
    await stock.giveBack(order);
    return "declined";
  }
  await job.step("mail", () => sendMail(order));
  return "paid";
});

import { Client } from "tenure-client";
import { storeReport } from "./provider.js";

const day = new Date().toISOString().slice(0, 10);

await new Client().once({ report: day }, { scope: "report", wait: "2h", onUnknown: "retry" }, async (attempt) => {
  await storeReport(day, attempt.effectKey);
});

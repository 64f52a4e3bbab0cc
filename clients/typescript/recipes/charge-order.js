import { Client, retryableIfRefused } from "tenure-client";
import { charge, findReceipt } from "./provider.js";

const order = process.argv[2] ?? "";

const { result } = await new Client().once(
  { charge: order },
  {
    scope: "charge",
    wait: "1m",
    async settle({ effectKey, ageMs }) {
      const receipt = await findReceipt(effectKey);
      if (receipt) return { outcome: "done", result: receipt };
      return { outcome: ageMs > 120_000 ? "not-done" : "undecided" };
    },
  },
  (attempt) => retryableIfRefused(() => charge(`order ${order}`, attempt.effectKey)),
);
console.log(result);

import { Client } from "tenure-client";
import { charge, findReceipt } from "./provider.js";

const order = process.argv[2] ?? "";

const { result } = await new Client().once(
  { charge: order },
  {
    ttl: "3s",
    wait: "1m",
    async settle({ effectKey, ageMs }) {
      const receipt = await findReceipt(effectKey);
      if (receipt) return { outcome: "done", result: receipt };
      return { outcome: ageMs > 300_000 ? "not-done" : "undecided" };
    },
  },
  (attempt) => charge(`order ${order}`, attempt.effectKey),
);
console.log(result);

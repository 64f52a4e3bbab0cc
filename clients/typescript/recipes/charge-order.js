// Charges an order once, at a provider that can only look a charge up.
//
//     node charge-order.js 43
//
// If it is killed in the middle, start it again. `settle` finds the receipt, so the work does not
// run again. Without a receipt, the call fails for two minutes, and then charges the card. That
// limit must exceed the time for which your provider can work on a request.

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

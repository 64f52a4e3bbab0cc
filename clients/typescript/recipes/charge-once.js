// An endpoint that charges once, however often an app repeats its request.
//
//     node charge-once.js &
//     curl localhost:8000/charges -H 'user: ann' -H 'Content-Type: application/json' \
//       -H 'Idempotency-Key: 8f14e45f-ceea-467f-a8d2-1b1c3e2f5a60' -d '{"card": "4242"}'
//
// If it is killed during a charge, the next retry asks the provider for the receipt, and gets 409
// until that is known. The provider gets the effect key and not the customer's key, because two
// customers may choose the same one.

import express from "express";
import { Client, effectKey, retryableIfRefused } from "tenure-client";
import { charge, findReceipt } from "./provider.js";

const once = new Client().idempotent({
  service: "shop",
  caller: (request) => request.get("user"),
  async settle({ effectKey, ageMs }) {
    const receipt = await findReceipt(effectKey);
    if (receipt) return { outcome: "done", result: { status: 201, body: { receipt } } };
    return { outcome: ageMs > 120_000 ? "not-done" : "undecided" };
  },
});
const server = express()
  .post("/charges", express.json(), once, async (request, response) => {
    const receipt = await retryableIfRefused(() => charge(`card ${request.body.card}`, effectKey(request)));
    response.status(201).json({ receipt });
  })
  .listen(process.env.PORT ?? 8000);
process.on("SIGTERM", () => {
  server.maxRequestsPerSocket = 1; // or a busy keep-alive connection would never end
  server.close();
});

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
process.once("SIGTERM", () => {
  server.maxRequestsPerSocket = 1; // or a busy keep-alive connection would never end
  server.close();
});

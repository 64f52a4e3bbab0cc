import express from "express";
import { Client, effectKey } from "tenure-client";
import { charge, findReceipt } from "./provider.js";

const once = new Client().idempotent({
  service: "shop",
  caller: (request) => request.get("user"),
  ttl: "5s",
  async settle({ effectKey, ageMs }) {
    const receipt = await findReceipt(effectKey);
    if (receipt) return { outcome: "done", result: { status: 201, body: { receipt } } };
    return { outcome: ageMs > 300_000 ? "not-done" : "undecided" };
  },
});
express()
  .post("/charges", express.json(), once, async (request, response) => {
    response.status(201).json({ receipt: await charge(`card ${request.body.card}`, effectKey(request)) });
  })
  .listen(process.env.PORT ?? 8000);

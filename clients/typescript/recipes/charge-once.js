import { appendFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import express from "express";
import { Client, effectKey } from "tenure-client";

const once = new Client().idempotent({ service: "shop", caller: (request) => request.get("user"), ttl: "5s" });

const shop = express();
shop.post("/charges", express.json(), once, async (request, response) => {
  // Here you call your provider, with `effectKey` as its idempotency key.
  appendFileSync("charges.log", `charged ${request.body.card} ${effectKey(request)}\n`);
  await sleep(1000);
  response.status(201).json({ charged: request.body.card });
});
shop.listen(process.env["PORT"] ?? 8000);

// The protected shop of examples/check, in Node.

import { createRequire } from "node:module";

const require = createRequire(new URL("../../../clients/typescript/package.json", import.meta.url));
const express = require("express");
const { Client, effectKey } = require("tenure-client");

const once = new Client().idempotent({
  service: "shop",
  caller: (request) => request.get("X-User"),
  onUnknown: "retry",
});

async function pay(request, response) {
  const charge = await fetch(`${process.env.PAYMENTS_URL}/charges`, {
    method: "POST",
    headers: { "Content-Type": "application/json", "Idempotency-Key": effectKey(request) },
    body: JSON.stringify(request.body),
    signal: AbortSignal.timeout(3000),
  });
  if (charge.status === 402) return response.status(402).json({ state: "declined" });
  if (!charge.ok) throw new Error(`the provider has responded with ${charge.status}`);
  response.json({ state: "paid" });
}

express().post("/payments", express.json(), once, pay).listen(process.env.PORT, "127.0.0.1");

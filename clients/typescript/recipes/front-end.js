// Calls the instances of `service-instance.js`. It follows their list, so a request needs no
// lookup, and the last list stays during an outage.

import { createServer } from "node:http";
import { Client, pickInstance } from "tenure-client";

const prices = await new Client().registry().follow("prices");

createServer(async (_, response) => {
  try {
    const instance = pickInstance(prices.value);
    if (!instance) throw new Error("no instance");
    const price = await fetch(`http://${instance.authority}`, { signal: AbortSignal.timeout(2000) });
    response.end(`the price is ${await price.text()}`);
  } catch (error) {
    response.writeHead(503).end(`${error}`);
  }
}).listen(process.env.PORT ?? 8000);

// The endpoint in front of the Node checkout recipe. POST places an order, and GET reads its
// result.

import { createServer } from "node:http";
import * as tenure from "tenure-client";

const client = new tenure.Client();

async function pay(request, response) {
  const order = new URL(request.url, "http://shop").searchParams.get("payment");
  try {
    if (request.method === "GET") return [200, await client.job({ queue: "checkouts", key: order }).result()];
    const job = await client.enqueue("checkouts", { order }, { key: order });
    response.setHeader("Job", job.id);
    return [200, await job.result({ wait: "1s" })];
  } catch (error) {
    if (error instanceof tenure.InFlightError) return [202, "pending", { "Retry-After": 1 }];
    if (error instanceof tenure.NotFoundError) return [404, error.message];
    if (error instanceof tenure.NotRetainedError) return [200, "finished"];
    if (error instanceof tenure.JobFailedError) return [500, error.message, { "Idempotency-Retry": "ask" }];
    console.error(`${error}`);
    return [503, error.message, { "Retry-After": 1 }];
  }
}

const server = createServer(async (request, response) => {
  const [status, body, headers] = await pay(request, response);
  if (!server.listening) response.setHeader("Connection", "close");
  response.writeHead(status, headers).end(body);
}).listen(process.argv[2], "127.0.0.1");
process.once("SIGTERM", () => server.close(() => client.close()));

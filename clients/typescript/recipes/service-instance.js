// An instance of a service, which `front-end.js` calls. To stop, it deregisters first, and keeps
// serving until its callers have noticed.
//
// If it is killed, it stays in the list for up to 15 seconds.

import { once } from "node:events";
import { createServer } from "node:http";
import { setTimeout as sleep } from "node:timers/promises";
import { Client } from "tenure-client";

const port = Number(process.env.PORT ?? 8001);
const server = createServer((_, response) => response.end("42.00"));
await once(server.listen(port), "listening");
const registration = await new Client().registry().register("prices", "127.0.0.1", port);

process.on("SIGTERM", async () => {
  await registration.deregister().catch(console.error);
  await sleep(5000); // Callers need a moment to notice.
  server.close();
});

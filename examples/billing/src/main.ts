// One process of a deployment: `main.js worker` or `main.js web`. SIGTERM stops it gracefully.

import { stopSignal } from "tenure-client";

import { requiredEnv } from "./config.js";
import { createWebServer } from "./web.js";
import { createSchedule, runWorker } from "./worker.js";

const WEB_GRACE_MS = 15_000;

const role = process.argv[2];
const signal = stopSignal();

if (role === "web") {
  const options = { host: "127.0.0.1", port: Number(requiredEnv("PORT")), signal };
  const server = createWebServer().listen(options, () => console.log("ready"));
  signal.onabort = () => setTimeout(() => server.closeAllConnections(), WEB_GRACE_MS).unref();
} else if (role === "worker") {
  await createSchedule();
  console.log("ready");
  await runWorker(signal);
} else {
  throw new Error("usage: main.js worker|web");
}

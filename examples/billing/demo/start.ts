// Runs everything in one process, with a temporary Tenure server, and bills five customers.

import { stopSignal } from "tenure-client";
import { tenureServer } from "tenure-client/testing";

import { saveCustomer } from "../src/database.js";
import { createWebServer } from "../src/web.js";
import { createSchedule, runWorker, schedule } from "../src/worker.js";
import { listen } from "./http.js";
import { Provider } from "./provider.js";

const signal = stopSignal();
const server = await tenureServer();
const url = await listen(createWebServer(), Number(process.env.PORT ?? 8000));

const provider = new Provider();
provider.webhookUrl = `${url}/webhook`;
provider.log = console.log;
await provider.start();

await saveCustomer(provider.addCustomer("ada", { webhook: "early" }));
await saveCustomer(provider.addCustomer("bob", { webhook: "twice" }));
await saveCustomer(provider.addCustomer("cleo", { webhook: "never" }));
await saveCustomer(provider.addCustomer("dan", { outcomes: ["fail", "succeed"] }));
await saveCustomer(provider.addCustomer("eve", { outcomes: ["decline", "decline", "decline"] }));

// Do not wait for the first of the month.
await createSchedule();
await schedule.run();

console.log(`Tenure's dashboard is at http://${server.endpoint}, and the application at ${url}`);
await runWorker(signal);
await server.stop();

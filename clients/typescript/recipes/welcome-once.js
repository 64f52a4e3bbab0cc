import { setTimeout as sleep } from "node:timers/promises";
import pg from "pg";
import { Client, stopSignal } from "tenure-client";

const database = new pg.Pool();
const welcome = "insert into credit select $1, 500 where tenure_once('welcome/' || $2)";

await new Client().worker("customers", { visibility: "5s", signal: stopSignal() }, async (job) => {
  await database.query(welcome, [job.text, job.id]);
  await sleep(3000); // the test kills it here
});
await database.end();

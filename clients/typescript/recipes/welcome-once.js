import pg from "pg";
import { Client, stopSignal } from "tenure-client";

const database = new pg.Pool();
const welcome = "insert into credit select $1, 500 where tenure_once('welcome/' || $2)";

await new Client().worker("customers", { signal: stopSignal() }, async (job) => {
  await database.query(welcome, [job.text, job.effectKey]);
});
await database.end();

import pg from "pg";
import { Client } from "tenure-client";

const database = new pg.Pool();
const welcome = "insert into credit select $1, 500 where tenure_once('welcome/' || $2)";

await new Client().worker("customers", async (job) => {
  await database.query(welcome, [job.text, job.effectKey]);
});

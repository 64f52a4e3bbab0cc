// Gives a new customer a credit once, although the job may be delivered twice.
//
//     tenure guard sql postgres | psql && psql -f schema.sql
//     node welcome-once.js &
//     tenure queue put customers ada --key welcome-42
//
// If it is killed in the middle, the job is delivered again and changes nothing, because one
// transaction has stored both the credit and its key.

import pg from "pg";
import { Client } from "tenure-client";

const database = new pg.Pool();
const welcome = "insert into credit select $1, 500 where tenure_once('welcome/' || $2)";

await new Client().worker("customers", async (job) => {
  await database.query(welcome, [job.text, job.effectKey]);
});

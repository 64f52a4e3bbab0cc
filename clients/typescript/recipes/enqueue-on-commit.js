import { setTimeout as sleep } from "node:timers/promises";
import pg from "pg";

const [database, email] = [new pg.Client(), process.argv[2]];
await database.connect();

await database.query("begin");
await database.query("insert into account values ($1)", [email]);
await database.query("insert into tenure_outbox (queue, payload) values ('signups', $1)", [JSON.stringify({ email })]);
await sleep(3000); // the test kills it here
await database.query("commit");
await database.end();

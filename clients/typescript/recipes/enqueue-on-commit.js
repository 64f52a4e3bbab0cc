import pg from "pg";

const [database, email] = [new pg.Client(), process.argv[2]];
await database.connect();

await database.query("begin");
await database.query("insert into account values ($1)", [email]);
await database.query("insert into tenure_outbox (queue, payload) values ('signups', $1)", [JSON.stringify({ email })]);
await database.query("commit");
await database.end();

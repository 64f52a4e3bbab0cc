// Writes the nightly total to PostgreSQL once, although three machines have it in their crontab.
//
//     tenure guard sql postgres | psql && psql -f schema.sql
//     psql -c "select tenure_protect('report', 'report')"
//     node cron-once-postgres.js
//
// If it is frozen in the middle, another machine takes over, and the database refuses the first
// one's token. The first fence comes before the read, so that no earlier run can write afterwards.
// If it is killed after its write, `tenure_once` prevents a second row.

import pg from "pg";
import { Client } from "tenure-client";

const [client, database, day] = [new Client(), new pg.Pool(), new Date().toISOString().slice(0, 10)];
const write = `insert into report select $1, $2
  where case when tenure_fence('report', $3, issuer => $4) = $3 then tenure_once('report/' || $1) end`;
const issuer = await client.issuer();
await client.once({ sum: day }, { scope: "sum", wait: "2h", onUnknown: "retry", retryFor: Infinity }, async (run) => {
  await database.query("select tenure_fence('report', $1, issuer => $2)", [run.token, issuer]);
  const { rows } = await database.query("select sum(cents) from sale");
  await database.query(write, [day, rows[0].sum, run.token, issuer]);
});
await database.end();

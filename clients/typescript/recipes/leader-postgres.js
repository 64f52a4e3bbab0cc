// Lets one machine at a time set the prices in PostgreSQL.
//
//     tenure guard sql postgres | psql && psql -f schema.sql
//     psql -c 'insert into prices values (100)' -c "select tenure_protect('prices', 'pricing')"
//     node leader-postgres.js
//
// If it is frozen in the middle, the database refuses its token when it wakes up, and it campaigns
// again.
//
// With a pool, take one connection with `pool.connect()`, and listen for `error` on both.

import { setTimeout as sleep } from "node:timers/promises";
import pg from "pg";
import { Client, stopSignal } from "tenure-client";

/** @param {number} token */
async function setPrices(token) {
  const database = new pg.Client({ connectionTimeoutMillis: 5000, query_timeout: 10_000 });
  database.on("error", console.error); // Without a listener, a broken connection ends the process.
  try {
    await database.connect();
    await database.query("begin; set local idle_in_transaction_session_timeout = '3s'");
    await database.query("select tenure_fence('pricing', $1)", [token]);
    await database.query("update prices set cents = cents + 1");
    await database.query("commit");
  } finally {
    await database.end();
  }
}

await new Client().runAsLeader("pricing", { signal: stopSignal() }, async (term) => {
  while (!term.signal.aborted) {
    await setPrices(term.token).catch((error) => {
      if (error.code?.startsWith("TN")) throw error; // The guard has refused, so a retry cannot help.
      console.error(error); // The fence is blocked, or the database is down.
    });
    await sleep(500);
  }
});

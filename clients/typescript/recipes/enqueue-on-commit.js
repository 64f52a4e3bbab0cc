// Adds a job only if its database transaction commits.
//
//     tenure guard sql postgres | psql && psql -f schema.sql
//     tenure relay --database "$DATABASE_URL" &
//     node enqueue-on-commit.js ada@example.org
//
// If it is killed before the commit, there is neither a row nor a job. After the commit, the job
// reaches its queue even if the relay or Tenure is down for a while.

import pg from "pg";
import { addToOutbox } from "tenure-client";

const [database, email] = [new pg.Client(), process.argv[2]];
await database.connect();

await database.query("begin");
await database.query("insert into account values ($1)", [email]);
await addToOutbox(database, "signups", { email });
await database.query("commit");
await database.end();

import pg from "pg";
import { addToOutbox } from "tenure-client";

const [database, email] = [new pg.Client(), process.argv[2]];
await database.connect();

await database.query("begin");
await database.query("insert into account values ($1)", [email]);
await addToOutbox(database, "signups", { email });
await database.query("commit");
await database.end();

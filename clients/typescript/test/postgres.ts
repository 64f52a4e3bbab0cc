// A real PostgreSQL for the tests of one file. It starts with the first query.

import assert from "node:assert/strict";
import { type ChildProcess, execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { chownSync, existsSync, mkdtempSync, readdirSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after } from "node:test";
import { promisify } from "node:util";

import pg from "pg";

import { killOnExit, until } from "./server.js";

const run = promisify(execFile);
const versions = "/usr/lib/postgresql";

let postgres: Promise<(sql: string) => Promise<unknown>> | undefined;
// Several tests share PostgreSQL, so it must outlive the test that started it.
let stopPostgres = async () => {};
after(() => stopPostgres());

/** Runs a query with the PostgreSQL of these tests, and returns one value. */
export const ask = async (sql: string) => (await (postgres ??= startPostgres()))(sql);

/** Starts `tenure relay` between this PostgreSQL and a server. */
export async function startRelay(address: string): Promise<ChildProcess> {
  await ask("select 1");

  const database = `postgres://postgres@localhost/postgres?host=${process.env.PGHOST}`;
  const args = ["relay", "--database", database, "--endpoints", address];
  return killOnExit(spawn(process.env.TENURE as string, args, { stdio: "ignore" }));
}

/**
 * Starts PostgreSQL with Tenure's guard functions. This process and its children find it through
 * environment variables.
 */
async function startPostgres(): Promise<(sql: string) => Promise<unknown>> {
  assert(existsSync(versions), `this test needs PostgreSQL in ${versions}`);
  const bin = join(versions, readdirSync(versions).sort().at(-1) as string, "bin");
  const directory = mkdtempSync(join(tmpdir(), "tenure-postgres-"));
  const options = { cwd: directory };
  if (process.getuid?.() === 0) {
    // PostgreSQL refuses to run as root.
    const id = async (flag: string) => Number((await run("id", [flag, "postgres"])).stdout);
    const [uid, gid] = [await id("-u"), await id("-g")];
    chownSync(directory, uid, gid);
    Object.assign(options, { uid, gid });
  }
  const settings = ["-A", "trust", "-U", "postgres", "-E", "UTF8", "--locale=C.UTF-8", "--no-sync"];
  await run(join(bin, "initdb"), [...settings, "-D", "data"], options);
  // PostgreSQL listens only on a socket in its directory, so it needs no port.
  const flags = ["-D", "data", "-h", "", "-p", "5432", "-c", "fsync=off", "-k", directory];
  const server = spawn(join(bin, "postgres"), flags, { ...options, stdio: "ignore" });
  // Use SIGQUIT: SIGKILL would leave the child processes and shared memory of PostgreSQL behind.
  const stop = () => server.kill("SIGQUIT");
  process.once("exit", stop);
  const exited = once(server, "exit");
  stopPostgres = async () => {
    stop();
    await exited;
    rmSync(directory, { recursive: true });
  };
  Object.assign(process.env, { PGHOST: directory, PGPORT: "5432", PGUSER: "postgres", PGDATABASE: "postgres" });
  const database = new pg.Pool();
  // Ignore the error that occurs when PostgreSQL stops before this connection closes.
  database.on("error", () => {});
  const one = async (sql: string) => (await database.query({ text: sql, rowMode: "array" })).rows?.[0]?.[0];
  await until("PostgreSQL responds", () => one("select 1").catch(() => false));
  await database.query((await run(process.env.TENURE as string, ["guard", "sql", "postgres"])).stdout);
  return one;
}

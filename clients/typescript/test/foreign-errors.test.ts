// If a library changes its private fields or messages, the outcome must become unknown.

import assert from "node:assert/strict";
import { once } from "node:events";
import net from "node:net";
import { test } from "node:test";
import { inspect } from "node:util";

import pg from "pg";

import { doubtAbout, doubtInRepeat } from "../src/once/failures.js";
import { nextRun } from "../src/once/outcome.js";

const failure = (fields: object) => Object.assign(new Error("a new wording"), fields);

test("a lost response is not stored as a failure, whatever its message is", async (t) => {
  const server = net.createServer((socket) => socket.on("error", () => {}).once("data", () => socket.end()));
  t.after(() => server.close());
  await once(server.listen(0, "127.0.0.1"), "listening");
  const address = `127.0.0.1:${(server.address() as net.AddressInfo).port}`;

  const errors = [
    await fetch(`http://${address}`).catch((error) => error),
    await new pg.Client(`postgres://ann@${address}`).connect().catch((error) => error),
    await new pg.Pool({ connectionString: `postgres://ann@${address}` }).query("commit").catch((error) => error),
    failure({ name: "FetchError", type: "body-timeout" }),
  ];

  for (const error of errors) {
    error.message = "a new wording";
    assert(doubtAbout(error, nextRun()), inspect(error));
  }
});

test("a violated constraint does not rule out an earlier success, whatever its message is", () => {
  const covers = (fields: object) => doubtInRepeat(failure(fields), () => true) === undefined;

  assert(covers({ code: "declined" }));
  assert(!covers({ code: "ERR_SQLITE_ERROR", errcode: 2067 }));
  assert(!covers({ code: "EREQUEST", number: 2627 }));
  assert(!covers({ code: "P2010" }));
});

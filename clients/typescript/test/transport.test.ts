// Single tries against a server that sends raw bytes: the forms of a response, the reuse of
// connections, and whether a failed request counts as sent.

import assert from "node:assert/strict";
import { once } from "node:events";
import http from "node:http";
import net from "node:net";
import { type TestContext, test } from "node:test";

import { nextTurn } from "../src/transport/timers.js";
import { type Exchange, Server } from "../src/transport/connections.js";
import { SOON_MS } from "./patience.js";
import { block, Program, soon, until } from "./server.js";

const OK = "HTTP/1.1 200 OK\r\n";
const BODY = 'Content-Length: 7\r\n\r\n"hello"';
const CHUNKED = `${OK}Transfer-Encoding: chunked\r\n\r\n`;
const HELLO = { status: 200, json: "hello" };

/** Starts a server that calls `respond` whenever bytes arrive. */
async function rawServer(t: TestContext, respond: (socket: net.Socket) => void, scheme = "http") {
  const sockets: net.Socket[] = [];
  const listener = net.createServer((socket) => {
    sockets.push(socket);
    socket.on("data", () => respond(socket)).on("error", () => {});
  });
  await once(listener.listen(0, "127.0.0.1"), "listening");
  const url = new URL(`${scheme}://127.0.0.1:${(listener.address() as net.AddressInfo).port}`);
  const server = new Server(url, undefined, undefined);
  t.after(() => {
    server.close("the test has ended");
    listener.close();
  });
  const call = (options: Partial<Exchange> = {}) =>
    server.exchange({ lane: "calls", path: "/", body: "{}", timeoutMs: SOON_MS, ...options });
  return { call, listener, server, sockets, url };
}

for (const [name, raw] of Object.entries({
  "a length": OK + BODY,
  "103 Early Hints": `HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n${OK}${BODY}`,
  "chunks and trailers": `${CHUNKED}3;a=b\r\n"he\r\n4\r\nllo"\r\n0\r\nChecksum: 1\r\n\r\n`,
})) {
  test(`a response with ${name} is read, and its connection is reused`, async (t) => {
    const { call, sockets } = await rawServer(t, (socket) => socket.write(raw));
    assert.deepEqual([await call(), await call(), sockets.length], [HELLO, HELLO, 1]);
  });
}

test("a connection is not reused after `Connection: close`", async (t) => {
  const { call, sockets } = await rawServer(t, (socket) => socket.write(`${OK}Connection: close\r\n${BODY}`));
  assert.deepEqual([await call(), await call(), sockets.length], [HELLO, HELLO, 2]);
});

test("a body without a length ends with its connection", async (t) => {
  const { call } = await rawServer(t, (socket) => socket.end('HTTP/1.0 200 OK\r\n\r\n"hello"'));
  assert.deepEqual([await call(), await call()], [HELLO, HELLO]);
});

for (const [name, raw] of Object.entries({
  "no response": "",
  "truncated headers": `${OK}Content-Le`,
  "a truncated body": `${OK}Content-Length: 3\r\n\r\n12`,
  "no last chunk": `${CHUNKED}2\r\n12\r\n`,
  "an invalid chunk": `${CHUNKED}zz\r\n`,
  "two lengths": `${OK}Content-Length: 1\r\n${BODY}`,
  "oversized headers": `${OK}Padding: ${"x".repeat(64 << 10)}\r\n${BODY}`,
  "another protocol": "SSH-2.0\r\n\r\n",
})) {
  test(`a try that gets ${name} fails, and counts as sent`, async (t) => {
    const { call } = await rawServer(t, (socket) => socket.end(raw));
    await assert.rejects(soon("the failure", call({ timeoutMs: Infinity })), { sent: true });
  });
}

test("a body of more than 64 MiB is refused", async (t) => {
  const { call } = await rawServer(t, (socket) => socket.write(`${OK}\r\n${"x".repeat(65 << 20)}`));
  await assert.rejects(call(), { sent: true, message: /too long/ });
});

test("a try is not sent if its connection is refused", async (t) => {
  const { call, listener } = await rawServer(t, () => {});
  listener.close();
  await assert.rejects(call(), { sent: false, isTransient: true });
});

test("a try is not sent if the TLS handshake fails", async (t) => {
  const { call } = await rawServer(t, (socket) => socket.end(OK + BODY), "https");
  await assert.rejects(call(), { sent: false, isTransient: false });
});

test("a try is not sent while it waits for a free connection", async (t) => {
  let requests = 0;
  const { call, server } = await rawServer(t, () => requests++);
  const sent = Array.from({ length: 17 }, () => call({ lane: "renewals" }).catch((error) => error.sent));
  await until("all connections are busy", () => requests === 16);
  server.close("closed");
  assert.deepEqual(await Promise.all(sent), [...Array(16).fill(true), false]);
});

for (const [name, spoil] of Object.entries({
  "closes it": (socket: net.Socket) => socket.end(),
  "writes to it": (socket: net.Socket) => socket.write(`HTTP/1.1 408 Request Timeout\r\n${BODY}`),
})) {
  test(`an idle connection is dropped if the server ${name}`, async (t) => {
    const { call, sockets } = await rawServer(t, (socket) => socket.write(OK + BODY));
    await call();
    sockets.forEach(spoil);
    await until("the client closes it", () => sockets.every(({ closed }) => closed));
    assert.deepEqual(await call(), HELLO);
  });
}

for (const [name, spoil] of Object.entries({
  "has been closed": (socket: net.Socket) => socket.destroy(),
  "has unread data": (socket: net.Socket) => socket.write(`HTTP/1.1 408 Request Timeout\r\n${BODY}`),
  // Node.js gives up a connection one second before the server's timeout.
  "has expired while the event loop was blocked": () => block(1100),
})) {
  test(`a call gets a new connection if the idle one ${name}`, async (t) => {
    const { call, sockets } = await rawServer(t, (socket) => socket.write(`${OK}Keep-Alive: timeout=2\r\n${BODY}`));
    await call();
    await nextTurn();

    sockets.forEach(spoil);

    assert.deepEqual([await call(), sockets.length], [HELLO, 2]);
  });
}

test("a response that arrives while the event loop is blocked outlasts the timeout", async (t) => {
  let requests = 0;
  const { call, sockets } = await rawServer(t, (socket) => ++requests === 1 && socket.write(OK + BODY));
  await call();

  // From here, the event loop runs its timers before it reads a socket.
  await nextTurn();
  const overdue = call({ timeoutMs: 1 });
  // Node.js writes the request one tick later, and refuses a response that comes before that.
  await new Promise((written) => process.nextTick(written));
  sockets[0]?.write(OK + BODY);
  block(50);
  assert.deepEqual(await overdue, HELLO);

  // The expired timer must not affect the next call on that connection.
  const next = call();
  await nextTurn();
  sockets[0]?.write(OK + BODY);
  assert.deepEqual([await next, sockets.length], [HELLO, 1]);
});

test("an abort closes the connection, even in the middle of a response", async (t) => {
  const stop = new AbortController();
  const { call, sockets } = await rawServer(t, (socket) => {
    socket.write(`${CHUNKED}5\r\nfirst\r\n`, () => stop.abort(new Error("enough")));
  });
  await assert.rejects(call({ signal: stop.signal }), /enough/);
  await until("the client closes it", () => sockets.every(({ closed }) => closed));
});

test("a background call on a reused connection does not keep the process alive", async (t) => {
  let requests = 0;
  const { url, sockets } = await rawServer(t, (socket) => ++requests === 1 && socket.write(OK + BODY));
  const code = `
    const server = new (require("./build/package/transport/connections.js").Server)(new URL("${url}"));
    const call = { lane: "calls", path: "/", timeoutMs: 600_000 };
    server.exchange(call).then(() => server.exchange({ ...call, isBackground: true }));`;
  const program = new Program(["-e", code], "impatient", {});
  assert.deepEqual([await program.ended, sockets.length], [0, 1], program.out);
});

test("tracers that wrap `http.request` do not see calls", async (t) => {
  const { mock } = t.mock.method(http, "request");
  const { call } = await rawServer(t, (socket) => socket.write(OK + BODY));
  assert.deepEqual([await call(), mock.callCount()], [HELLO, 0]);
});

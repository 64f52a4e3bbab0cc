// A real server for tests, and a proxy that simulates network problems.

import assert from "node:assert/strict";
import { type ChildProcess, execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import net from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after } from "node:test";

import { Client } from "tenure-client";

import { LONG_MS, skip, SOON_MS } from "./patience.js";

const binary = process.env.TENURE;
assert(binary, "TENURE is not set: set it to the path of `tenure`");

export interface Server {
  address: string;
  /** The server's data directory. */
  directory: string;
  client: Client;
}

// Even if the test runner ends a file that takes too long, no process must remain.
const children = new Set<ChildProcess>();
const killChildren = () => children.forEach((child) => child.kill("SIGKILL"));
after(killChildren);
// Calls in the background would keep this process alive until their timeout.
after(() => skip(LONG_MS));
process.once("exit", killChildren);
process.once("SIGTERM", () => process.exit(1));

/** Makes a process end with this one. */
export function killOnExit<C extends ChildProcess>(child: C): C {
  children.add(child);
  child.once("exit", () => children.delete(child));
  return child;
}

/**
 * The roles of `program.ts`. An `impatient` program runs without that file, with the real limits.
 */
export type Role = "survives" | "pauses" | "freezes" | "dies" | "impatient";

/** A program for Node.js that ends with this process. */
export class Program {
  /** Everything that it has printed, to either stream. */
  out = "";
  readonly #process: ChildProcess;
  readonly #closed: Promise<number | string>;

  constructor(args: string[], role: Role, env: object, cwd = ".") {
    const preload = role === "impatient" ? [] : ["--import", join(import.meta.dirname, "program.js")];
    const options = { cwd, env: { ...process.env, ...env, TEST_ROLE: role } };
    this.#process = killOnExit(spawn(process.execPath, [...preload, ...args], options));

    for (const stream of [this.#process.stdout, this.#process.stderr]) {
      stream?.on("data", (text) => (this.out += text));
    }
    // At "exit", the end of its output may still be unread.
    this.#closed = new Promise((closed) => this.#process.once("close", (code, signal) => closed(code ?? `${signal}`)));
  }

  /** The program's exit code, or the signal that has ended it. */
  get ended(): Promise<number | string> {
    return soon("the end of a program", this.#closed);
  }

  kill(signal: NodeJS.Signals): void {
    this.#process.kill(signal);
  }

  /** Resumes a program that is waiting in a test pause (see `program.ts`). */
  resume(): void {
    this.#process.stdin?.write("\n");
    this.kill("SIGCONT");
  }

  /** Ends this pause and all later ones, so that the program can exit. */
  endPauses(): void {
    this.#process.stdin?.end();
  }

  /** Waits until the program has printed this text. */
  async says(text: string): Promise<void> {
    await until(text, () => this.out.includes(text)).catch(() => assert.fail(`no "${text}" in: ${this.out}`));
  }
}

/** Starts a server. It ends after the tests of this file. */
export function serve(...flags: string[]): Promise<Server> {
  return serveIn(mkdtempSync(join(tmpdir(), "tenure-node-")), flags);
}

/** Starts a server that was restored from a backup of another one. */
export function serveRestored(address: string): Promise<Server> {
  const directory = mkdtempSync(join(tmpdir(), "tenure-node-"));
  const file = `${directory}.backup`;
  const tenure = (...args: string[]) => execFileSync(binary as string, args, { stdio: "pipe" });

  tenure("backup", "save", file, "--endpoints", address);
  tenure("restore", file, "--data-dir", directory, "--name", "n0", "--replace", "--no-hold");
  rmSync(file);

  return serveIn(directory, ["--name", "n0"]);
}

async function serveIn(directory: string, flags: string[]): Promise<Server> {
  const options = ["--data-dir", directory, "--listen", "127.0.0.1:0", ...flags];
  const server = killOnExit(spawn(binary as string, ["serve", ...options]));
  let log = "";
  for (const stream of [server.stdout, server.stderr]) stream.on("data", (text) => (log += text));

  const closed = once(server, "close");
  after(async () => {
    server.kill("SIGKILL");
    await closed;
    rmSync(directory, { recursive: true, force: true });
  });

  const loggedAddress = () => /serving on (\S+) /.exec(log)?.[1];
  await until("the server starts", () => loggedAddress() ?? server.exitCode !== null);
  const address = loggedAddress() ?? assert.fail(log);

  const client = new Client({ endpoints: address });
  await client.get("a-first-call");
  return { address, directory, client };
}

/**
 * A port that refuses connections, and that no other process gets while this one runs. A server can
 * listen on it. Node.js binds without listening only for a connection, so this keeps one open.
 */
export async function reservePort(): Promise<number> {
  const peer = net.createServer().listen(0, "127.0.0.1");
  await once(peer, "listening");
  const { port } = peer.address() as net.AddressInfo;

  const holder = net.connect({ host: "127.0.0.1", port, localAddress: "127.0.0.1" });
  const [[accepted]] = await Promise.all([once(peer, "connection"), once(holder, "connect")]);

  peer.close();
  accepted.unref();
  return holder.unref().localPort as number;
}

/** An address without a server. */
export const nowhere = `127.0.0.1:${await reservePort()}`;

/** A proxy in front of a server. */
export class TestProxy {
  /** Breaks the connection instead of forwarding a response. */
  losesResponses = false;
  /** Drops all traffic in both directions. */
  isFrozen = false;
  /** Closes each new connection. */
  isDown = false;
  /** Drops the requests for which this function returns true. */
  drops = (_request: string) => false;
  /** The number of connections so far. */
  connections = 0;
  /** Everything that callers have sent. */
  #sent = "";
  readonly #open = new Set<net.Socket>();
  readonly #listener: net.Server;

  /** New connections go to `target`. */
  private constructor(public target: string) {
    this.#listener = net.createServer((caller) => this.#forward(caller));
  }

  /** Starts a proxy, which closes after the current test. */
  static async to(server: string): Promise<TestProxy> {
    const proxy = new TestProxy(server);
    proxy.#listener.listen(0, "127.0.0.1");
    await once(proxy.#listener, "listening");

    after(() => proxy.close());
    return proxy;
  }

  get address(): string {
    return `127.0.0.1:${(this.#listener.address() as net.AddressInfo).port}`;
  }

  /** How many requests contained a text, such as the name of a call. */
  count(text = "POST /"): number {
    return this.#sent.split(text).length - 1;
  }

  /** Lets the TTL `LONG` pass on the clock of the client, and waits for its renewals meanwhile. */
  async outlast(renewal: string): Promise<void> {
    for (let quarter = 0; quarter < 4; quarter++) {
      const before = this.count(renewal);
      skip(LONG_MS / 4);
      await until("a renewal", () => this.count(renewal) > before);
    }
  }

  /** Stops forwarding on the existing connections, and calls `onUse` when one is used. */
  strand(onUse: (socket: net.Socket) => void): void {
    for (const socket of this.#open) socket.removeAllListeners("data").on("data", () => onUse(socket));
  }

  /** Breaks all open connections. New ones are still accepted. */
  cut(): void {
    for (const socket of this.#open) socket.destroy();
  }

  close(): void {
    this.#listener.close();
    this.cut();
  }

  /** Connects a caller to the target, and applies the faults that are set when data arrives. */
  #forward(caller: net.Socket): void {
    this.connections += 1;
    if (this.isDown) return void caller.destroy();

    const [host, port] = this.target.split(":");
    const server = net.connect(Number(port), host);
    for (const socket of [caller, server]) {
      this.#open.add(socket);
      socket.on("error", () => {});
      socket.on("close", () => {
        this.#open.delete(socket);
        caller.destroy();
        server.destroy();
      });
    }

    caller.on("data", (bytes) => {
      const text = bytes.toString("latin1");
      this.#sent += text;
      if (!this.isFrozen && !this.drops(text)) server.write(bytes);
    });

    server.on("data", (bytes) => {
      if (this.isFrozen) return;
      if (this.losesResponses) caller.destroy();
      else caller.write(bytes);
    });
  }
}

/** Waits until a condition is true. */
export async function until(description: string, condition: () => unknown): Promise<void> {
  const end = performance.now() + SOON_MS;
  while (!(await condition())) {
    assert(performance.now() < end, `not within ${SOON_MS} ms: ${description}`);
    await new Promise((next) => setTimeout(next, 20));
  }
}

/** Waits for a promise, and fails if it hangs. */
export function soon<T>(description: string, promise: Promise<T>): Promise<T> {
  return new Promise((resolve, reject) => {
    const timer = setTimeout(() => reject(new Error(`not within ${SOON_MS} ms: ${description}`)), SOON_MS);
    void promise.then(resolve, reject).finally(() => clearTimeout(timer));
  });
}

/** Blocks this process, like a long computation. No timer runs meanwhile. */
export function block(ms: number): void {
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ms);
}

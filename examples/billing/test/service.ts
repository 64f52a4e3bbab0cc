// The processes of the chaos run.

import assert from "node:assert/strict";
import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import { type AddressInfo, connect, createServer } from "node:net";

import { listen } from "../demo/http.js";
import { until } from "./until.js";

/** A program that can be restarted, and that ends with this process. */
export class Service {
  kills = 0;
  deployments = 0;
  #child: ChildProcess | undefined;
  #output = "";

  constructor(
    readonly command: string[],
    readonly env: Record<string, string> = {},
    readonly readyText = "ready",
  ) {
    process.once("exit", () => this.#child?.kill("SIGKILL"));
  }

  async start(): Promise<void> {
    const [program, ...args] = this.command;
    const child = spawn(program, args, { env: { ...process.env, ...this.env } });
    this.#child = child;

    this.#output = "";
    for (const stream of [child.stdout, child.stderr]) stream.on("data", (text) => (this.#output += text));
    child.once("close", () => assert(child.killed, `${this.command.join(" ")} has crashed:\n${this.#output}`));
    await until(`${program} is ready`, () => this.#output.includes(this.readyText));
  }

  async kill(): Promise<void> {
    assert.equal(await this.#stop("SIGKILL"), "SIGKILL");
    this.kills += 1;
  }

  async deploy(): Promise<void> {
    assert.equal(await this.#stop("SIGTERM"), 0, this.#output);
    this.deployments += 1;
    await this.start();
  }

  /** Returns the exit code, or the signal that has ended the process. */
  async #stop(signal: NodeJS.Signals): Promise<number | string | null> {
    const child = this.#child;
    assert(child, "the process was never started");
    child.kill(signal);

    const status = () => child.exitCode ?? child.signalCode;
    await until(`${this.command.join(" ")} stops`, () => status() !== null);
    return status();
  }
}

/** A port that no other process gets while its server is down: a connection is bound to it. */
export async function reservePort(): Promise<number> {
  const peer = createServer();
  await listen(peer);

  const { port } = peer.address() as AddressInfo;
  const holder = connect({ host: "127.0.0.1", port, localAddress: "127.0.0.1" });
  await once(holder, "connect");
  return holder.localPort as number;
}

// The list of a service's follower, with a clock and responses that the test provides.

import assert from "node:assert/strict";
import { test } from "node:test";

import type { ServiceInstance } from "tenure-client";

import { internal } from "./patience.js";

const { ServiceSource } = internal("primitives/instances");

/** Lists of instances are written as in "ann:80 bob:80". */
class ScriptedService {
  sent: unknown;
  #now = 3_600_000;
  #revision = 0;
  readonly #source = new ServiceSource("billing", {}, () => this.#now);

  static async with(instances: string): Promise<ScriptedService> {
    const service = new ScriptedService();
    await service.sync(0, instances);
    return service;
  }

  get list(): string {
    return this.#source.value.map(({ instance, port }: ServiceInstance) => `${instance}:${port}`).join(" ");
  }

  /** Lets time pass, and responds to a sync. Returns whether that is a change. */
  sync(afterMs: number, instances: string): Promise<boolean> {
    return this.#respond("sync", afterMs, instances, {});
  }

  /** Lets time pass, and responds to a wait, by default with changes. */
  wait(afterMs: number, instances: string, fields: object = {}): Promise<boolean> {
    return this.#respond("wait", afterMs, instances, { partial: true, ...fields });
  }

  #respond(move: "sync" | "wait", afterMs: number, list: string, fields: object): Promise<boolean> {
    this.#now += afterMs;
    const instances = [...list.matchAll(/(\w+):(\d+)/g)].map(([, instance, port]) => {
      return { instance, address: "10.0.0.7", port: Number(port), health: "PASSING" };
    });

    const read = async (_: string, body: unknown) => {
      this.sent = JSON.parse(JSON.stringify(body));
      return { header: { revision: `${(this.#revision += 10)}` }, instances, ...fields };
    };
    return this.#source[move](read, new AbortController().signal);
  }
}

test("a wait asks only for changes, and merges them", async () => {
  const service = await ScriptedService.with("bob:80 cid:80 dan:80");

  await service.wait(1000, "ann:80 cid:90", { removed: ["dan", "unknown"] });

  assert.equal(service.list, "ann:80 bob:80 cid:90");
  assert.deepEqual(service.sent, { service: "billing", only_changes: true, after: "10", wait_ms: 2000 });
});

test("a response with the same instances is no change", async () => {
  const service = await ScriptedService.with("ann:80");

  const changes = [await service.wait(1000, ""), await service.wait(1000, "ann:80"), await service.sync(0, "ann:80")];

  assert.deepEqual(changes, [false, false, false]);
});

test("a whole list in a wait replaces the list", async () => {
  const service = await ScriptedService.with("ann:80 bob:80");

  await service.wait(1000, "cid:80", { partial: false });

  assert.equal(service.list, "cid:80");
});

test("waits that bring changes are spaced out", async (t) => {
  // A follower's pause does not keep the process alive.
  const alive = setInterval(() => {}, 1000);
  t.after(() => clearInterval(alive));
  const service = await ScriptedService.with("");
  await service.wait(0, "ann:80");

  const began = performance.now();
  await service.wait(0, "bob:80");

  assert(performance.now() - began >= 240);
});

test("after a long outage, only removals are delayed", async () => {
  const service = await ScriptedService.with("ann:80 bob:80 cid:80 dan:80");

  await service.sync(4000, "bob:90 dan:80 eve:80");
  assert.equal(service.list, "ann:80 bob:90 cid:80 dan:80 eve:80");

  await service.wait(4000, "cid:80", { removed: ["dan", "eve"] });
  assert.equal(service.list, "ann:80 bob:90 cid:80 dan:80");

  await service.wait(1000, "");
  assert.equal(service.list, "bob:90 cid:80");
});

test("after a short outage, only an empty list is doubted", async () => {
  const service = await ScriptedService.with("ann:80 bob:80");

  await service.sync(3999, "ann:80");
  assert.equal(service.list, "ann:80");

  await service.sync(1000, "");
  assert.equal(service.list, "ann:80");
});

test("failing waits do not keep an instance for ever", async () => {
  const service = await ScriptedService.with("ann:80");

  for (let round = 0; round < 3; round++) await service.sync(2500, "");

  assert.equal(service.list, "");
});

// The rules for idempotency keys, with the examples for all clients and the gate.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";

import { isRandom, ownerOf } from "../src/web/owners.js";
import {
  DEFAULTS,
  eventAddress,
  fingerprint,
  isGuest,
  isGuestKey,
  isPlaceholder,
  keyIn,
  publicUrl,
  scopeOf,
} from "../src/web/rules.js";

const text = readFileSync("../../tests/clients/conformance/idempotency.json", "utf8");
const shared = JSON.parse(text);

test("keys, scopes and fingerprints are the same as in all clients", () => {
  for (const { description, digest, requests } of shared.fingerprints) {
    for (const { method = "POST", target = "/orders", type = "application/json", body = "", bytes } of requests) {
      const content = bytes ? Buffer.from(bytes, "latin1") : Buffer.from(body);
      const print = fingerprint(method, target, { "content-type": type }, content);
      assert.equal(Buffer.from(print.digest as string, "base64").toString("hex"), digest, `${description}: ${body}`);
    }
  }
  for (const { header, key, guest } of shared.keys) {
    const found = keyIn(header);
    assert.equal("key" in found ? found.key : null, key, header);
    assert.equal("key" in found && isGuestKey(found.key), guest, header);
  }
  for (const { caller, is } of shared.callers) {
    assert.equal(isPlaceholder(caller) ? "unknown" : isGuest(caller) ? "guest" : "known", is, caller);
  }
  for (const { service, caller, method, path, scope } of shared.scopes) {
    assert.equal(scopeOf(service, caller, method, path), scope);
  }
  for (const { path, query, address } of shared.events) assert.equal(eventAddress(path, query), address);
});

test("random keys and owners are the same as in all clients", () => {
  for (const { key, random } of shared.random_keys) assert.equal(isRandom(key), random, key);
  for (const { host, forwarded_host, owner } of shared.hosts) {
    assert.equal(ownerOf({ host, "x-forwarded-host": forwarded_host }), owner);
  }
});

test("the URL of a request is the one that the first proxy has received", () => {
  const forwarded = { host: "web-1", "x-forwarded-host": "shop.example, edge", "x-forwarded-proto": "https, http" };

  assert.equal(publicUrl(forwarded, false, "/pay?a=1"), "https://shop.example/pay?a=1");
  assert.equal(publicUrl({ host: "shop.example" }, true, "/"), "https://shop.example/");
});

test("the limits are the same as at the gate", () => {
  assert.deepEqual(DEFAULTS, shared.defaults);
});

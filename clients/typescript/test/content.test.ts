// The rules for idempotency keys, with the examples for all clients and the gate.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";

import {
  DEFAULTS,
  fingerprint,
  isGuest,
  isGuestKey,
  isLogin,
  isPlaceholder,
  keyIn,
  scopeOf,
  serviceOfHost,
  verdictOf,
} from "../src/web/rules.js";

const text = readFileSync("../../tests/conformance/idempotency.json", "utf8");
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
  for (const { host, service } of shared.hosts) assert.equal(serviceOfHost(host) ?? null, service, host);
});

test("statuses, logins and limits are the same as at the gate", () => {
  for (const { status, outcome, is } of shared.statuses) assert.equal(verdictOf(status, outcome, false), is, status);
  for (const { path, login } of shared.logins) assert.equal(isLogin(path), login, path);
  assert.deepEqual(DEFAULTS, shared.defaults);
});

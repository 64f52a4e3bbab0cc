// Whose key a request has.
//
// Two customers can choose the same key unless it is random. So any other key has an owner, the
// host of its request. Guests cannot be told apart, so each of their requests is another owner.
// Headers such as `SOAPAction` select an operation, which must match for every key.
//
// Both are marks at the end of the record's note, because a new part of the fingerprint would
// change effect keys. The server compares them before an unknown outcome is repeated or settled,
// and the middleware compares them before a replay. Clients of version 0.2.0 know no marks, so a
// stored response also names its owner in a header.

import { createHash, randomUUID } from "node:crypto";
import type { IncomingHttpHeaders } from "node:http";
import { isIP } from "node:net";
import { inspect, types } from "node:util";

import type { Replay } from "../once/record.js";
import { headerOf } from "../once/results.js";
import { InvalidError } from "../transport/errors.js";
import { isGuest, OPERATIONS, OWNER_HEADER } from "./rules.js";

/** A UUID of version 4 or 7, alone or after the prefix of an SDK. */
const RANDOM_UUID = /^([\w.-]+-retry-)?\p{AHex}{8}-\p{AHex}{4}-[47]\p{AHex}{3}-[89abAB]\p{AHex}{3}-\p{AHex}{12}$/u;
const MARK = /^(owner|operation):(\p{AHex}{16}|none)$/u;

/** What a request must share with the earlier one that has used its key. */
export interface KeyClaim {
  /** The host of the request, unless its key is random. */
  owner?: string;
  /** Whether a guest has sent a key that is not random. */
  isGuest?: boolean;
  /** The values of the marks by their names, in the order of the note. */
  marks: { operation?: string; owner?: string };
}

/** Validates the option `randomKeys`, and returns a pattern that matches only whole keys. */
export function wholeKeyPattern(pattern: RegExp | undefined): RegExp | undefined {
  if (pattern === undefined) return undefined;
  if (!types.isRegExp(pattern)) {
    throw new InvalidError(`randomKeys: give a RegExp, such as /[\\w-]{21}/, not ${inspect(pattern)}`);
  }

  // With `g` or `y`, a match depends on the one before it, and `m` changes the anchors.
  return new RegExp(`^(?:${pattern.source})$`, pattern.flags.replace(/[gym]/g, ""));
}

/** Whether no two customers would choose this key. `randomKeys` comes from `wholeKeyPattern`. */
export function isRandom(key: string, randomKeys?: RegExp): boolean {
  return RANDOM_UUID.test(key) || randomKeys?.test(key) === true;
}

/** The claim of any request other than a webhook. */
export function claimOf(headers: IncomingHttpHeaders, caller: string, hasRandomKey: boolean): KeyClaim {
  const lines = OPERATIONS.filter((name) => name in headers).map((name) => `${name}:${headers[name]}\n`);
  const operation = lines.length > 0 ? markValue(lines.join("")) : "none";
  if (hasRandomKey) return { marks: { operation } };

  const owner = ownerOf(headers);
  const marks = { operation, owner: markValue(isGuest(caller) ? randomUUID() : owner) };
  return { owner, isGuest: isGuest(caller), marks };
}

/** The note of a record: a short text, and then the marks. */
export function noteWithMarks(text: string, { marks }: KeyClaim): string {
  return [text, ...Object.entries(marks).map(([name, value]) => `${name}:${value}`)].join(" ");
}

/** The name of the mark that forbids this replay, if any does. */
export function differingMark({ owner, isGuest, marks }: KeyClaim, { result, note }: Replay): string | undefined {
  const storedOwner = headerOf(result, OWNER_HEADER) ?? owner;
  if (isGuest || (owner !== undefined && storedOwner !== owner)) return "owner";

  const stored = marksIn(note);
  return Object.entries(marks).findLast(([name, value]) => (stored.get(name) ?? value) !== value)?.[0];
}

/** The values of the marks at the end of a note, by their names. */
function marksIn(note: string): Map<string, string> {
  const marks = new Map<string, string>();
  for (const word of note.split(" ").reverse()) {
    const [, name, value] = MARK.exec(word) ?? [];
    if (!name || !value) break;
    marks.set(name, value);
  }
  return marks;
}

/** Node.js decodes headers as Latin-1, so this hashes the bytes that the client has sent. */
function markValue(text: string): string {
  return createHash("sha256").update(text, "latin1").digest("hex").slice(0, 16);
}

/** The host that a request was sent to. Two tenants can each have a user 7 with the key `1`. */
export function ownerOf(headers: IncomingHttpHeaders): string {
  const forwarded = `${headers["x-forwarded-host"] ?? ""}`;
  if (forwarded === "") return `host=${hostName(headers.host ?? "")}`;
  return `forwarded=${forwarded.split(",").map(hostName).join(",")}`;
}

/** Empty for `localhost` and IP addresses, which are different for each process of a service. */
function hostName(host: string): string {
  const name = host.trim().replace(/:\d*$/, "").replace(/\.+$/, "").toLowerCase();
  const isAddress = name === "localhost" || isIP(name.replace(/^\[|\]$/g, "")) !== 0;
  return isAddress ? "" : name;
}

// The rules by which requests are compared, keys belong to callers, and responses are stored. They
// are the same in all clients: `docs/guides/middleware.md` explains them, and
// `tests/clients/conformance/idempotency.json` has the examples that test every client and the
// gate.

import { createHash } from "node:crypto";
import type { IncomingHttpHeaders, OutgoingHttpHeaders } from "node:http";

import type { Body } from "../transport/calls.js";
import { canonical } from "./canonical.js";

/**
 * Change this name whenever the rules change: fingerprints of different rules cannot be compared.
 */
const ALGORITHM = "sha256-http-1";
/**
 * Fields with CSRF tokens. They change each time a page is loaded, so fingerprints leave them out.
 * This list is frozen: another name would change fingerprints, and with them effect keys.
 */
const FORGERY_TOKENS = [
  ...["csrfmiddlewaretoken", "authenticity_token", "_token", "__RequestVerificationToken"],
  ...["_csrf", "csrf_token"],
];
const SCOPE_BYTES_MAX = 1024;
const GUEST_KEY_MIN = 16;
const GUESTS = ["guest", "anonymous", "anonymoususer", "nobody", "visitor"];
/** Headers that can select a different operation for an otherwise identical request. */
export const OPERATIONS = [
  "x-http-method-override",
  "x-http-method",
  "x-method-override",
  "soapaction",
  "x-amz-target",
];
/** Statuses that mean that nothing was done and a retry may succeed. They free the key. */
const RELEASED = [401, 403, 407, 412, 419, 421, 423, 425, 428, 429];
/** The scheme, host, path and query of a URL that has a host. */
const URL_WITH_HOST = /^(?:([a-z][a-z\d+.-]*):)?\/\/([^/?#]+)([^?#]*)(?:\?([^#]*))?/i;

/** The header of a stored response that names its owner. No HTTP client gets it. */
export const OWNER_HEADER = "tenure-owner";

/** Headers that are not stored, because they belong to one login, time, connection or trace. */
export const NOT_STORED_HEADERS = [
  ...["set-cookie", "date", "content-length", "connection", "keep-alive", "te", "trailer"],
  ...["transfer-encoding", "upgrade", "proxy-authenticate", "proxy-authorization", "proxy-connection"],
  ...["traceparent", "tracestate", "x-request-id", "x-correlation-id", OWNER_HEADER],
];

/** The default limits, which are the same as in the gate, Tenure's idempotency proxy. */
export const DEFAULTS = {
  max_body_bytes: 16 << 20,
  wait_ms: 10_000,
  retention_ms: 24 * 3_600_000,
  key_retention_ms: 7 * 24 * 3_600_000,
};

// Strings that buggy programs send when a value is missing.
const MISSING_VALUES = ["undefined", "null", "nan"];
const EMPTY_WORDS = ["none", "nil", "true", "false", "string", "object", "promise", "uuid", "guid"];
const PLACEHOLDER = /\[object |^\$\w+$|\$\{.*\}|\$\(.*\)|\{\{.*\}\}|^\{.+\}$|^<.+>$|^%.+%$/i;

/** Whether a key or a caller stands for a missing value, such as `undefined` or `$KEY`. */
export function isPlaceholder(text: string): boolean {
  const words = text
    .toLowerCase()
    .split(/[^a-z0-9\x80-\uffff]+/)
    .filter((word) => word !== "");
  const letters = words.join("");
  return (
    words.some((word) => MISSING_VALUES.includes(word)) ||
    words.every((word) => EMPTY_WORDS.includes(word)) ||
    PLACEHOLDER.test(text) ||
    (letters.length >= GUEST_KEY_MIN && new Set(letters).size === 1)
  );
}

/** Whether services use this name for all unknown callers. */
export function isGuest(caller: string): boolean {
  return GUESTS.includes(caller.toLowerCase());
}

/** Reads a key from a header, with or without quotes, or returns what is wrong with it. */
export function keyIn(header: string): { key: string } | { reason: string } {
  let key = header.trim();
  if (key.startsWith('"')) {
    const quoted = /^"((?:[^"\\]|\\["\\])*)"\s*(?:;.*)?$/.exec(key);
    if (!quoted) return { reason: "the key has wrong quotes" };
    key = (quoted[1] ?? "").replace(/\\(.)/g, "$1");
  }
  if (!/^[ -~]{1,255}$/.test(key)) return { reason: "a key must have 1 to 255 printable ASCII characters" };
  if (!isPlaceholder(key)) return { key };
  return {
    reason: "the key looks like a missing value, so other clients may send the same: use a random one, such as a UUID",
  };
}

/** The text or number at a JSON pointer, such as `/data/id`. */
export function fieldIn(body: Buffer, pointer: string): string | undefined {
  // biome-ignore lint/suspicious/noExplicitAny: parsed JSON, as from `JSON.parse`
  let value: any;
  try {
    const json = body.toString();
    // Validate first, because the pattern below takes quadratic time on unclosed strings.
    JSON.parse(json);
    // Quote the numbers: rounding would give two events with 64-bit ids the same key.
    value = JSON.parse(
      json.replace(/"[^"\\]*(?:\\.[^"\\]*)*"|-?\d[\d.eE+-]*/g, (token) => (token[0] === '"' ? token : `"${token}"`)),
    );
  } catch {
    return undefined;
  }
  for (const name of pointer.split("/").slice(1)) {
    value = typeof value === "object" ? value?.[name.replaceAll("~1", "/").replaceAll("~0", "~")] : undefined;
  }
  return typeof value === "string" ? value : undefined;
}

/** Whether a key is long enough for a caller without a login. All such callers share one scope. */
export function isGuestKey(key: string): boolean {
  return key.length >= GUEST_KEY_MIN;
}

/** The URL that the client has asked for, even if a proxy has forwarded the request. */
export function publicUrl(headers: IncomingHttpHeaders, isEncrypted: boolean, target: string): string {
  const firstOf = (name: string) => `${headers[name] ?? ""}`.split(",")[0]?.trim();
  const scheme = firstOf("x-forwarded-proto") || (isEncrypted ? "https" : "http");
  return `${scheme}://${firstOf("x-forwarded-host") || headers.host || ""}${target}`;
}

/** Whether a redirect changes only the scheme or the host of a URL, as one to HTTPS does. */
function changesOnlyOrigin(url: string, location: string): boolean {
  const from = urlParts(url);
  const to = urlParts(location);
  if (!from || !to) return false;

  const isSameOrigin = (to.scheme || from.scheme) === from.scheme && to.host === from.host;
  return !isSameOrigin && to.path.equals(from.path) && to.query === from.query;
}

function urlParts(url: string): { scheme: string; host: string; path: Buffer; query: string } | undefined {
  const [, scheme = "", host, path, query = ""] = URL_WITH_HOST.exec(url) ?? [];
  if (host === undefined) return undefined;
  return {
    scheme: scheme.toLowerCase(),
    host: host.toLowerCase().replace(/:(80|443)$/, ""),
    path: decoded(path || "/"),
    query,
  };
}

/** The effect of a response on its idempotency key. */
export type Verdict = "store" | "release" | "unknown";

/** The parts of a request that affect the verdict. */
export interface JudgedRequest {
  /** The result of `publicUrl`. */
  url: string;
  isWebhook: boolean;
}

/** The parts of a response that affect the verdict. */
export interface JudgedResponse {
  status: number;
  /** The header `Idempotency-Outcome`. */
  outcome: unknown;
  headers: OutgoingHttpHeaders;
}

/** Decides the effect of a response on its key. */
export function verdictOf({ url, isWebhook }: JudgedRequest, response: JudgedResponse): Verdict {
  const { status, outcome } = response;
  if (outcome === "final") return "store";
  if (outcome === "retryable" || saysNothingDone(url, response)) return "release";
  if (status === 408 || status >= 500) return "unknown";
  return isWebhook && status >= 300 ? "release" : "store";
}

/** A 307, a 308 or a 409 may also follow an effect, so these need more than their status. */
function saysNothingDone(url: string, { status, headers }: JudgedResponse): boolean {
  if (status === 307 || status === 308) return changesOnlyOrigin(url, `${headers.location ?? ""}`);
  if (status === 409) return `${headers["retry-after"] ?? ""}` !== "";
  return RELEASED.includes(status);
}

/**
 * What stands for the path in a webhook's scope. A provider sends an event to each registered URL,
 * and these may differ only in the query. That often holds a secret, so only its digest is stored.
 */
export function eventAddress(path: string, query: string): string {
  return query ? `${path}?sha256:${sha256(query).toString("hex")}` : path;
}

/** The scope of a key: which service, caller, method and path it belongs to. */
export function scopeOf(service: string, caller: string, method: string, path: string): string {
  const scope = [...[service, caller, method].map((part) => word(Buffer.from(part))), word(decoded(path))].join(" ");
  return scope.length <= SCOPE_BYTES_MAX ? scope : `sha256:${sha256(scope).toString("hex")}`;
}

/**
 * Percent-encodes bytes as printable text without spaces. Different inputs give different outputs.
 */
function word(bytes: Buffer): string {
  const escaped = (byte: string) => `%${byte.charCodeAt(0).toString(16).toUpperCase().padStart(2, "0")}`;
  return bytes.toString("latin1").replace(/[^!-$&-~]/g, escaped);
}

/** Decodes `%XX`. */
function decoded(text: string | Buffer): Buffer {
  const byte = (_: string, digits: string) => String.fromCharCode(Number.parseInt(digits, 16));
  const bytes = Buffer.from(text as string).toString("latin1");
  return Buffer.from(bytes.replace(/%([0-9a-f]{2})/gi, byte), "latin1");
}

const sha256 = (content: string | Uint8Array) => createHash("sha256").update(content).digest();

/** Concatenates the parts, each prefixed with its length. */
function joined(parts: (string | Uint8Array)[]): Buffer {
  const all = parts.map((part) => Buffer.from(part as string));
  const size = (part: Buffer) => {
    const bytes = Buffer.alloc(8);
    bytes.writeBigUInt64BE(BigInt(part.length));
    return bytes;
  };
  return Buffer.concat(all.flatMap((part) => [size(part), part]));
}

/** A field of a form. A file also has a name. */
interface Field {
  name: Buffer;
  file?: Buffer;
  value: Buffer;
}

/**
 * The SHA-256 of everything that a retry has in common with its first request. `target` is the path
 * with the query.
 */
export function fingerprint(method: string, target: string, headers: IncomingHttpHeaders, body: Buffer): Body {
  const [path = "", ...query] = target.split("?");
  const type = headers["content-type"] ?? "";
  const kind = type.split(";")[0]?.trim().toLowerCase() ?? "";
  const operations = OPERATIONS.flatMap((name) => (name in headers ? [name, String(headers[name])] : []));
  const parts = [method, word(decoded(path)), query.join("?"), ...operations, kind, contentOf(kind, type, body)];
  return { algorithm: ALGORITHM, digest: sha256(joined(parts)).toString("base64") };
}

function contentOf(kind: string, type: string, body: Buffer): Buffer {
  if (kind.startsWith("multipart/")) {
    const fields = partsOf(type, body);
    if (fields) return form(fields);
  } else {
    // Many clients send JSON without its content type.
    const isJson = kind.includes("json") || /^\s*[{[]/.test(body.toString("latin1", 0, 1024));
    const json = isJson ? canonical(body) : undefined;
    if (json !== undefined) return json;
    if (kind === "application/x-www-form-urlencoded") return form(fieldsOf(body));
  }
  if (body.length < 8 || body.readUIntBE(0, 3) !== 0x1f8b08) return body;
  // Some compressors write the time into the header of a gzip body.
  return Buffer.concat([body.subarray(0, 4), Buffer.alloc(4), body.subarray(8)]);
}

/** The fields, sorted by name. Fields with the same name keep their order. */
function form(fields: Field[]): Buffer {
  const counted = fields.filter(({ name }) => !FORGERY_TOKENS.includes(name.toString()));
  counted.sort((a, b) => Buffer.compare(a.name, b.name));
  return Buffer.concat(counted.map(({ name, file = "", value }) => joined([name, file, sha256(value)])));
}

function fieldsOf(body: Buffer): Field[] {
  const pairs = body.toString("latin1").replace(/\+/g, " ").split("&").filter(Boolean);
  return pairs.map((pair) => {
    const end = pair.includes("=") ? pair.indexOf("=") : pair.length;
    const part = (text: string) => decoded(Buffer.from(text, "latin1"));
    return { name: part(pair.slice(0, end)), value: part(pair.slice(end + 1)) };
  });
}

/** The parts of a multipart body, such as a form with files; `undefined` if it is malformed. */
function partsOf(type: string, body: Buffer): Field[] | undefined {
  const boundary = /;\s*boundary\s*=\s*"?([^";]+)/i.exec(type)?.[1]?.trim();
  const [first, ...parts] = `\r\n${body.toString("latin1")}`.split(`\r\n--${boundary}`);
  if (!boundary || first !== "") return undefined;
  const fields: Field[] = [];
  for (const part of parts) {
    if (part.startsWith("--")) return fields;
    const end = part.indexOf("\r\n\r\n", 2);
    if (!part.startsWith("\r\n") || end < 0) return undefined;
    const head = part.slice(2, end);
    const parameter = (name: string) => new RegExp(`; ${name}="([^"]*)"`).exec(head)?.[1];
    const [name, file] = [parameter("name") ?? head, parameter("filename") ?? ""];
    const bytes = (text: string) => Buffer.from(text, "latin1");
    fields.push({ name: bytes(name), file: bytes(file), value: bytes(part.slice(end + 4)) });
  }
  return undefined;
}

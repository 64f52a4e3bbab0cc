// No change of the canonical form's code may change the fingerprint of any body.

import assert from "node:assert/strict";
import { test } from "node:test";

import { canonical } from "../src/web/canonical.js";

const EDGE_NUMBERS = `0 -0 0.0 -0.0e5 10.0 1E2 1e+2 0.00001 0.000001 0.0000001 -0.0000001 1e-7 1e-400 5e-324
  0.1 0.30000000000000004 999999999999999 9007199254740991 9007199254740991.5 9007199254740992
  9007199254740993 -9007199254740993.50 1e20 1e21 10e20 0.001E+24 123456789012345678901
  1234567890123456789012 1.7976931348623157e308 1.8e308 -1e999 1e0000000000000000000000020`.split(/\s+/);
const STRING_PIECES = [
  ...["a", "b", "A", "1", "10", "__proto__", " ", "!", "#", "<", "/", "{", ",", "\x7f", "é", "\u2028"],
  ...["\ue000", "\uffff", "\ufffd", "\ufeff", "😀", '\\"', "\\\\", "\\/", "\\b", "\\f", "\\n", "\\r", "\\t"],
  ...["\\u0000", "\\u001F", "\\u0061", "\\u0022", "\\u007f", "\\u00E9", "\\u2028", "\\uFFFD"],
  ...["\\ud83d\\ude00", "\\uD83D\\uDE00", "\\\\ud800"],
];
/** Each character stands for one byte. */
const FLAWS = [
  ...["\\ud800", "\\udc00", "\\ude00\\ud83d", "\\x", "\xff", "\xed\xa0\x80", "\xc0\x80", "\xef\xbb\xbf", "\xc2\xa0"],
  ...["\n", "\x00", '"', ",", ":", "[", "]", "{", "}", "0", "-", ".", "e", " 1", "null"],
];

/** Writes JSON, and nearly JSON, with the forms on which encoders disagree. */
class BodyGenerator {
  #state: number;

  constructor(seed: number) {
    this.#state = seed;
  }

  body(): Buffer {
    let text = this.#value(3);
    if (this.#below(10) === 0) {
      for (let levels = 96 + this.#below(7); levels > 0; levels--)
        text = this.#pick(`[${text}]`, `{"b":${text},"a":1}`);
    }

    const bytes = Buffer.from(text);
    if (this.#below(3) > 0) return bytes;
    const at = this.#below(bytes.length + 1);
    const flaw = Buffer.from(this.#pick(this.#pick(...FLAWS), ""), "latin1");
    return Buffer.concat([bytes.subarray(0, at), flaw, bytes.subarray(at + this.#below(2))]);
  }

  #value(depth: number): string {
    return `${this.#space()}${this.#bareValue(depth)}${this.#space()}`;
  }

  #bareValue(depth: number): string {
    const kind = this.#below(4 + 2 * depth);
    if (kind < 2) return this.#number();
    if (kind === 2) return this.#string();
    if (kind === 3) return this.#pick("true", "false", "null", "[]", "{ }");
    if (kind % 2 === 0) return `[${this.#repeat(5, ",", () => this.#value(depth - 1))}]`;

    // The sort may depend on an object's size.
    if (this.#below(20) === 0) return `{${this.#repeat(150, ",", () => `"${this.#below(5000)}":1`)}}`;
    const member = () => `${this.#space()}${this.#string()}${this.#space()}:${this.#value(depth - 1)}`;
    return `{${this.#repeat(5, ",", member)}}`;
  }

  #number(): string {
    const digit = () => this.#pick("0", `${this.#below(10)}`);
    const digits = () => digit() + this.#repeat(12, "", digit);

    const kind = this.#below(4);
    if (kind === 0) return this.#pick(...EDGE_NUMBERS);
    if (kind === 1) return `${new Float64Array(Uint8Array.from({ length: 8 }, () => this.#below(256)).buffer)[0]}`;

    const whole = this.#pick("0", "7", `1${digits()}`, `9${digits()}${digits()}`);
    const exponent = this.#pick("e", "E+", "e-") + this.#below(30);
    return this.#pick("", "-") + whole + this.#pick("", `.${digits()}`) + this.#pick("", "", exponent);
  }

  #string(): string {
    return `"${this.#repeat(4, "", () => this.#pick(...STRING_PIECES))}"`;
  }

  #space(): string {
    return this.#pick("", "", "", " ", "\r\n\t");
  }

  #repeat(limit: number, separator: string, next: () => string): string {
    return Array.from({ length: this.#below(limit) }, next).join(separator);
  }

  #pick(...choices: string[]): string {
    return choices[this.#below(choices.length)] as string;
  }

  /** The next number of a linear congruential generator, from its high bits. */
  #below(limit: number): number {
    this.#state = (Math.imul(this.#state, 1_664_525) + 1_013_904_223) >>> 0;
    return Math.floor((this.#state / 2 ** 32) * limit);
  }
}

test("generated bodies have the canonical form of the reference", () => {
  const bodies = 20_000;
  const generator = new BodyGenerator(1);
  let accepted = 0;

  for (let count = 0; count < bodies; count++) {
    const body = generator.body();

    const form = canonical(body);

    const wanted = reference(body);
    assert.deepEqual(form, wanted && Buffer.from(wanted), `body ${count}: ${body}`);
    if (form) accepted += 1;
  }

  assert(accepted > bodies / 4 && accepted < (bodies * 3) / 4, `the bodies are one-sided: ${accepted} have a form`);
});

/** Defines the form from which stored fingerprints were computed. Do not change it. */
function reference(body: Buffer): string | undefined {
  try {
    const text = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(body);
    JSON.parse(text);
    // `JSON.parse` drops digits and duplicate names, so the document is read a second time.
    const tokens = text.match(/"[^"\\]*(?:\\.[^"\\]*)*"|[^\s"{}[\],:]+|[{}[\]]/g) ?? [];
    return written(tokens, { at: 0 }, 0);
  } catch {
    return undefined;
  }
}

function written(tokens: string[], next: { at: number }, depth: number): string {
  if (depth > 100) throw new Error("it has too many levels");
  const token = tokens[next.at++] as string;
  const isNext = (end: string) => tokens[next.at] === end && next.at++ > 0;
  if (token === "[") {
    const values: string[] = [];
    while (!isNext("]")) values.push(written(tokens, next, depth + 1));
    return `[${values.join(",")}]`;
  }
  if (token === "{") {
    const fields = new Map<string, string>();
    while (!isNext("}")) {
      const name = JSON.parse(tokens[next.at++] as string) as string;
      if (fields.has(name)) throw new Error("services disagree which of two equal names counts");
      fields.set(name, written(tokens, next, depth + 1));
    }
    // `sort` compares UTF-16, as the canonical form requires.
    const names = [...fields.keys()].sort();
    return `{${names.map((name) => `${string(name)}:${fields.get(name)}`).join(",")}}`;
  }
  if (token.startsWith('"')) return string(JSON.parse(token) as string);
  return /^[-\d]/.test(token) ? number(token) : token;
}

function string(value: string): string {
  if (/\p{Surrogate}/u.test(value)) throw new Error("it has a lone surrogate");
  return JSON.stringify(value);
}

function number(text: string): string {
  const value = Number(text);
  if (!Number.isFinite(value)) throw new Error("the number is too large");
  if (Math.abs(value) < 2 ** 53) return String(value === 0 ? 0 : value);
  const [, sign, whole = "", fraction = "", exponent = "0"] = /^(-?)(\d+)(?:\.(\d+))?(?:e(.*))?$/i.exec(text) ?? [];
  const significant = `${whole}${fraction}`.replace(/^0+/, "");
  const digits = significant.replace(/0+$/, "");
  // The position of the decimal point, from the first digit.
  const point = Number(exponent) + significant.length - fraction.length;
  const rest = digits.slice(1);
  if (point > 21) return `${sign}${digits[0]}${rest && "."}${rest}e+${point - 1}`;
  const end = digits.slice(point);
  return `${sign}${digits.slice(0, point).padEnd(point, "0")}${end && "."}${end}`;
}

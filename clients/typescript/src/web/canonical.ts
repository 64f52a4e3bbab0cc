// The canonical form of a JSON document (RFC 8785), from which a request's fingerprint is computed.
//
// `JSON.parse` drops digits and duplicate names, so it only validates the document. A second pass
// copies the bytes without their white space. It rewrites the few strings and numbers that are not
// canonical yet, and sorts each object's members once they are written.

import { isUtf8 } from "node:buffer";

/** From 2^53 on, a number cannot represent every integer. */
const EXACT_MAX = 2 ** 53;
/** A decimal with this many digits survives the conversion to a number and back. */
const EXACT_DIGITS = 15;
const DEPTH_MAX = 100;

const code = (character: string) => character.charCodeAt(0);
const [SPACE, QUOTE, BACKSLASH, COMMA, POINT, ZERO] = [
  code(" "),
  code('"'),
  code("\\"),
  code(","),
  code("."),
  code("0"),
];
const [OPEN_ARRAY, CLOSE_ARRAY, OPEN_OBJECT, CLOSE_OBJECT] = [code("["), code("]"), code("{"), code("}")];
const [MINUS, NINE, SLASH, UNICODE_ESCAPE] = [code("-"), code("9"), code("/"), code("u")];
const ASCII_MAX = 0x7f;

/** The name of an object's member, and where the member is in the output. */
interface Member {
  name: string;
  start: number;
  end: number;
}

/**
 * The canonical form of a JSON document, if it has one. A number of 2^53 or more keeps all of its
 * digits.
 */
export function canonical(body: Buffer): Buffer | undefined {
  if (!isUtf8(body)) return undefined;
  try {
    return new CanonicalWriter(body).document();
  } catch {
    return undefined;
  }
}

class CanonicalWriter {
  readonly #input: Buffer;
  /** One character for each byte of the input. The syntax of JSON is all ASCII. */
  readonly #text: string;
  #at = 0;
  /** Always has space for the rest of the input, so that copying needs no check. */
  #output: Buffer;
  #length = 0;

  constructor(input: Buffer) {
    this.#input = input;
    this.#text = input.toString("latin1");
    this.#output = Buffer.allocUnsafe(input.length);
  }

  /** Throws if there is no canonical form. */
  document(): Buffer {
    JSON.parse(this.#text);
    this.#value(0);
    return this.#output.subarray(0, this.#length);
  }

  #value(depth: number): void {
    if (depth > DEPTH_MAX) throw new Error("it has too many levels");

    const first = this.#peek();
    if (first === QUOTE) this.#string();
    else if (first === OPEN_ARRAY) this.#array(depth);
    else if (first === OPEN_OBJECT) this.#object(depth);
    else if (first <= NINE) this.#number();
    else this.#copyUntil(this.#endOfWord());
  }

  #array(depth: number): void {
    this.#copyPunctuation();
    while (this.#peek() !== CLOSE_ARRAY) {
      this.#value(depth + 1);
      if (this.#peek() === COMMA) this.#copyPunctuation();
    }
    this.#copyPunctuation();
  }

  #object(depth: number): void {
    const members: Member[] = [];
    let isSorted = true;

    this.#copyPunctuation();
    while (this.#peek() !== CLOSE_OBJECT) {
      const start = this.#length;
      const name = this.#name();
      this.#copyPunctuation();
      this.#value(depth + 1);

      const previous = members.at(-1);
      if (previous && compare(previous.name, name) >= 0) isSorted = false;
      members.push({ name, start, end: this.#length });
      if (this.#peek() === COMMA) this.#copyPunctuation();
    }

    if (!isSorted) this.#sort(members);
    this.#copyPunctuation();
  }

  /** Sorts the members with which the output ends. */
  #sort(members: Member[]): void {
    const first = (members[0] as Member).start;
    const size = this.#length - first;
    this.#reserve(size);
    const output = this.#output;
    output.copyWithin(this.#length, first, this.#length);

    members.sort((a, b) => compare(a.name, b.name));
    let at = first;
    let previous: string | undefined;
    for (const { name, start, end } of members) {
      if (name === previous) throw new Error("services disagree which of two equal names counts");
      if (at > first) output[at++] = COMMA;
      output.copyWithin(at, start + size, end + size);
      at += end - start;
      previous = name;
    }
  }

  /** Writes a string, and returns its value. */
  #name(): string {
    const start = this.#at;
    const isPlain = this.#string();
    return isPlain ? this.#text.slice(start + 1, this.#at - 1) : this.#parse(start, this.#at);
  }

  /** Writes a string, and returns whether it is ASCII without escapes. */
  #string(): boolean {
    const input = this.#input;
    let end = this.#at + 1;
    let hasEscape = false;
    let isCanonical = true;
    let isAscii = true;
    for (let byte = input[end] as number; byte !== QUOTE; byte = input[++end] as number) {
      if (byte > ASCII_MAX) isAscii = false;
      if (byte !== BACKSLASH) continue;
      hasEscape = true;
      end += 1;
      // The other escapes are those that the canonical form requires.
      if (input[end] === UNICODE_ESCAPE || input[end] === SLASH) isCanonical = false;
    }
    end += 1;

    if (!isCanonical) {
      const value = isAscii ? (JSON.parse(this.#text.slice(this.#at, end)) as string) : this.#parse(this.#at, end);
      if (!value.isWellFormed()) throw new Error("it has a lone surrogate");
      this.#replaceUntil(end, JSON.stringify(value));
    } else {
      this.#copyUntil(end);
    }
    return isAscii && !hasEscape;
  }

  #number(): void {
    const end = this.#endOfWord();
    if (isCanonicalDecimal(this.#input, this.#at, end)) this.#copyUntil(end);
    else this.#replaceUntil(end, canonicalNumber(this.#text.slice(this.#at, end)));
  }

  #parse(start: number, end: number): string {
    return JSON.parse(this.#input.toString("utf8", start, end)) as string;
  }

  /** Skips white space, and returns the next byte. */
  #peek(): number {
    while ((this.#input[this.#at] as number) <= SPACE) this.#at += 1;
    return this.#input[this.#at] as number;
  }

  /** Where the number, `true`, `false` or `null` at the current position ends. */
  #endOfWord(): number {
    const input = this.#input;
    let end = this.#at + 1;
    for (; end < input.length; end++) {
      const byte = input[end] as number;
      if (byte <= SPACE || byte === COMMA || byte === CLOSE_ARRAY || byte === CLOSE_OBJECT) break;
    }
    return end;
  }

  #copyPunctuation(): void {
    this.#output[this.#length++] = this.#peek();
    this.#at += 1;
  }

  /** Most tokens are so short that a loop is faster than `Buffer.copy`. */
  #copyUntil(end: number): void {
    const input = this.#input;
    const output = this.#output;
    let length = this.#length;
    for (let at = this.#at; at < end; at++) output[length++] = input[at] as number;
    this.#length = length;
    this.#at = end;
  }

  #replaceUntil(end: number, text: string): void {
    this.#at = end;
    // A UTF-16 unit takes at most three bytes.
    this.#reserve(3 * text.length);

    // `Buffer.write` is slow for short text, which is usually ASCII.
    const output = this.#output;
    for (let at = 0; at < text.length; at++) {
      const unit = text.charCodeAt(at);
      if (unit > ASCII_MAX) {
        this.#length += output.write(text.slice(at), this.#length);
        return;
      }
      output[this.#length++] = unit;
    }
  }

  /** Makes space for this many bytes, besides the rest of the input. */
  #reserve(bytes: number): void {
    const needed = this.#length + bytes + this.#input.length - this.#at;
    if (needed <= this.#output.length) return;

    const larger = Buffer.allocUnsafe(Math.ceil(1.5 * needed));
    this.#output.copy(larger, 0, 0, this.#length);
    this.#output = larger;
  }
}

/** Compares UTF-16, as RFC 8785 requires. So does `<`, but slowly for slices of a long string. */
function compare(a: string, b: string): number {
  const length = Math.min(a.length, b.length);
  for (let at = 0; at < length; at++) {
    const difference = a.charCodeAt(at) - b.charCodeAt(at);
    if (difference !== 0) return difference;
  }
  return a.length - b.length;
}

/** Whether a number is so short and simple that `canonicalNumber` would not change it. */
function isCanonicalDecimal(input: Buffer, start: number, end: number): boolean {
  if (end - start > EXACT_DIGITS) return false;

  let hasPoint = false;
  for (let at = start; at < end; at++) {
    if ((input[at] as number) > NINE) return false; // an exponent
    if (input[at] === POINT) hasPoint = true;
  }

  const isNegative = input[start] === MINUS;
  const first = isNegative ? start + 1 : start;
  if (!hasPoint) return !isNegative || input[first] !== ZERO;

  const mayNeedExponent = input[first] === ZERO && input[first + 2] === ZERO;
  return !mayNeedExponent && input[end - 1] !== ZERO;
}

function canonicalNumber(text: string): string {
  const value = Number(text);
  if (!Number.isFinite(value)) throw new Error("the number is too large");
  if (Math.abs(value) < EXACT_MAX) return String(value === 0 ? 0 : value);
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

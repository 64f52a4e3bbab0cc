// Parses an HTTP/1.1 response.
//
// `node:http` would cost more time than all the rest of a call. This parser handles only what
// servers and proxies send in response to our requests: a body with a length, in chunks, or up to
// the end of the connection. Anything else is an error.

const HEAD_BYTES_MAX = 64 << 10;
const NOTHING = Buffer.alloc(0);
const STATUS = /^HTTP\/1\.([01]) ([1-5]\d\d)\b/;
const LENGTH = /\r\ncontent-length:[ \t]*(\d{1,15})[ \t]*(?:\r\n|$)/i;
const CHUNKED = /\r\ntransfer-encoding:[^\r]*\bchunked\b/i;
const CLOSE = /\r\nconnection:[^\r]*\bclose\b/i;

export class ResponseReader {
  status = 0;
  /** Whether the connection can take another request after this response. */
  isReusable = false;
  /** The part of the response that is expected next. A `gap` is the line break after a chunk. */
  #next: "head" | "body" | "size" | "chunk" | "gap" | "trailer" | "nothing" = "head";
  /** The remaining bytes of the body or chunk. */
  #left = 0;
  /** Buffered bytes of an incomplete head or line. */
  #rest: Buffer = NOTHING;

  constructor(readonly onBody: (part: Buffer) => void) {}

  /** Whether the end of the connection would be the regular end of the response. */
  get endsWithConnection(): boolean {
    return this.#left === Infinity;
  }

  /** Takes the next bytes, and returns whether the response is complete. */
  read(more: Buffer): boolean {
    const bytes = this.#rest.length === 0 ? more : Buffer.concat([this.#rest, more]);
    this.#rest = NOTHING;
    for (let at = 0; at < bytes.length; ) {
      if (this.#next === "nothing") {
        this.isReusable = false;
        break;
      }
      if (this.#next === "body" || this.#next === "chunk") {
        const part = bytes.subarray(at, Math.min(at + this.#left, bytes.length));
        at += part.length;
        this.#left -= part.length;
        if (this.#left === 0) this.#next = this.#next === "body" ? "nothing" : "gap";
        this.onBody(part);
        continue;
      }
      const mark = this.#next === "head" ? "\r\n\r\n" : "\r\n";
      const end = bytes.indexOf(mark, at, "latin1");
      if (end < 0) {
        this.#rest = bytes.subarray(at);
        if (this.#rest.length > HEAD_BYTES_MAX) throw new Error("the response is not HTTP");
        break;
      }
      const text = bytes.toString("latin1", at, end);
      at = end + mark.length;
      if (this.#next === "head") this.#head(text);
      else this.#line(text);
    }
    return this.#next === "nothing";
  }

  #head(text: string): void {
    const start = STATUS.exec(text);
    if (start === null) throw new Error("the response is not HTTP");
    this.status = Number(start[2]);
    // Skip an interim (1xx) response: the final response follows.
    if (this.status < 200) return;
    if (CHUNKED.test(text)) {
      this.#next = "size";
    } else {
      const isEmpty = this.status === 204 || this.status === 304;
      this.#left = isEmpty ? 0 : Number(LENGTH.exec(text)?.[1] ?? Infinity);
      this.#next = this.#left === 0 ? "nothing" : "body";
    }
    this.isReusable = start[1] === "1" && !CLOSE.test(text) && !this.endsWithConnection;
  }

  #line(text: string): void {
    if (this.#next === "trailer") {
      if (text === "") this.#next = "nothing";
    } else if (this.#next === "gap" && text === "") {
      this.#next = "size";
    } else if (this.#next === "size" && /^[\da-f]{1,12}\b/i.test(text)) {
      this.#left = parseInt(text, 16);
      this.#next = this.#left === 0 ? "trailer" : "chunk";
    } else {
      throw new Error("the response has an invalid chunk");
    }
  }
}

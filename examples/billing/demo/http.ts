// HTTP for the simulated services, with Stripe's rules for errors and idempotency keys.

import { once } from "node:events";
import { createServer, type IncomingMessage } from "node:http";
import type { AddressInfo, Server } from "node:net";
import { text } from "node:stream/consumers";

export interface ApiRequest {
  /** The method and the path, such as `POST /v1/payment_intents`. */
  target: string;
  fields: Record<string, string>;
  apiKey: string | undefined;
  idempotencyKey: string | undefined;
}

export type ApiResponse = [status: number, body: object];

/** Serves on loopback, and returns the URL. The server does not keep the process alive. */
export async function listen(server: Server, port = 0): Promise<string> {
  await once(server.listen(port, "127.0.0.1").unref(), "listening");
  return `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
}

/** Like `listen`. If `handle` throws, the connection breaks without a response. */
export function serveApi(handle: (request: ApiRequest) => Promise<ApiResponse>): Promise<string> {
  const server = createServer(async (message, response) => {
    try {
      const [status, body] = await handle(await parse(message));
      response.writeHead(status, { "Content-Type": "application/json" }).end(JSON.stringify(body));
    } catch {
      response.destroy();
    }
  });
  return listen(server.on("connection", (socket) => socket.unref()));
}

export function apiError(status: number, type: string, message: string, code?: string): ApiResponse {
  return [status, { error: { type, message, code } }];
}

/** Repeats the first response for each key, even if it is an error, until the key expires. */
export class IdempotencyKeys {
  retentionMs = 86_400_000;
  replays = 0;
  /** How many requests were executed again, because their key had expired. */
  expiredRepeats = 0;
  readonly #uses = new Map<string, { fingerprint: string; time: number; response?: ApiResponse }>();

  async run(request: ApiRequest, execute: () => Promise<ApiResponse>): Promise<ApiResponse> {
    const key = request.idempotencyKey;
    if (!key) return execute();

    const fingerprint = JSON.stringify([request.target, request.fields]);
    const earlier = this.#uses.get(key);
    if (earlier && Date.now() < earlier.time + this.retentionMs) {
      if (earlier.fingerprint !== fingerprint) return apiError(400, "idempotency_error", "The parameters differ.");
      if (!earlier.response) return apiError(409, "idempotency_error", "The key is in use.", "idempotency_key_in_use");
      this.replays += 1;
      return earlier.response;
    }
    if (earlier) this.expiredRepeats += 1;

    const use = { fingerprint, time: Date.now() };
    this.#uses.set(key, use);
    const response = structuredClone(await execute());
    this.#uses.set(key, { ...use, response });
    return response;
  }
}

async function parse(message: IncomingMessage): Promise<ApiRequest> {
  const [path, query] = `${message.url}`.split("?");
  return {
    target: `${message.method} ${path}`,
    fields: Object.fromEntries(new URLSearchParams(query ?? (await text(message)))),
    apiKey: message.headers.authorization?.replace("Bearer ", ""),
    idempotencyKey: message.headersDistinct["idempotency-key"]?.[0],
  };
}

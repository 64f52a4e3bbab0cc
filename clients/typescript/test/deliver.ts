// Runs a single attempt at a job.

import type { Client, EnqueuedJob, Handler, WorkerOptions } from "tenure-client";

import { LONG } from "./patience.js";
import { soon } from "./server.js";

/** Returns a function that delivers a job once, and returns its status afterwards. */
export const deliverWith =
  (client: Client) => async (handle: EnqueuedJob, handler: Handler, options?: WorkerOptions) => {
    const { queue } = await handle.status();
    const stop = new AbortController();
    const working = client.worker(queue, { signal: stop.signal, visibility: LONG, ...options }, (job) => {
      stop.abort();
      return handler(job);
    });

    await soon("the delivery", working);
    return handle.status();
  };

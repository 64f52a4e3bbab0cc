// How messages name an idempotency record. People know a step by its name and job, not by its key.

import type { RecordName } from "./record.js";
import { BegunWork } from "../transport/context.js";

/** The scope of a step is this prefix and its queue. */
export const STEP_SCOPE = "job-steps/";

/** The name of a step, and the effect key of its job; `undefined` for other records. */
export function stepOf({ scope, key }: RecordName): { name: string; effectKey: string } | undefined {
  const at = key.lastIndexOf("@");
  return scope?.startsWith(STEP_SCOPE) ? { name: key.slice(0, at), effectKey: key.slice(at + 1) } : undefined;
}

export function recordLabel(record: RecordName): string {
  const step = stepOf(record);
  if (!step) return `\`${record.key}\``;

  const job = BegunWork.current()?.job;
  return job ? `step \`${step.name}\` of job ${job.id}` : `step \`${step.name}\``;
}

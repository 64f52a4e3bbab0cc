import assert from "node:assert/strict";
import { setTimeout } from "node:timers/promises";

/** Waits until a condition is true. The time limit only ends a test that hangs. */
export async function until(description: string, isTrue: () => unknown): Promise<void> {
  const deadline = Date.now() + 90_000;
  while (!(await isTrue())) {
    assert(Date.now() < deadline, `timed out waiting until ${description}`);
    await setTimeout(20);
  }
}

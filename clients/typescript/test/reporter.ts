// Prints the report of Node.js. Then it names each failed test, with the flag that repeats it.

import { Readable } from "node:stream";
import { spec, type TestEvent } from "node:test/reporters";

export default async function* (events: AsyncIterable<TestEvent>): AsyncGenerator<string> {
  let passed = 0;
  const failed: string[] = [];
  async function* counted(): AsyncGenerator<TestEvent> {
    for await (const event of events) {
      if (event.type === "test:pass" && event.data.details.type !== "suite" && !event.data.skip) passed += 1;
      if (event.type === "test:fail" && event.data.details.type !== "suite") failed.push(event.data.name);
      yield event;
    }
  }

  yield* Readable.from(counted()).pipe(new spec());

  for (const name of failed) {
    yield `FAIL ${name}\n`;
    // A failed file has no test name to select. Dots replace special characters, so the pattern
    // needs no shell quoting.
    if (!name.endsWith(".test.js")) yield `repeat: --test-name-pattern=${name.replace(/\W/g, ".")}\n`;
  }
  yield `${passed} passed, ${failed.length} failed\n`;
}

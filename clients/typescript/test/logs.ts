// Collects what the client logs, in the test files that import this.

import { mock } from "node:test";
import { format } from "node:util";

export const logged: string[] = [];
mock.method(console, "error", (...parts: unknown[]) => logged.push(format(...parts)));

/** The messages that mention a queue. */
export const logOf = (queue: string) => logged.filter((message) => message.includes(`\`${queue}\``));

export const warnings: string[] = [];
process.on("warning", ({ message }) => warnings.push(message));

/** The process warnings that mention a name. */
export const warningsOf = (name: string) => warnings.filter((message) => message.includes(`\`${name}\``));

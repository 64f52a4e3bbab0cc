/// <reference lib="esnext.disposable" preserve="true" />
// Settings that follow published changes, and survive an outage.
//
// There is always a value. At the start it comes from the service, or from the file if no server
// can be reached, or else it is the default. If `parse` throws for a new version, the old value
// stays. `isStale` reports whether the value may be outdated.
//
// The file is replaced atomically, and has a checksum. All clients of Tenure use the same format.

import { createHash, randomUUID } from "node:crypto";
import { open, readFile, realpath, rename, stat } from "node:fs/promises";
import { inspect } from "node:util";

import type { Body, Calls } from "../transport/calls.js";
import { outsideWork } from "../transport/context.js";
import { brand } from "../transport/copies.js";
import { NotFoundError, RefusedError, UnavailableError, warn } from "../transport/errors.js";
import { idle } from "../transport/signals.js";

/** The options of `settings`, for values of the type `T`. */
export interface SettingsOptions<T> {
  /** The value if nothing is published, or if neither a server nor the file can be read. */
  default?: T | undefined;
  /** The file that stores the last value for the next start. */
  file?: string | undefined;
  /**
   * Converts the published text to the value, or throws. By default, it reads JSON or returns text.
   */
  parse?: ((content: string) => T) | undefined;
  /**
   * Called after each change, but not for the first value. If it returns a promise, the next call
   * waits for it, and gets the newest value.
   */
  onChange?: ((value: T) => unknown) | undefined;
  /** A stable name of this instance. It decides which instances get a staged version first. */
  instance?: string | undefined;
}

interface Version {
  version: string;
  revision: string;
  content: string;
}

interface Event {
  type: "PUT" | "DELETED" | "SYNCED" | "BOOKMARK" | "RESET";
  version?: Version;
}

/** Servers send an event at least every 5 s. After this much silence, the stream is reopened. */
const SILENCE_MS = 12_000;
const [PAUSE_MIN_MS, PAUSE_MAX_MS] = [100, 2000];
/** The second line of the file, after its checksum. */
const MAGIC = "tenure-config 1";

/** Settings that follow their published versions, and keep their value during an outage. */
export class Settings<T> implements Disposable {
  readonly #calls: Calls;
  readonly #options: SettingsOptions<T>;
  readonly #closed = new AbortController();
  #value: T | undefined;
  #revision = "";
  #isStale = true;
  #isNotifying = false;
  #hasUnseenChange = false;

  private constructor(
    calls: Calls,
    /** The name under which the settings are published. */
    readonly name: string,
    options: SettingsOptions<T>,
  ) {
    this.#calls = calls;
    this.#options = options;
  }

  /** @internal */
  static async open<T>(calls: Calls, name: string, options: SettingsOptions<T>): Promise<Settings<T>> {
    const settings = new Settings<T>(calls, name, options);
    const start = () => settings.#start();
    const hasFallback = "default" in options || options.file !== undefined;
    await (hasFallback ? outsideWork(start) : start());

    void outsideWork(() => settings.#follow());
    return settings;
  }

  /** The current value. */
  get value(): T {
    return this.#value as T;
  }

  /** Whether the value may be outdated: no server can be reached, or the settings were deleted. */
  get isStale(): boolean {
    return this.#isStale;
  }

  /** Stops following changes. The value stays. */
  close(): void {
    this.#closed.abort();
  }

  [Symbol.dispose](): void {
    this.close();
  }

  async #start(): Promise<void> {
    let reason: unknown;
    try {
      const { version } = await this.#calls.read<{ version: Version }>("/v1/configs:get", this.#request);
      if (await this.#take(version)) return;
      reason = new UnavailableError("settings", `version ${version.version} of \`${this.name}\` cannot be read`);
    } catch (error) {
      reason = error;
    }
    const kept = await this.#load();
    if (kept !== undefined && this.#use(kept, this.#parse(kept))) return;
    if (!("default" in this.#options)) throw reason;
    this.#value = this.#options.default;
    if (!(reason instanceof NotFoundError)) {
      warn(`\`${this.name}\` starts with its default: ${(reason as Error).message}`);
    }
  }

  get #request(): Body {
    return { key: this.name, instance: this.#options.instance };
  }

  async #follow(): Promise<void> {
    const { signal } = this.#closed;
    let [pause, refusal] = [PAUSE_MIN_MS, ""];
    while (!signal.aborted) {
      try {
        let isGiven = false;
        for await (const event of this.#calls.lines<Event>("/v1/configs:watch", this.#request, SILENCE_MS, signal)) {
          pause = PAUSE_MIN_MS;
          if (event.type === "PUT" && event.version) isGiven = await this.#change(event.version);
          if (event.type === "DELETED" || event.type === "RESET") isGiven = false;
          this.#isStale = !isGiven;
        }
      } catch (error) {
        // The refusal may be lifted later, so keep retrying, but warn only once.
        const { message } = error as Error;
        if (error instanceof RefusedError && !error.retryable && message !== refusal) {
          warn(`\`${this.name}\` cannot be followed: ${message}`);
          refusal = message;
        }
      }
      this.#isStale = true;
      await idle(pause, signal).catch(() => {});
      pause = Math.min(pause * 2, PAUSE_MAX_MS);
    }
  }

  /** Returns whether this version is now the current one. */
  async #change(version: Version): Promise<boolean> {
    if (version.revision === this.#revision) return true;
    const isTaken = await this.#take(version);
    if (isTaken) void this.#notify();
    return isTaken;
  }

  /** All processes get a change at the same time, so an error in `onChange` must not end them. */
  async #notify(): Promise<void> {
    this.#hasUnseenChange = true;
    if (this.#isNotifying) return;

    this.#isNotifying = true;
    while (this.#hasUnseenChange && !this.#closed.signal.aborted) {
      this.#hasUnseenChange = false;
      try {
        await this.#options.onChange?.(this.value);
      } catch (error) {
        warn(`onChange of \`${this.name}\` failed: ${inspect(error)}`);
      }
    }
    this.#isNotifying = false;
  }

  /**
   * Writes the version to the file before using it, so that a restarted program never has older
   * settings than before.
   */
  async #take(version: Version): Promise<boolean> {
    const parsed = this.#parse(version);
    if (parsed === undefined) return false;
    const { file } = this.#options;
    if (file !== undefined) {
      await write(file, this.name, version).catch((error: Error) =>
        warn(`${file} cannot be written: ${error.message}`),
      );
    }
    this.#isStale = false;
    return this.#use(version, parsed);
  }

  #use({ revision }: Version, parsed: [T] | undefined): boolean {
    if (parsed === undefined) return false;
    [this.#value, this.#revision] = [parsed[0], revision];
    return true;
  }

  #parse({ version, content }: Version): [T] | undefined {
    try {
      return [(this.#options.parse ?? jsonOrText<T>)(content)];
    } catch (error) {
      warn(`version ${version} of \`${this.name}\` is ignored: ${(error as Error).message}`);
      return undefined;
    }
  }

  async #load(): Promise<Version | undefined> {
    const { file } = this.#options;
    if (file === undefined) return undefined;
    let text: string;
    try {
      text = await readFile(file, "utf8");
    } catch (error) {
      const { code, message } = error as NodeJS.ErrnoException;
      // A missing file is normal before the first start.
      if (code !== "ENOENT") warn(`${file} cannot be read: ${message}`);
      return undefined;
    }
    const [sum, magic, version, revision, name, ...content] = text.split("\n");
    const isWhole = sum === digest(text.slice(text.indexOf("\n") + 1)) && magic === MAGIC;
    if (!isWhole || name !== this.name || version === undefined || revision === undefined) {
      warn(`${file} is ignored: it is damaged, or belongs to other settings`);
      return undefined;
    }
    return { version, revision, content: content.join("\n") };
  }
}

brand({ Settings });

/** Replaces the file, or the target of a link. It keeps its mode and, if allowed, its owner. */
async function write(path: string, name: string, { version, revision, content }: Version): Promise<void> {
  const text = [MAGIC, version, revision, name, content].join("\n");
  const file = await realpath(path).catch(() => path);
  const before = await stat(file).catch(() => undefined);
  // The pid would not be unique: each bundle of an application may follow the same settings.
  const beside = `${file}.${randomUUID()}.part`;
  // Create the file as private, because settings may contain secrets.
  const handle = await open(beside, "w", 0o600);
  try {
    await handle.writeFile(`${digest(text)}\n${text}`);
    if (before !== undefined) {
      // Set group and owner separately, because a user may be allowed to set only the group.
      await handle.chown(-1, before.gid).catch(() => {});
      await handle.chown(before.uid, -1).catch(() => {});
      await handle.chmod(before.mode & 0o7777);
    }
    await handle.sync();
  } finally {
    await handle.close();
  }
  await rename(beside, file);
}

/**
 * Parses JSON, and falls back to text. The server has already validated settings that must be JSON.
 */
function jsonOrText<T>(content: string): T {
  try {
    return JSON.parse(content) as T;
  } catch {
    return content as T;
  }
}

function digest(text: string): string {
  return createHash("sha256").update(text).digest("hex");
}

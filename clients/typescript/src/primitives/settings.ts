// Settings: a follower whose value the program must accept, and that can start without a server.
//
// A bad version never becomes a default. If the program refuses a version, or the key is deleted,
// the last good value stays, and is stale. The last known file extends that rule over a restart: a
// program begins with the value in its file, as if it had been running all along.
//
// A program without such a value uses its default only if the key has no current version. In an
// outage, only the file can show that. Anything else fails its start, as a broken configuration
// file would.

import { types } from "node:util";

import { PROCESS } from "../leases/session.js";
import type { KnownOptions } from "../transport/arguments.js";
import type { Calls } from "../transport/calls.js";
import { tenureCommand } from "../transport/commands.js";
import { brand } from "../transport/copies.js";
import { InvalidError, isOutage, log, NotFoundError, warn } from "../transport/errors.js";
import { messageOf } from "../transport/thrown.js";
import { FOLLOW_OPTIONS, Follower, type FollowOptions, type Read, type Source, WatchedSource } from "./follower.js";
import {
  forgetNoVersion,
  NO_VERSION,
  readLastKnown,
  recordNoVersion,
  type Version,
  writeLastKnown,
} from "./settings-file.js";
import { checkKind, parseLike, type SettingsKind } from "./settings-parse.js";

/** The options of `settings`, for values of the type `T`. */
export interface SettingsOptions<T> extends FollowOptions<T> {
  /** The starting value if nothing is published, and `file` has none. */
  default?: T | undefined;
  /**
   * The file that stores the last good version for the next start, or that there was none. A file
   * with other content is never overwritten.
   */
  file?: string | undefined;
  /**
   * Converts the published text to the value, and throws to refuse it. A result of `undefined` or
   * `NaN` refuses it too. It cannot be async. For example,
   * `parse: (text) => Limits.parse(JSON.parse(text))` validates with a schema of Zod.
   *
   * Without it, the value is the text if `default` is a string, and otherwise JSON. A version is
   * then refused if it or a field is of another type than in `default`. A bare `null` needs a
   * `default` of `null`.
   */
  parse?: ((content: string) => T) | undefined;
  /**
   * What the objects in `default` are. It is required if one has fields, unless there is `parse`.
   *
   * - `record`: each object of a version needs all fields of the default's. Others are accepted.
   * - `map`: a version may have any keys, with values like those of the default. A map whose
   *   default has nested fields needs `parse` instead.
   */
  kind?: SettingsKind | undefined;
  /** A stable name, which decides whether this process gets a candidate. Default: the host name. */
  instance?: string | undefined;
  /** The labels of this process, for roll-outs that select by label. */
  labels?: Record<string, string> | undefined;
}

/** @internal */
export const SETTINGS_OPTIONS: KnownOptions<SettingsOptions<unknown>> = {
  ...FOLLOW_OPTIONS,
  default: "other",
  file: "other",
  parse: "function",
  kind: "other",
  instance: "other",
  labels: "object",
};

/** A version in the JSON of the API. */
interface PublishedVersion extends Version {
  /** Set instead of `content` if that is not UTF-8. */
  content_bytes?: string;
  candidate?: boolean;
}

const ASYNC_PARSE = "`parse` must return the value, and not a promise";

/** Settings that follow their published versions, and keep their last good value. */
export class Settings<T> extends Follower<T> {
  /** The key under which the settings are published. */
  readonly name: string;
  readonly #source: SettingSource<T>;

  /** @internal */
  constructor(calls: Calls, source: SettingSource<T>, options: FollowOptions<T>) {
    super(calls, source, options);
    this.name = source.name;
    this.#source = source;
  }

  /** The version of `value`, or 0 for the default. */
  get version(): number {
    return this.#source.version;
  }
}

brand({ Settings });

/** @internal */
export async function followSettings<T>(calls: Calls, key: string, options: SettingsOptions<T>): Promise<Settings<T>> {
  if (types.isAsyncFunction(options.parse)) throw new InvalidError(ASYNC_PARSE);
  checkKind(options);

  const source = new SettingSource(calls, key, options);
  await source.loadFile();
  return new Settings(calls, source, options).start();
}

class SettingSource<T> extends WatchedSource implements Source<T> {
  readonly label: string;
  problem: Error | undefined;
  readonly #calls: Calls;
  readonly #options: SettingsOptions<T>;
  /** The value in use, with its version unless it is the default. Unset only during the start. */
  #current: { value: T; version?: Version } | undefined;
  /** What `problem` is about, so that it is logged only once. */
  #cause: Version | "deleted" | undefined;
  /** Whether the file has said at the start that the key had no version. */
  #hadNoVersion = false;

  constructor(calls: Calls, name: string, options: SettingsOptions<T>) {
    super("config", name);
    this.label = `setting \`${name}\``;
    this.#calls = calls;
    this.#options = options;
  }

  get value(): T {
    return this.#current?.value as T;
  }

  get version(): number {
    return Number(this.#current?.version?.version ?? 0);
  }

  async loadFile(): Promise<void> {
    const { file } = this.#options;
    const version = file === undefined ? undefined : await readLastKnown(file, this.name);
    this.#hadNoVersion = version === NO_VERSION;
    if (version === undefined || this.#hadNoVersion) return;

    try {
      this.#current = { value: this.#parse(version), version };
    } catch (error) {
      warn(`${file} is ignored, because the program no longer accepts its content: ${messageOf(error)}`);
    }
  }

  fallBack(error: unknown): string | undefined {
    if (isOutage(error) && this.#hadNoVersion) this.#useDefaultIfUnset();
    if (isOutage(error) && this.#current === undefined) {
      const hint = `To start in an outage, ${this.label} needs its last known state, which the option \`file\` stores`;
      (error as Error).message += `. ${hint}`;
    }
    return this.#current && this.#inUse;
  }

  protected async refresh(read: Read): Promise<boolean> {
    const { instance = PROCESS.host, labels = {} } = this.#options;
    const body = { key: this.name, instance, labels: Object.entries(labels).map((label) => label.join("=")) };

    let version: PublishedVersion;
    try {
      ({ version } = await read<{ version: PublishedVersion }>("/v1/configs:get", body));
    } catch (error) {
      if (!(error instanceof NotFoundError)) throw error;
      if (this.version === 0) await this.#updateFile((file) => recordNoVersion(file, this.name));
      this.#noteMissing(error);
      return false;
    }
    return this.#apply(version);
  }

  /** Returns whether the value has changed. */
  async #apply(version: PublishedVersion): Promise<boolean> {
    if (isSame(version, this.#cause)) return false;
    if (isSame(version, this.#current?.version)) {
      this.#clearProblem();
      return false;
    }

    let value: T;
    try {
      value = this.#parse(version);
    } catch (error) {
      await this.#updateFile((file) => forgetNoVersion(file, this.name));
      this.#noteRefused(version, error);
      return false;
    }

    // The file comes first, so that a restarted program never has older settings than before.
    const isStored = await this.#updateFile((file) => writeLastKnown(file, this.name, version));
    if (!isStored) await this.#updateFile((file) => forgetNoVersion(file, this.name));
    this.#current = { value, version };
    this.#clearProblem();
    return true;
  }

  #parse(version: PublishedVersion): T {
    if (version.content_bytes) throw new Error("it is not valid UTF-8");
    // Editors on Windows begin a file with a byte order mark, which `JSON.parse` refuses.
    const content = version.content.replace(/^\uFEFF/, "");

    const { parse, kind, default: example } = this.#options;
    if (parse === undefined) return parseLike(example, kind, content) as T;

    const value = parse(content);
    if (types.isPromise(value)) {
      // An unhandled rejection would end the process.
      value.catch(() => {});
      throw new Error(ASYNC_PARSE);
    }
    if (value === undefined || Number.isNaN(value)) throw new Error(`\`parse\` has returned ${value}`);
    return value;
  }

  /** Changes the file, if there is one. Warns and returns false if that fails. */
  async #updateFile(change: (file: string) => Promise<void>): Promise<boolean> {
    const { file } = this.#options;
    try {
      if (file !== undefined) await change(file);
      return true;
    } catch (error) {
      warn(`${file} cannot be written: ${messageOf(error)}`);
      return false;
    }
  }

  /** Throws if the program has no value to keep. */
  #noteRefused(version: PublishedVersion, reason: unknown): void {
    const condition = { "if-version": version.version };
    const command = tenureCommand(this.#calls, `config ${withdrawal(version)}`, [this.name], condition);
    const refusal = `version ${version.version} of ${this.label} is refused: ${messageOf(reason)}`;
    const error = new InvalidError(`${refusal}. Withdraw it with \`${command}\``);
    if (this.#current === undefined) throw error;

    [this.problem, this.#cause] = [error, version];
    log(`${error.message}. Meanwhile, the program uses ${this.#inUse}`);
  }

  /** Throws if the program has neither a value to keep nor a default. */
  #noteMissing(error: NotFoundError): void {
    this.#useDefaultIfUnset();
    if (this.#current === undefined) throw error;
    if (this.#current.version === undefined) {
      this.#clearProblem();
      return;
    }
    if (this.#cause === "deleted") return;

    [this.problem, this.#cause] = [error, "deleted"];
    const { file } = this.#options;
    const steps = file === undefined ? "restart it" : `remove the file ${file}, and restart it`;
    const advice = "default" in this.#options ? `. To use its default instead, ${steps}` : "";
    log(`${this.label} was deleted, or does not exist in this cluster. The program keeps ${this.#inUse}${advice}`);
  }

  #useDefaultIfUnset(): void {
    if ("default" in this.#options) this.#current ??= { value: this.#options.default as T };
  }

  #clearProblem(): void {
    [this.problem, this.#cause] = [undefined, undefined];
  }

  get #inUse(): string {
    return this.version === 0 ? "its default" : `its last good value, from version ${this.version}`;
  }
}

function isSame(a: Version, b: Version | "deleted" | undefined): boolean {
  return typeof b === "object" && a.version === b.version && a.revision === b.revision && a.content === b.content;
}

/** The command of `tenure config` that withdraws a version. */
function withdrawal({ version, candidate }: PublishedVersion): string {
  if (candidate) return "abort";
  return version === "1" ? "delete" : "rollback";
}

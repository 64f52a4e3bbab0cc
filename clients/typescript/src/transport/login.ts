// The credentials that every request carries.

import { readFileSync } from "node:fs";

import { awakeTime } from "./clock.js";
import { InvalidError } from "./errors.js";

const REFRESH_PAUSE_MS = 2000;

interface Credentials {
  user?: string | undefined;
  password?: string | undefined;
  token?: string | undefined;
}

/** The file from which a user's password is read. */
export interface PasswordFile {
  user: string;
  path: string;
}

/** Shared by all connections of a client, so that they send a new password at once. */
export class Login {
  /** Set if the login comes from a file, and may therefore change. */
  readonly passwordFile: PasswordFile | undefined;
  #header: string | undefined;
  #nextRefresh = 0;
  readonly #read: () => string | undefined;

  constructor({ user, password, token }: Credentials, env: Record<string, string | undefined>) {
    const { TENURE_USER, TENURE_PASSWORD, TENURE_PASSWORD_FILE } = env;
    const credentials = { user: user ?? TENURE_USER, password: password ?? (TENURE_PASSWORD || undefined), token };
    this.#read = () => authorization(credentials, TENURE_PASSWORD_FILE);
    this.#header = this.#read();

    const hasOtherSecret = token !== undefined || credentials.password !== undefined;
    if (credentials.user && TENURE_PASSWORD_FILE && !hasOtherSecret) {
      this.passwordFile = { user: credentials.user, path: TENURE_PASSWORD_FILE };
    }
  }

  /** The value of the header `authorization`. */
  get header(): string | undefined {
    return this.#header;
  }

  /** Reads the password file again. Returns whether the login now differs from the refused one. */
  reload(refused: string | undefined): boolean {
    try {
      this.#header = this.#read();
    } catch {
      // The file may be missing while it is replaced.
    }
    return this.#header !== refused;
  }

  /** Like `reload`, but many followers can call it without causing many reads. */
  refresh(): void {
    if (awakeTime() < this.#nextRefresh) return;

    this.#nextRefresh = awakeTime() + REFRESH_PAUSE_MS;
    this.reload(this.#header);
  }
}

function authorization({ user, password, token }: Credentials, file: string | undefined): string | undefined {
  if (/[^ -~]/.test(token ?? "")) throw new InvalidError("token: it has a line break or an invalid character");
  // `TENURE_TOKEN` is not read here, because it is a fencing token and not a login token.
  if (token !== undefined) return `Bearer ${token}`;
  if (!user) return undefined;

  if (password === undefined && file) password = readPassword(file);
  if (password === undefined) throw new InvalidError(`password: user "${user}" needs one, or TENURE_PASSWORD_FILE`);
  return `Basic ${Buffer.from(`${user}:${password}`).toString("base64")}`;
}

function readPassword(file: string): string {
  try {
    // The decoder drops a byte order mark, and refuses UTF-16.
    return new TextDecoder("utf-8", { fatal: true }).decode(readFileSync(file)).replace(/[\r\n]+$/, "");
  } catch (error) {
    throw new InvalidError(`TENURE_PASSWORD_FILE cannot be read: ${(error as Error).message}`);
  }
}

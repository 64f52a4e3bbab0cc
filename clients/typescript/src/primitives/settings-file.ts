// The file that stores the last known version of a setting for the program's next start.
//
// It is replaced atomically, and has a checksum. All clients of Tenure use the same format. A
// file with other content is never replaced.

import { createHash, randomUUID } from "node:crypto";
import { open, readFile, realpath, rename, rm, stat } from "node:fs/promises";

import { warn } from "../transport/errors.js";

/** One version of a setting. After a purge or a restore, its numbers can have other content. */
export interface Version {
  version: string;
  revision: string;
  content: string;
}

/** The second line of the file, after its checksum. */
const magicOf = (version: string | undefined) => (version === "0" ? "tenure-no-config 1" : "tenure-config 1");

/** What precedes the key in a file: the checksum, the format, the version and the revision. */
const HEADER = /^[0-9a-f]{64}\ntenure-(?:no-)?config 1\n\d+\n\d+\n/;

/** What the file has for a key without a version. */
export const NO_VERSION: Version = { version: "0", revision: "0", content: "" };

/** Returns `undefined` if the file is missing, and also warns if it is unusable. */
export async function readLastKnown(path: string, key: string): Promise<Version | undefined> {
  try {
    const version = await read(path, key);
    if (version === undefined) warn(`${path} is ignored: it is damaged, or belongs to other settings`);
    return version;
  } catch (error) {
    const { code, message } = error as NodeJS.ErrnoException;
    // A missing file is normal before the first start.
    if (code !== "ENOENT") warn(`${path} cannot be read: ${message}`);
    return undefined;
  }
}

/** Records that the key has no version, unless the file has a value. */
export async function recordNoVersion(path: string, key: string): Promise<void> {
  const stored = await read(path, key).catch(() => undefined);
  if (stored === undefined) await writeLastKnown(path, key, NO_VERSION);
}

/** Removes the file if it says that the key has no version. */
export async function forgetNoVersion(path: string, key: string): Promise<void> {
  const stored = await read(path, key).catch(() => undefined);
  if (stored === NO_VERSION) await rm(path, { force: true });
}

/** Returns `undefined` if the file is damaged, or belongs to another key. */
async function read(path: string, key: string): Promise<Version | undefined> {
  const text = await readRegularFile(path);

  const [sum, magic, version, revision, storedKey, ...content] = text.split("\n");
  const isWhole = sum === digest(text.slice(text.indexOf("\n") + 1)) && magic === magicOf(version);
  if (!isWhole || storedKey !== key || version === undefined || revision === undefined) return undefined;

  return version === NO_VERSION.version ? NO_VERSION : { version, revision, content: content.join("\n") };
}

/** Refuses a device or a pipe, which might look empty, or never end. */
async function readRegularFile(path: string): Promise<string> {
  if (!(await stat(path)).isFile()) throw new Error("it is not a regular file");
  return readFile(path, "utf8");
}

/** Whether the file exists, and is neither empty nor begins with a header for this key. */
async function isForeign(path: string, key: string): Promise<boolean> {
  const text = await readRegularFile(path).catch((error: NodeJS.ErrnoException) => {
    if (error.code === "ENOENT") return "";
    throw error;
  });

  const header = HEADER.exec(text)?.[0];
  const isOwn = header !== undefined && text.startsWith(`${key}\n`, header.length);
  return text !== "" && !isOwn;
}

/** Replaces the file, or the target of a link. It keeps its mode and, if allowed, its owner. */
export async function writeLastKnown(
  path: string,
  key: string,
  { version, revision, content }: Version,
): Promise<void> {
  if (await isForeign(path, key)) {
    throw new Error(
      "it is not overwritten, because it does not hold this setting's last known value. " +
        "Name another file, or remove this one",
    );
  }

  const text = [magicOf(version), version, revision, key, content].join("\n");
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

function digest(text: string): string {
  return createHash("sha256").update(text).digest("hex");
}

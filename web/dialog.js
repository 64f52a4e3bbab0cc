// Confirmation dialogs for changes. Each dialog also shows the equivalent command line.

import { address, copyButton, count, drawName, h, patch, withCode } from "./dom.js";
import { KINDS, flags, may } from "./permissions.js";
import { ApiError, batch, change, cluster, isRead, namespace, preferredEndpoint, replays } from "./server.js";

/** Characters that a terminal may execute when they are pasted, or does not display faithfully. */
const INVISIBLE = /[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu;

/** Quotes a word for a POSIX shell, even if it contains control characters. */
function quoted(word) {
  word = String(word);
  // zsh reads `=word` as a command.
  if (/^[\w@%+:,./-][\w@%+=:,./-]*$/.test(word)) return word;
  if (word.search(INVISIBLE) < 0) return `'${word.replaceAll("'", `'\\''`)}'`;

  // Only the `$'…'` form has escapes, in which invisible characters can be spelled out.
  const octal = (char) =>
    Array.from(new TextEncoder().encode(char), (byte) => `\\${byte.toString(8).padStart(3, "0")}`).join("");
  return `$'${word.replace(/[\\']/g, "\\$&").replace(INVISIBLE, octal)}'`;
}

/**
 * A command line: the command, its flags, and its names, which may begin with a dash. It includes
 * the cluster and the namespace, because the user's environment may select others.
 */
export function command(verb, flags = [], names = []) {
  const endpoint = preferredEndpoint().replace(/^https?:\/\//, "");
  const dashes = names.some((name) => String(name).startsWith("-")) ? ["--"] : [];
  const target = ["--endpoints", endpoint, ...(namespace ? ["--namespace", namespace] : [])];
  return ["tenure", ...verb.split(" "), ...target, ...flags, ...dashes, ...names].map(quoted).join(" ");
}

/** The command line for any call of the HTTP API. */
export const callCommand = (call, message) => command("call", [], [call, JSON.stringify(message)]);

/** The field for the reason of a change, which the history or the audit log shows. */
export const REASON = { label: "Reason (kept for later review)" };

export const shell = (text) => h("div", { class: "shell" }, copyButton(text));

const withPeriod = (text) => (/[.!?]$/.test(text) ? text : `${text}.`);

/** Renders an error with its consequence and advice, in the same order as on the command line. */
export function drawError(error) {
  if (!(error instanceof ApiError)) throw error;
  const wait = Number(error.retry_after_ms ?? 0);
  return h(
    "div",
    { class: "refusal", role: "alert" },
    h("strong", {}, error.title, ": "),
    withCode(withPeriod(error.message)),
    " ",
    error.consequence,
    error.retryable && wait ? ` Try again in ${Math.ceil(wait / 1_000)} s.` : "",
    error.facts.permission ? [ASK_ADMIN, grant(error.facts)] : "",
  );
}

export const ASK_ADMIN = " Ask an administrator to run:";

/** The command that grants a missing permission. */
export const grant = (missing) => shell(command(`role grant ROLE ${missing.permission}`, flags(missing)));

/** Draws a response, or the error that replaced it: see `readLists`. */
export const drawResponse = (reply, draw) =>
  reply instanceof Error ? [h("p", {}, "Could not load this."), drawError(reply)] : draw(reply);

/** The name of the cluster, or its address. */
export const label = () => cluster.status?.label || (location.host + location.pathname).replace(/\/$/, "");

export const fullLabel = () => (namespace ? `${label()}, ${namespace}` : label());

const OLD_REPLY =
  "Nothing was done now, because your earlier request had gone through. Only its response was lost. " +
  "To do this a second time, use the button again.";

/**
 * Opens a dialog that makes a change when the user confirms it.
 *
 * - `filter` describes how the affected rows were selected.
 * - `fields` are inputs: `{ name: { label, value, type, hint, min, max } }`.
 * - `call` and `message` are sent. `message` depends on the fields.
 * - `shell` is the command that does the same, or a function of the fields. The default is
 *   `tenure call`.
 * - `send` replaces the single call. It can report progress, and detects when the dialog was
 *   closed.
 * - `refused` can replace the text of an error.
 * - `done` receives the response. If it returns a text, the dialog shows that instead of closing.
 * - `closesDetails`: the change deletes the open object, so its details are closed.
 * - `precondition` throws if the object has changed since the dialog was opened, in cases that the
 *   member would accept.
 */
function openDialog({
  title,
  filter,
  description,
  fields = {},
  confirmLabel,
  harmful,
  wide,
  call,
  message,
  shell: line = (values) => callCommand(call, message(values)),
  send = (values) => change(call, message(values)),
  refused,
  done,
  closesDetails,
  precondition,
}) {
  const inputs = Object.fromEntries(Object.entries(fields).map(([name, field]) => [name, input(name, field)]));
  const values = () =>
    Object.fromEntries(
      Object.entries(inputs).map(([name, { control }]) => [
        name,
        control.type === "checkbox" ? control.checked : control.value,
      ]),
    );

  const output = h("div", {});
  const preview = h("div", {});
  const button = h("button", { type: "submit", class: harmful ? "harmful" : "main" }, confirmLabel);
  const redraw = () => {
    if (!line) return;
    const text = typeof line === "function" ? line(values()) : line;
    patch(preview, h("div", {}, shell(text)));
  };

  /** Shows the progress of `send`, and returns whether it should continue. */
  const report = (progress) => {
    output.replaceChildren(progress);
    return dialog.open;
  };

  const initialHash = location.hash;
  // After an unknown outcome, skip the precondition: it could mistake our own change for a
  // conflict.
  let isUnknown = false;
  let hasBeenUnknown = false;

  /** Shows the response, even if the user has closed the dialog before it arrived. */
  const showOutput = (...parts) => {
    output.replaceChildren(...parts);
    if (dialog.open) return;
    document.body.append(dialog);
    dialog.showModal();
  };

  const submit = async (event) => {
    event.preventDefault();
    button.disabled = true;
    output.replaceChildren(h("p", { class: "quiet" }, "Sending…"));

    try {
      if (!isUnknown) await precondition?.();
      const replaysBefore = replays;
      const reply = await send(values(), report);

      // The user may have meant a second change, long after the response to the first was lost.
      const isOld = replays > replaysBefore && !hasBeenUnknown;
      const result = isOld ? [OLD_REPLY, " ", done?.(reply)] : done?.(reply);
      if (!result) dialog.close();
      // Close the details only if the user has not navigated elsewhere during the call.
      if (closesDetails && location.hash === initialHash) location.hash = address();
      dispatchEvent(new Event("changed"));
      if (!result) return;

      button.hidden = true;
      showOutput(h("p", { role: "status" }, result));
    } catch (error) {
      showOutput(refused?.(error, values()) ?? drawError(error));
      redraw();
      // While the outcome is unknown, only the same change can be sent again.
      isUnknown = error.outcome === "unknown";
      hasBeenUnknown ||= isUnknown;
      for (const { control } of Object.values(inputs)) control.disabled = isUnknown;
    }

    button.disabled = false;
    // The button lost the focus while it was disabled.
    if (dialog.open && !dialog.contains(document.activeElement)) button.focus();
  };

  const hasUnsavedText = () =>
    Object.values(inputs).some(({ control }) => control.matches("textarea") && control.value !== control.defaultValue);

  /** Pressing Escape by mistake must not discard typed text. */
  const confirmClose = (event) => {
    if (!hasUnsavedText() || output.querySelector(".kept")) return;
    event.preventDefault();
    output.replaceChildren(
      h("p", { class: "kept", role: "alert" }, "Your text is not saved. Press Escape again to discard it."),
    );
  };

  const closeByLink = (event) => event.target.closest("a") && dialog.close();
  const dialog = h(
    "dialog",
    {
      class: wide ? "wide" : null,
      "aria-labelledby": "question",
      onclick: closeByLink,
      oncancel: confirmClose,
      onclose: () => {
        window.onbeforeunload = null;
        dialog.remove();
      },
    },
    h(
      "form",
      { onsubmit: submit, oninput: redraw },
      h("p", { class: "quiet" }, fullLabel()),
      h("h2", { id: "question" }, drawName(title)),
      filter ? h("p", {}, h("strong", {}, drawName(filter))) : null,
      description ? h("p", {}, description) : null,
      Object.values(inputs).map(({ row }) => row),
      output,
      h("div", { class: "buttons" }, button, h("button", { type: "button", onclick: () => dialog.close() }, "Close")),
      line && h("p", { class: "quiet" }, "Equivalent command:"),
      preview,
    ),
  );

  redraw();
  document.body.append(dialog);
  dialog.showModal();
  // Closing or reloading the tab would also discard the text.
  window.onbeforeunload = (event) => {
    if (hasUnsavedText()) event.preventDefault();
  };
}

/** Creates the control for one field of a dialog, and the labelled row that contains it. */
function input(
  name,
  { label, value = "", type = "text", step, min, max, pattern, hint, choices, required = true, autocomplete = "off" },
) {
  const id = `field-${name}`;
  let control;
  if (choices) {
    control = h(
      "select",
      { id, required },
      choices.map(([of, text]) => h("option", { value: of, selected: of === value }, text)),
    );
  } else if (type === "lines") {
    control = h("textarea", { id, rows: 8, spellcheck: "false" }, value);
  } else {
    const isRequired = required && type !== "checkbox";
    control = h("input", {
      id,
      type,
      step,
      min,
      max,
      pattern,
      required: isRequired,
      autocomplete,
      autocapitalize: "none",
    });
  }

  if (type === "checkbox") control.checked = Boolean(value);
  else if (!choices) control.value = value;

  return {
    control,
    row: h(
      "label",
      { class: type === "checkbox" ? "check" : "field", for: id },
      label,
      control,
      hint ? h("small", {}, drawName(hint)) : null,
    ),
  };
}

/** The kind of permission that each call needs, by the first word of its path. */
const CHANGED = {
  ...Object.fromEntries(Object.keys(KINDS).map((kind) => [kind, kind])),
  jobs: "queues",
  kv: "keys",
  reservations: "pools",
};
/** Calls that need `manage`: they override other users or change rules. */
const MANAGED = [
  "locks:force-release",
  "idempotency:reconcile",
  "idempotency:delete",
  "queues:purge",
  "queues:redrive",
  "sessions:end",
  "queues:configure",
  "members:move-leader",
];

/** The permission that a call needs for a name, such as `manage locks`, if the user lacks it. */
function missingPermission(call, name, kind = CHANGED[call.split(":")[0]]) {
  const verb = MANAGED.includes(call) ? "manage" : "write";
  return kind && !isRead(call) && !may(verb, kind, name) ? `${verb} ${kind}` : null;
}

/**
 * A button that opens a dialog. Its key depends on the action, so a redraw cannot swap the action
 * in the middle of a click. If `isReady` returns false for the button, the click is ignored.
 * `dialog` makes the options at each click, for a dialog that has a state.
 *
 * If the user lacks the permission for the object's `name`, the button explains which one is
 * missing. `kind` is the kind of that permission, if the call does not imply it. `isPermitted` says
 * that another permission covers the call.
 *
 * @param {string} text
 * @param {Record<string, any>} options
 */
export function button(text, { isReady = () => true, name, kind, isPermitted, dialog, ...options }) {
  const permission = !isPermitted && missingPermission(options.call, name, kind);
  return h(
    "button",
    {
      key: `${options.call} ${options.confirmLabel}`,
      type: "button",
      class: options.harmful ? "harmful" : null,
      "aria-disabled": permission ? "true" : null,
      title: permission ? `Your roles do not let you ${permission}` : null,
      onclick({ currentTarget }) {
        if (permission) explain(text, permission);
        else if (isReady(currentTarget)) openDialog(dialog?.() ?? options);
      },
    },
    text,
  );
}

/** The maximum number of rows per request: ids in one call, and calls in one batch. */
const IDS_MAX = 1_000;
const CALLS_MAX = 100;

/**
 * A button that acts on exactly these rows, in batches. It stops at a transient failure,
 * or when the dialog is closed. The next submit continues with the rest.
 *
 * - `message` receives the fields and one row. With `byIds` it receives a part of the rows, and
 *   the reply has a `count`.
 * - `past` is the verb for a finished row, and `skipped` explains why the member skipped rows.
 * - `changes` returns how many rows a reply has changed, if it has no `count` or `deleted`.
 * - `precondition` receives a part of the rows, and returns the rows to skip.
 * - `done` receives all replies.
 * - `filter` and `isReady` come from the list: see `sortableTable`.
 */
export function bulkButton(
  text,
  rows,
  { call, message, byIds, past, skipped, changes = () => 1, precondition, done, ...options },
) {
  const size = byIds ? IDS_MAX : CALLS_MAX;
  const messages = (values, part) => (byIds ? [message(values, part)] : part.map((row) => message(values, row)));

  // The progress, which lasts from one submit to the next. Rows with an unknown outcome also stay
  // in `remaining`.
  const replies = [];
  const errors = [];
  const unknown = new Set();
  let remaining = rows;
  let changed = 0;

  const summary = () => {
    const unchanged = rows.length - remaining.length - changed - errors.length;
    return [
      `${count(changed)} of ${count(rows.length)} ${past}.`,
      unchanged ? ` ${count(unchanged)} skipped: ${skipped}.` : "",
      errors.length ? ` ${count(errors.length)} failed. First error: ${withPeriod(errors[0].message)}` : "",
      unknown.size ? ` ${count(unknown.size)} may have been ${past}: the outcome is unknown.` : "",
      remaining.length > unknown.size ? ` ${count(remaining.length - unknown.size)} remaining.` : "",
    ].join("");
  };

  /**
   * Adds the responses for a part to the progress, and returns the rows to send again. There is one
   * response for each row, or a single one with `byIds` or if the whole request failed.
   */
  const recordResponses = (part, responses) => {
    const retries = [];
    for (const [at, row] of part.entries()) {
      const response = responses[at] ?? responses;
      const isUnknown = response.outcome === "unknown";
      if (isUnknown && !isRead(call)) unknown.add(row);
      if (responses instanceof Error || response.retryable || isUnknown) {
        retries.push(row);
        continue;
      }

      unknown.delete(row);
      if (response instanceof Error) errors.push(response);
      else if (!byIds || at === 0) {
        replies.push(response);
        // Count the rows that really changed: a delete also succeeds if the object did not exist.
        changed += Number(response.count ?? response.deleted ?? changes(response));
      }
    }
    return retries;
  };

  const send = async (values, report) => {
    while (remaining.length) {
      const progress = h("progress", {
        "aria-label": "Progress",
        max: rows.length,
        value: rows.length - remaining.length,
      });
      const isOpen = report(h("p", {}, progress, summary(), " Close this to stop."));
      if (!isOpen) return;

      const part = remaining.slice(0, size);
      // Do not check rows with an unknown outcome: they may reflect our own change.
      const stale = (await precondition?.(part.filter((row) => !unknown.has(row)))) ?? [];
      remaining = remaining.filter((row) => !stale.includes(row));
      if (stale.length) continue;

      const requests = messages(values, part);
      const responses = await (byIds ? change(call, requests[0]) : batch(call, requests)).catch((error) => error);
      const retries = recordResponses(part, responses);
      remaining = [...retries, ...remaining.slice(size)];

      // Stop if a request made no progress at all.
      if (retries.length === part.length) throw responses instanceof Error ? responses : responses[0];
    }
  };

  return button(text, {
    call,
    shell: (values) =>
      messages(values, rows)
        .map((one) => callCommand(call, one))
        .join("\n"),
    ...options,
    // Omit the command line if the rows need several requests: it would be too long to be useful.
    ...(rows.length > size && { shell: null }),
    send,
    refused: (error) =>
      remaining.length < rows.length || unknown.size
        ? h(
            "p",
            { class: "refusal", role: "alert" },
            withCode(`${withPeriod(error.message)} ${summary()} It is safe to try again.`),
          )
        : null,
    done() {
      const more = done?.(replies);
      return changed < rows.length ? [withCode(summary()), " ", more] : more;
    },
  });
}

/** A button that reads these rows in full, and saves them as a file with one line of JSON each. */
export const exportButton = (countLabel, rows, call, message, description, selection) =>
  bulkButton(`Export ${countLabel}`, rows, {
    ...selection,
    title: `Export ${countLabel}?`,
    confirmLabel: "Export",
    description: `The file has one line of JSON per item, including ${description}.`,
    call,
    message: (_, row) => message(row),
    past: "exported",
    shell: null,
    done(replies) {
      const lines = replies.map((reply) => `${JSON.stringify(reply.record ?? reply.job)}\n`);
      const href = URL.createObjectURL(new Blob(lines));
      h("a", { href, download: `${call.split(":")[0]}.jsonl` }).click();
      setTimeout(() => URL.revokeObjectURL(href), 60_000);
    },
  });

/** Opens a dialog that names the permission that an action lacks, and how to grant it. */
function explain(text, permission) {
  const dialog = h(
    "dialog",
    { "aria-labelledby": "question", onclose: () => dialog.remove() },
    h("p", { class: "quiet" }, fullLabel()),
    h("h2", { id: "question" }, `Not allowed: ${text}`),
    h("p", {}, `Your roles do not let you ${permission}.${ASK_ADMIN}`),
    grant({ permission }),
    h("div", { class: "buttons" }, h("button", { type: "button", onclick: () => dialog.close() }, "Close")),
  );
  document.body.append(dialog);
  dialog.showModal();
}

// Dialogs that confirm changes, and show the command that does the same.

import { address, copied, count, h, patch, spelled } from "./dom.js";
import { KINDS, flags, may } from "./rights.js";
import { Refusal, batch, change, cluster, entrance, isRead, namespace } from "./server.js";

/** Characters that a terminal may execute when they are pasted, or does not show as they are. */
const UNSEEN = /[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu;

/** Quotes a word for a POSIX shell, even if it contains control characters. */
function quoted(word) {
  word = String(word);
  // zsh reads `=word` as a command.
  if (/^[\w@%+:,./-][\w@%+=:,./-]*$/.test(word)) return word;
  if (word.search(UNSEEN) < 0) return `'${word.replaceAll("'", `'\\''`)}'`;
  const octal = char =>
    Array.from(new TextEncoder().encode(char), byte => `\\${byte.toString(8).padStart(3, "0")}`).join("");
  return `$'${word.replace(/[\\']/g, "\\$&").replace(UNSEEN, octal)}'`;
}

/**
 * A command line: the command, its flags, and its names, which may begin with a dash. It includes
 * the cluster and the namespace, because the user's environment may select others.
 */
export function command(verb, flags = [], names = []) {
  const endpoint = entrance().replace(/^https?:\/\//, "");
  const dashes = names.some(name => String(name).startsWith("-")) ? ["--"] : [];
  const target = ["--endpoints", endpoint, ...(namespace ? ["--namespace", namespace] : [])];
  return ["tenure", ...verb.split(" "), ...target, ...flags, ...dashes, ...names].map(quoted).join(" ");
}

/** The command line for any call of the HTTP API. */
export const calling = (call, message) => command("call", [], [call, JSON.stringify(message)]);

/** The field for the reason of a change, which the history or the audit log shows. */
export const REASON = { label: "Reason, for people who check later" };

export const shell = text => h("div", { class: "shell" }, copied(text));

const ended = text => (/[.!?]$/.test(text) ? text : `${text}.`);

/** An error with its consequence and what to do, in the same order as on the command line. */
export function refusal(error) {
  if (!(error instanceof Refusal)) throw error;
  const wait = Number(error.retry_after_ms ?? 0);
  return h(
    "div",
    { class: "refusal", role: "alert" },
    h("strong", {}, error.title, ": "),
    ended(error.message),
    " ",
    error.consequence,
    error.retryable && wait ? ` Try again in ${Math.ceil(wait / 1_000)} s.` : "",
    error.facts.right ? [ASK, grant(error.facts)] : "",
  );
}

export const ASK = " Ask an administrator to run:";

/** The command that grants a missing permission. */
export const grant = missing => shell(command(`role grant ROLE ${missing.right}`, flags(missing)));

/** Draws a reply, or the error in its place: see `together`. */
export const drawReply = (reply, draw) =>
  reply instanceof Error ? [h("p", {}, "Could not load this."), refusal(reply)] : draw(reply);

/** The name of the cluster, or its address. */
export const label = () => cluster.status?.label || (location.host + location.pathname).replace(/\/$/, "");

export const fullLabel = () => (namespace ? `${label()}, ${namespace}` : label());

/**
 * Opens a dialog that makes a change when the user confirms it.
 *
 * - `filter` says how the affected rows were selected.
 * - `fields` are inputs: `{ name: { label, value, type, hint } }`.
 * - `call` and `message` are sent. `message` depends on the fields.
 * - `shell` is the command that does the same, or a function of the fields. The default is
 *   `tenure call`.
 * - `send` replaces the single call. It can report progress, and learns if the dialog was closed.
 * - `refused` can replace the text of an error.
 * - `done` receives the response. If it returns a text, the dialog shows that instead of closing.
 * - `isGone`: the change deletes the open thing, so its details are closed.
 * - `still` throws if the thing has changed since the dialog was opened, in cases that the member
 *   would accept.
 */
export function ask({
  title,
  filter,
  says,
  fields = {},
  go,
  harmful,
  wide,
  call,
  message,
  shell: line = values => calling(call, message(values)),
  send = values => change(call, message(values)),
  refused,
  done,
  isGone,
  still,
}) {
  const inputs = Object.fromEntries(Object.entries(fields).map(([name, field]) => [name, input(name, field)]));
  const values = () =>
    Object.fromEntries(
      Object.entries(inputs).map(([name, { control }]) => [
        name,
        control.type === "checkbox" ? control.checked : control.value,
      ]),
    );
  const answer = h("div", {});
  const shown = h("div", {});
  const button = h("button", { type: "submit", class: harmful ? "harmful" : "main" }, go);
  const redraw = () => line && patch(shown, h("div", {}, shell(typeof line === "function" ? line(values()) : line)));
  const report = progress => {
    answer.replaceChildren(progress);
    return dialog.open;
  };
  const from = location.hash;
  // After an unknown outcome `still` could see our own change.
  let isUnknown = false;

  /** Shows the response, even if the user has closed the dialog before it arrived. */
  const showAnswer = (...parts) => {
    answer.replaceChildren(...parts);
    if (dialog.open) return;
    document.body.append(dialog);
    dialog.showModal();
  };

  const submit = async event => {
    event.preventDefault();
    button.disabled = true;
    answer.replaceChildren(h("p", { class: "quiet" }, "Sending…"));
    try {
      if (!isUnknown) await still?.();
      const reply = await send(values(), report);
      const more = done?.(reply);
      if (!more) dialog.close();
      // The user may have opened something else meanwhile.
      if (isGone && location.hash === from) location.hash = address();
      dispatchEvent(new Event("changed"));
      if (!more) return;
      button.hidden = true;
      showAnswer(h("p", { role: "status" }, more));
    } catch (error) {
      showAnswer(refused?.(error, values()) ?? refusal(error));
      redraw();
      // While the outcome is unknown, only the same change can be sent again.
      isUnknown = error.outcome === "unknown";
      for (const { control } of Object.values(inputs)) control.disabled = isUnknown;
    }
    button.disabled = false;
    // The button lost the focus while it was disabled.
    if (dialog.open && !dialog.contains(document.activeElement)) button.focus();
  };

  const isWritten = () =>
    Object.values(inputs).some(({ control }) => control.matches("textarea") && control.value !== control.defaultValue);

  /** Pressing Escape by mistake must not discard a text. */
  const confirmClose = event => {
    if (!isWritten() || answer.querySelector(".kept")) return;
    event.preventDefault();
    answer.replaceChildren(
      h("p", { class: "kept", role: "alert" }, "Your text is not saved. Press Escape again to discard it."),
    );
  };

  const closeByLink = event => event.target.closest("a") && dialog.close();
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
      h("h2", { id: "question" }, spelled(title)),
      filter ? h("p", {}, h("strong", {}, spelled(filter))) : null,
      says ? h("p", {}, says) : null,
      Object.values(inputs).map(({ row }) => row),
      answer,
      h("div", { class: "buttons" }, button, h("button", { type: "button", onclick: () => dialog.close() }, "Close")),
      line && h("p", { class: "quiet" }, "The same in a terminal:"),
      shown,
    ),
  );
  redraw();
  document.body.append(dialog);
  dialog.showModal();
  // Closing or reloading the tab would also discard the text.
  window.onbeforeunload = event => {
    if (isWritten()) event.preventDefault();
  };
}

function input(
  name,
  { label, value = "", type = "text", step, pattern, hint, choices, required = true, autocomplete = "off" },
) {
  const id = `field-${name}`;
  let control;
  if (choices) {
    control = h(
      "select",
      { id },
      choices.map(([of, text]) => h("option", { value: of, selected: of === value }, text)),
    );
  } else if (type === "lines") {
    control = h("textarea", { id, rows: 8, spellcheck: "false" }, value);
  } else {
    const isRequired = required && type !== "checkbox";
    control = h("input", { id, type, step, pattern, required: isRequired, autocomplete, autocapitalize: "none" });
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
      hint ? h("small", {}, spelled(hint)) : null,
    ),
  };
}

/** The kind of permission for each call, by the first word of its path. */
const CHANGED = {
  ...Object.fromEntries(Object.keys(KINDS).map(kind => [kind, kind])),
  kv: "keys",
  reservations: "pools",
  // Users may end their own sessions.
  sessions: undefined,
};
/** Calls that need `manage`: they override other users or change rules. */
const MANAGED = [
  "locks:force-release",
  "idempotency:reconcile",
  "idempotency:delete",
  "queues:purge",
  "queues:configure",
  "members:move-leader",
];

/** The permission for a call, such as `manage locks`, if the user does not have it for any name. */
function lacking(call) {
  const kind = CHANGED[call.split(":")[0]];
  const verb = MANAGED.includes(call) ? "manage" : "write";
  return kind && !isRead(call) && !may(verb, kind) ? `${verb} ${kind}` : null;
}

/**
 * A button that opens a dialog. Its key depends on the action, so a redraw cannot put another
 * action under a click that has begun. Without the permission, it explains which one is missing.
 * If `isReady` returns false for the button, the click is ignored.
 */
export function button(text, { isReady = () => true, ...question }) {
  const right = lacking(question.call);
  return h(
    "button",
    {
      key: `${question.call} ${question.go}`,
      type: "button",
      class: question.harmful ? "harmful" : null,
      "aria-disabled": right ? "true" : null,
      title: right ? `Your roles do not let you ${right}` : null,
      onclick: ({ currentTarget }) => (right ? explain(text, right) : isReady(currentTarget) && ask(question)),
    },
    text,
  );
}

/** Rows in one request: the ids of one call, or the calls of a batch. */
const IDS_MAX = 1_000;
const CALLS_MAX = 100;

/**
 * A button that acts on exactly these rows, a part at a time. It stops at a failure that may pass,
 * or when the dialog is closed. The next submit continues with the rest.
 *
 * - `message` receives the fields and one row. With `byIds` it receives a part of the rows, and
 *   the reply has a `count`.
 * - `past` is the word for a row that is done, and `skipped` says why the member left rows alone.
 * - `done` receives all replies.
 * - `filter` and `isReady` come from the list: see `sorted`.
 */
export function bulk(text, rows, { call, message, byIds, past, skipped, still, done, ...question }) {
  const size = byIds ? IDS_MAX : CALLS_MAX;
  const messages = (values, part) => (byIds ? [message(values, part)] : part.map(row => message(values, row)));
  const [replies, failed, unknown] = [[], [], new Set()];
  let left = rows;
  let changed = 0;
  const summary = () => {
    const unchanged = rows.length - left.length - changed - failed.length;
    return [
      `${count(changed)} of ${count(rows.length)} ${past}.`,
      unchanged ? ` ${count(unchanged)} skipped: ${skipped}.` : "",
      failed.length ? ` ${count(failed.length)} failed, the first with: ${ended(failed[0].message)}` : "",
      unknown.size ? ` ${count(unknown.size)} may have been ${past}: the outcome is unknown.` : "",
      left.length > unknown.size ? ` ${count(left.length - unknown.size)} not yet.` : "",
    ].join("");
  };
  const send = async (values, report) => {
    const progress = () =>
      h("progress", { "aria-label": "Progress", max: rows.length, value: rows.length - left.length });
    while (left.length && report(h("p", {}, progress(), summary(), " Close this to stop."))) {
      const part = left.slice(0, size);
      // Some of the rows may show our own change.
      const stale = (await still?.(part.filter(row => !unknown.has(row)))) ?? [];
      left = left.filter(row => !stale.includes(row));
      if (stale.length) continue;
      const sent = messages(values, part);
      const answers = await (byIds ? change(call, sent[0]) : batch(call, sent)).catch(error => error);
      const isRefused = answers instanceof Error;
      const open = part.filter((row, at) => {
        const answer = answers[at] ?? answers;
        if (answer.outcome === "unknown" && !isRead(call)) unknown.add(row);
        if (isRefused || answer.retryable || answer.outcome === "unknown") return true;
        unknown.delete(row);
        if (answer instanceof Error) failed.push(answer);
        else if (!byIds || !at) {
          replies.push(answer);
          // A delete also succeeds if nothing was there.
          changed += Number(answer.count ?? answer.deleted ?? 1);
        }
      });
      left = [...open, ...left.slice(size)];
      if (open.length === part.length) throw isRefused ? answers : answers[0];
    }
  };
  return button(text, {
    call,
    shell: values =>
      messages(values, rows)
        .map(one => calling(call, one))
        .join("\n"),
    ...question,
    // A longer command would be of no use.
    ...(rows.length > size && { shell: null }),
    send,
    refused: error =>
      left.length < rows.length || unknown.size
        ? h("p", { class: "refusal", role: "alert" }, `${ended(error.message)} ${summary()} It is safe to try again.`)
        : null,
    done() {
      const more = done?.(replies);
      return changed < rows.length ? [summary(), " ", more] : more;
    },
  });
}

/** A button that reads these rows in full, and saves them as a file with one line of JSON each. */
export const exporter = (these, rows, call, message, says, selection) =>
  bulk(`Export ${these}`, rows, {
    ...selection,
    title: `Export ${these}?`,
    go: "Export",
    says: `The file has one line of JSON for each, including ${says}.`,
    call,
    message: (_, row) => message(row),
    past: "exported",
    shell: null,
    done(replies) {
      const lines = replies.map(reply => `${JSON.stringify(reply.record ?? reply.job)}\n`);
      const href = URL.createObjectURL(new Blob(lines));
      h("a", { href, download: `${call.split(":")[0]}.jsonl` }).click();
      setTimeout(() => URL.revokeObjectURL(href), 60_000);
    },
  });

function explain(text, right) {
  const dialog = h(
    "dialog",
    { "aria-labelledby": "question", onclose: () => dialog.remove() },
    h("p", { class: "quiet" }, fullLabel()),
    h("h2", { id: "question" }, `Not allowed: ${text}`),
    h("p", {}, `Your roles do not let you ${right}.${ASK}`),
    grant({ right }),
    h("div", { class: "buttons" }, h("button", { type: "button", onclick: () => dialog.close() }, "Close")),
  );
  document.body.append(dialog);
  dialog.showModal();
}

// The login dialog, and the part of the header with the user and the namespace.
//
// The dialog covers the page without changing it: after the login, open forms still have their
// text, and waiting calls continue.

import { h, patch } from "./dom.js";
import { label, drawError } from "./dialog.js";
import { access, hasLogin, lastUser, loadAccess, logIn, logOut, namespace, refresh } from "./server.js";

/** How often the page checks whether a login is still required while the login dialog is open. */
const CHECK_INTERVAL = 3_000;

let dialog = null;

export function updateDialog() {
  if (access.isOut && !dialog) show(true);
  if (!access.isOut && dialog?.isNeeded) dialog.close();
}

function reason(error) {
  if (error.code === "UNAUTHENTICATED") return "Wrong user name or password.";
  if (error.code === "RATE_LIMITED") return `Too many logins at the same time. Try again in ${seconds(error)} s.`;
  return drawError(error);
}

const seconds = (error) => Math.max(1, Math.ceil(Number(error.retry_after_ms ?? 0) / 1_000));

/** Opens the login dialog. If a login `isNeeded`, the user cannot dismiss it. */
function show(isNeeded) {
  const field = (more) => h("input", { required: true, autocapitalize: "none", spellcheck: "false", ...more });
  // Password managers recognize the fields by these names.
  const user = field({ name: "username", autocomplete: "username", value: lastUser });
  const password = field({ name: "password", autocomplete: "current-password", type: "password" });
  const button = h("button", { type: "submit", class: "main" }, "Log in");
  const errorText = h("p", { id: "login-error", class: "refusal", role: "alert" });

  const submit = async (event) => {
    event.preventDefault();
    if (button.disabled) return;
    button.disabled = true;

    let wait = 0;
    try {
      await logIn(user.value, password.value);
      dialog?.close();
      return;
    } catch (error) {
      if (error.code === "CONFLICT") return loadAccess();
      errorText.replaceChildren(reason(error));
      if (error.code === "RATE_LIMITED") wait = seconds(error) * 1_000;
      if (error.code === "UNAUTHENTICATED") password.select();
    } finally {
      setTimeout(() => (button.disabled = false), wait);
    }
  };

  const isExpired = lastUser && isNeeded;
  const element = h(
    "dialog",
    { id: "login", "aria-labelledby": "login-title", closedby: isNeeded ? "none" : "any" },
    h(
      "form",
      { method: "post", onsubmit: submit },
      h("p", { class: "quiet" }, label()),
      h("h2", { id: "login-title" }, "Log in"),
      isExpired ? h("p", {}, "Your login has expired. Log in again to continue where you left off.") : null,
      h("label", { class: "field" }, "Name", user),
      h("label", { class: "field" }, "Password", password),
      errorText,
      isSecureContext
        ? null
        : h("p", { class: "quiet" }, "This page does not use HTTPS, so others on the network can read your password."),
      h(
        "div",
        { class: "buttons" },
        button,
        isNeeded ? null : h("button", { type: "button", onclick: () => element.close() }, "Close"),
      ),
    ),
  );

  element.isNeeded = isNeeded;
  const timer = isNeeded && setInterval(refresh, CHECK_INTERVAL);
  element.onclose = () => {
    clearInterval(timer);
    element.remove();
    dialog = null;
    // Some browsers let the user close a required dialog.
    updateDialog();
  };

  dialog = element;
  document.body.append(element);
  element.showModal();
  (user.value ? password : user).focus();
}

// ---- Header ----

export const frame = h("div", { id: "who" });

export function draw() {
  const current = namespace || "default";
  const others = access.namespaces.filter((name) => name !== current);
  const names = [...others, current].sort();
  const switchNamespace = ({ target }) => {
    const search = target.value === "default" ? "" : `?${new URLSearchParams({ namespace: target.value })}`;
    // The selected object may not exist in the other namespace, so the URL keeps only the section.
    location.assign(`${location.pathname}${search}${location.hash.split("?")[0]}`);
  };

  let button = null;
  if (hasLogin()) {
    button = h("button", { key: "out", type: "button", onclick: logOut }, "Log out");
  } else if (access.mode && access.mode !== "off" && !access.isOut) {
    button = h("button", { key: "in", type: "button", onclick: () => dialog || show(false) }, "Log in");
  }

  patch(
    frame,
    h(
      "div",
      { id: "who" },
      others.length || namespace
        ? h(
            "select",
            { key: `names ${names}`, "aria-label": "Namespace", "data-keep": true, onchange: switchNamespace },
            names.map((name) => h("option", { value: name, selected: name === current }, name)),
          )
        : null,
      access.user ? h("strong", { key: "user", title: access.roles.join(", ") || "no roles" }, access.user) : null,
      button,
    ),
  );
}

/** Users without permissions in `default` are sent to the first of their namespaces. */
export function redirectToNamespace() {
  if (namespace || access.isOut || !access.namespaces.length || access.namespaces.includes("default")) return;
  location.replace(`?${new URLSearchParams({ namespace: access.namespaces[0] })}${location.hash}`);
}

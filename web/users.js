// Access control: its mode, users, roles and namespaces.
//
// Users with the role `root` see everything. Others only see their own permissions.

import { button, callCommand, command, drawResponse, shell } from "./dialog.js";
import { count, facts, h, link, plural, size, table, withCode } from "./dom.js";
import { KINDS, OF_CLUSTER, VERBS, flags, isRoot, names } from "./permissions.js";
import { access, ApiError, list, loadAccess, readLists } from "./server.js";

const LIMIT = 1_000;

export async function load() {
  // Reloading the access state also updates the number of calls that would be refused.
  await loadAccess();
  if (!isRoot()) return null;
  return readLists({
    users: list("users", { limit: LIMIT }),
    roles: list("roles", { limit: LIMIT }),
    namespaces: list("namespaces", { limit: LIMIT }),
  });
}

export function draw(data) {
  if (!data) return [mode(), drawCurrentUser()];

  return [
    mode(data.users),

    h("h2", {}, "Users"),
    drawResponse(data.users, ({ users, next }) => [
      table({
        id: "users",
        label: "Users",
        rows: users,
        key: (user) => user.name,
        columns: [
          ["User", (user) => link("user", user.name)],
          ["Roles", (user) => user.roles.map((role, at) => [at ? ", " : "", link("role", role)])],
          ["Login", (user) => (user.no_password ? "certificate" : "password")],
        ],
        empty: ["No users yet. Start with ", h("code", {}, "root"), ", who has all permissions."],
      }),
      more(next),
    ]),
    h("div", { class: "buttons" }, addUser(data)),

    h("h2", {}, "Roles"),
    drawResponse(data.roles, ({ roles, next }) => [
      table({
        id: "roles",
        label: "Roles",
        rows: roles,
        key: (role) => role.name,
        columns: [
          ["Role", (role) => link("role", role.name)],
          ["May", (role) => (role.name === "root" ? "do everything" : summary(role.permissions))],
        ],
        empty: "No roles yet. A role grants permissions to its users.",
      }),
      more(next),
    ]),
    h("div", { class: "buttons" }, addRole()),

    h("h2", {}, "Namespaces"),
    drawResponse(data.namespaces, ({ namespaces, next }) => [
      table({
        id: "namespaces",
        label: "Namespaces",
        rows: namespaces,
        key: (one) => one.name,
        columns: [["Namespace", (one) => link("namespace", one.name)], ...USED],
      }),
      more(next),
    ]),
    h("div", { class: "buttons" }, addNamespace()),
  ];
}

const more = (next) =>
  next
    ? h(
        "p",
        { class: "quiet" },
        "This list is incomplete. ",
        h("code", {}, "tenure user list"),
        " and similar commands show everything.",
      )
    : null;

/**
 * Reads one user, role or namespace. Among all names with this prefix, the exact name comes first.
 */
async function getByName(resource, name) {
  const reply = await list(resource, { prefix: name, limit: 1 });
  const [found] = reply[resource];
  if (found?.name === name) return found;
  throw new ApiError({ code: "NOT_FOUND", title: "Not found", detail: `\`${name}\` no longer exists` });
}

/** A line for each set of permissions that differ only in their kind. */
function summary(permissions) {
  const isOfCluster = (right) => OF_CLUSTER.includes(right.kind);
  const groups = Map.groupBy(permissions, (right) => JSON.stringify({ ...right, kind: isOfCluster(right) }));

  return [...groups.values()].map((rights) => {
    const [right] = rights;
    const verbs = VERBS.filter((verb) => right[verb]).join(", ") || "do nothing with";
    const kinds = rights.map(({ kind }) => KINDS[kind]).join(", ");
    const where = right.namespace ? [" in ", h("code", {}, right.namespace)] : "";
    return h("div", {}, `${verbs} ${kinds}`, isOfCluster(right) ? "" : [": ", names(right)], where);
  });
}

// ---- The mode ----

/** For each mode: its summary, the modes that it offers next, and the button that switches to it. */
const MODES = {
  off: {
    summary: "Access control is off: anyone who can reach a member has full access.",
    next: ["observe", "on"],
    label: "Turn off access control",
    description: "Anyone who can reach a member will have full access.",
  },
  observe: {
    summary: "Access control is in observe mode: calls that would be refused are counted, but allowed.",
    next: ["on", "off"],
    label: "Only observe",
    description: "Nothing is refused. Calls that would be refused are counted by user.",
  },
  on: {
    summary: "Access control is on.",
    next: ["observe", "off"],
    label: "Turn on access control",
    description: "All clients must then log in, including this page.",
  },
};

function modeButton(target) {
  const { label, description } = MODES[target];
  const isOff = target === "off";
  const observe = target === "observe";
  return button(label, {
    title: `${label}?`,
    confirmLabel: label,
    description,
    harmful: isOff || access.mode === "on",
    call: isOff ? "access:disable" : "access:enable",
    message: () => (isOff ? {} : { observe }),
    shell: command(isOff ? "access disable" : "access enable", observe ? ["--observe"] : []),
    done: () => void loadAccess(),
  });
}

/** The buttons that change the mode, or a hint if the user `root` is known to be missing. */
function modeButtons(users) {
  const hasRoot = !users?.users || users.users.some(({ name, roles }) => name === "root" && roles.includes("root"));
  if (hasRoot) return h("div", { class: "buttons" }, MODES[access.mode]?.next.map(modeButton));

  return h(
    "p",
    {},
    "To turn on access control, first add a user ",
    h("code", {}, "root"),
    " with the role ",
    h("code", {}, "root"),
    ".",
  );
}

/** The card that shows the mode of access control. */
function mode(users) {
  const text = MODES[access.mode]?.summary ?? "The access control mode is unknown.";
  const refused = Object.entries(access.would_refuse ?? {}).map(([user, times]) => ({ user, times }));
  return h(
    "section",
    { key: "mode", class: "card", "aria-label": "Access control" },
    h("p", { class: "lead" }, text),
    access.mode === "observe"
      ? table({
          id: "would-refuse",
          label: "Calls that would be refused",
          rows: refused,
          key: (row) => row.user,
          columns: [
            ["User", (row) => (row.user ? link("user", row.user) : "not logged in")],
            ["Would be refused", (row) => count(row.times)],
          ],
          empty: "Nothing would have been refused since this member started.",
        })
      : null,
    isRoot() ? modeButtons(users) : null,
  );
}

/** The roles and permissions of the current user, for users who may not see anyone else's. */
const drawCurrentUser = () => [
  h("p", { class: "lead" }, "You are ", h("strong", {}, access.user), ", with ", roles(access.roles), "."),
  permissionTable(access.permissions),
  h(
    "p",
    { class: "quiet" },
    "Only users with the role ",
    h("code", {}, "root"),
    " can see and change users, roles and namespaces.",
  ),
];

const roles = (names) => (names.length ? `the ${names.length > 1 ? "roles" : "role"} ${names.join(", ")}` : "no role");

const permissionTable = (permissions, more = []) =>
  table({
    id: "permissions",
    label: "Permissions",
    rows: permissions,
    key: (right) => JSON.stringify(right),
    columns: [
      ["May", (right) => VERBS.filter((verb) => right[verb]).join(", ")],
      ["Kind", (right) => KINDS[right.kind]],
      ["Names", (right) => (OF_CLUSTER.includes(right.kind) ? "" : names(right))],
      ["Namespace", (right) => (OF_CLUSTER.includes(right.kind) ? "" : right.namespace || "default")],
      ...more,
    ],
    empty: "No permissions yet.",
  });

// ---- Users ----

const PASSWORD = {
  label: "Password",
  type: "password",
  autocomplete: "new-password",
  hint: "At most 72 bytes. The command will ask for it.",
};

function addUser({ users, roles }) {
  const isFirst = users.users && !users.users.some((user) => user.name === "root");
  const known = ["root", ...(roles.roles ?? []).map((role) => role.name).filter((name) => name !== "root")];
  return button("Add user", {
    title: "Add a user",
    confirmLabel: "Add",
    description: isFirst && withCode("Access control needs a user `root` with the role `root`."),
    fields: {
      name: { label: "Name", value: isFirst ? "root" : "" },
      password: PASSWORD,
      role: {
        label: "Role",
        required: false,
        choices: [["", "none"], ...known.map((name) => [name, name])],
      },
    },
    call: "users:add",
    message: ({ name, password, role }) => ({ name, password, roles: role ? [role] : [] }),
    shell: ({ name, role }) => command("user add", role ? ["--role", role] : [], [name || "NAME"]),
  });
}

/** The user must choose, because one click too many must not give away `root`. */
const roleField = (names) => ({
  label: "Role",
  choices: [["", "Choose a role"], ...names.map((name) => [name, name])],
});

const user = {
  title: "User",
  async load({ name }) {
    const [user, { roles }] = await Promise.all([getByName("users", name), list("roles", { limit: LIMIT })]);
    return { user, roles };
  },
  draw({ user, roles: all }) {
    const { name } = user;
    const userRoles = all.filter((role) => user.roles.includes(role.name));
    const roleNames = new Set(["root", ...all.map((role) => role.name)]);
    const others = [...roleNames].filter((role) => !user.roles.includes(role));

    return [
      h("p", { class: "lead" }, "This user has ", roles(user.roles), "."),
      user.roles.includes("root")
        ? h("p", {}, "This user has all permissions.")
        : permissionTable(
            userRoles.flatMap((role) => role.permissions.map((right) => ({ ...right, role: role.name }))),
            [["From role", (right) => link("role", right.role)]],
          ),

      h(
        "div",
        { class: "buttons" },
        others.length
          ? button("Add to role", {
              title: `Give ${name} a role`,
              confirmLabel: "Add",
              description: "The permissions apply immediately.",
              fields: { role: roleField(others) },
              call: "users:grant",
              message: ({ role }) => ({ name, role }),
              shell: ({ role }) => command("user grant", [], [name, role || "ROLE"]),
            })
          : null,
        user.roles.length
          ? button("Remove from role", {
              title: `Remove a role from ${name}`,
              confirmLabel: "Remove",
              harmful: true,
              description: "This applies immediately, even to open streams.",
              fields: { role: roleField(user.roles) },
              call: "users:revoke",
              message: ({ role }) => ({ name, role }),
            })
          : null,
        user.no_password
          ? null
          : button("Change password", {
              title: `Change the password of ${name}`,
              confirmLabel: "Change",
              description: "All clients of this user must log in again.",
              fields: { password: PASSWORD },
              call: "users:set-password",
              message: ({ password }) => ({ name, password }),
              shell: command("user password", [], [name]),
            }),
        button("Delete", {
          title: `Delete the user ${name}?`,
          confirmLabel: "Delete",
          harmful: true,
          closesDetails: true,
          description: "The user is logged out immediately.",
          call: "users:delete",
          message: () => ({ name }),
          shell: command("user delete", [], [name]),
        }),
      ),

      facts([["Login", user.no_password ? "certificate with this name" : "password"]]),
      shell(callCommand("users:get", { name })),
    ];
  },
};

// ---- Roles ----

const addRole = () =>
  button("Add role", {
    title: "Add a role",
    confirmLabel: "Add",
    description: "Then open the role to add permissions.",
    fields: { name: { label: "Name" } },
    call: "roles:add",
    message: ({ name }) => ({ name }),
    shell: ({ name }) => command("role add", [], [name || "NAME"]),
  });

/** Converts the fields of the "Add permission" dialog to a permission of the API. */
const permission = ({ verbs, kind, prefix, where }) => ({
  kind,
  prefix: OF_CLUSTER.includes(kind) ? "" : prefix,
  namespace: OF_CLUSTER.includes(kind) || where === "default" ? "" : where,
  ...Object.fromEntries(verbs.split(",").map((verb) => [verb, true])),
});

const inNamespace = (right) => (right.namespace ? ["--namespace", right.namespace] : []);

const role = {
  title: "Role",
  async load({ name }) {
    const [role, { users }] = await Promise.all([
      // The built-in role `root` is not in the list of roles.
      name === "root" ? { name, permissions: [] } : getByName("roles", name),
      list("users", { limit: LIMIT }),
    ]);
    return { role, users: users.filter((user) => user.roles.includes(name)) };
  },
  draw({ role: { name, permissions }, users }) {
    const revoke = (right) =>
      button("Remove", {
        title: `Remove this permission from ${name}?`,
        confirmLabel: "Remove",
        harmful: true,
        description: "This applies immediately, even to open streams.",
        call: "roles:revoke",
        message: () => ({ name, permission: right }),
      });

    return [
      h(
        "p",
        { class: "lead" },
        `${plural(users.length, "user has", "users have")} this role`,
        users.length ? [": ", users.slice(0, 20).map((user, at) => [at ? ", " : "", link("user", user.name)])] : "",
        ".",
      ),
      name === "root"
        ? h("p", {}, "This role has all permissions.")
        : [permissionTable(permissions, [["Action", revoke]]), roleButtons(name)],
      name === "root" ? null : shell(callCommand("roles:get", { name })),
    ];
  },
};

const roleButtons = (name) =>
  h(
    "div",
    { class: "buttons" },
    button("Add permission", {
      title: `Add a permission to ${name}`,
      confirmLabel: "Add",
      fields: {
        verbs: {
          label: "Permission",
          value: "read",
          choices: [
            ["read", "read"],
            ["read,write", "read and write: use and change objects"],
            ["read,write,manage", "everything: also override other users and change rules"],
          ],
        },
        kind: { label: "Kind", value: "locks", choices: Object.entries(KINDS) },
        prefix: { label: "Names that begin with", hint: "Leave empty for all names.", required: false },
        where: { label: "Namespace", value: "default", choices: access.namespaces.map((one) => [one, one]) },
      },
      call: "roles:grant",
      message: (values) => ({ name, permission: permission(values) }),
      shell(values) {
        const right = permission(values);
        return command("role grant", [...flags(right), ...inNamespace(right)], [name, values.verbs, right.kind]);
      },
    }),
    button("Delete", {
      title: `Delete the role ${name}?`,
      confirmLabel: "Delete",
      harmful: true,
      closesDetails: true,
      description: "All users lose this role.",
      call: "roles:delete",
      message: () => ({ name }),
    }),
  );

// ---- Namespaces ----

const usage = (used, most, word = count) => [word(used), Number(most) ? ` of ${word(most)}` : ""];

const USED = [
  ["Memory", ({ name, bytes, quota }) => (name === "default" ? "" : usage(bytes, quota.bytes, size))],
  ["Sessions", ({ name, sessions, quota }) => (name === "default" ? "" : usage(sessions, quota.sessions))],
  ["Jobs", ({ name, jobs, quota }) => (name === "default" ? "" : usage(jobs, quota.jobs))],
  [
    "Requests per second",
    ({ quota }) => (Number(quota.requests_per_second) ? `at most ${count(quota.requests_per_second)}` : ""),
  ],
];

const LIMITS = [
  ["bytes", "--max-memory", "Maximum memory in bytes"],
  ["sessions", "--max-sessions", "Maximum number of sessions"],
  ["jobs", "--max-jobs", "Maximum number of unfinished jobs"],
  ["requests_per_second", "--max-requests", "Maximum requests per second to each member"],
];

const limitFields = (quota) =>
  Object.fromEntries(
    LIMITS.map(([field, , label], at) => [
      field,
      { label, type: "number", min: 0, value: quota[field] ?? 0, hint: at ? null : "0 means no limit." },
    ]),
  );
const limits = (values) => Object.fromEntries(LIMITS.map(([field]) => [field, values[field] || 0]));
const limitFlags = (values) => LIMITS.flatMap(([field, flag]) => (Number(values[field]) ? [flag, values[field]] : []));

const addNamespace = () =>
  button("Create namespace", {
    title: "Create a namespace",
    confirmLabel: "Create",
    description: "Each namespace has its own names. Nothing is shared between them.",
    fields: { name: { label: "Name", hint: "Letters, digits, -, _ and ." }, ...limitFields({}) },
    call: "namespaces:create",
    message: ({ name, ...values }) => ({ name, quota: limits(values) }),
    shell: ({ name, ...values }) => command("namespace create", limitFlags(values), [name || "NAME"]),
    done: () => void loadAccess(),
  });

const namespace = {
  title: "Namespace",
  load: ({ name }) => getByName("namespaces", name),
  draw(found) {
    const { name, quota } = found;
    const address = name === "default" ? location.pathname : `?${new URLSearchParams({ namespace: name })}`;
    return [
      h("p", { class: "lead" }, h("a", { href: `${address}#now` }, "Open this namespace")),
      name === "default"
        ? h("p", {}, "This namespace always exists. Only the server's own limits apply to it.")
        : [
            facts(USED.map(([label, render]) => [label, render(found)])),
            h(
              "div",
              { class: "buttons" },
              button("Change limits", {
                title: `Change the limits of ${name}`,
                confirmLabel: "Change",
                fields: limitFields(quota),
                call: "namespaces:configure",
                message: (values) => ({ name, quota: limits(values) }),
              }),
              button("Delete", {
                title: `Delete the namespace ${name}?`,
                confirmLabel: "Delete",
                harmful: true,
                closesDetails: true,
                description: "Only an empty namespace can be deleted.",
                call: "namespaces:delete",
                message: () => ({ name }),
                done: () => void loadAccess(),
              }),
            ),
          ],
      shell(callCommand("namespaces:get", { name })),
    ];
  },
};

export const detailViews = { user, role, namespace };

/** Users and roles: what they may do, and who holds each role. */

import * as api from "../../core/api.js";
import * as store from "../../core/store.js";
import { h, show } from "../../core/dom.js";
import { parse, pretty, same, write } from "../../core/json.js";
import { refreshUser } from "../../login.js";
import { openForm } from "../../widgets/dialog.js";
import { describeQuota, quotaFields } from "../../widgets/quota.js";
import { actions, add, remove, requireUnchanged } from "./accounts.js";
import { field, notifyPendingNodes, refreshAfterChange, scrollableTable, splitNames } from "./common.js";
import { grantList } from "./grants.js";
import { issuerSection, VISITORS } from "./issuers.js";

const PASSWORD_CHARS_MIN = 8;
const ROLES_HELP = "root: everything. monitor: the state of the cluster. read, write, owner: all databases; read@shop: one.";
const GRANTS_HELP =
  "A list of databases, collections and verbs, each with an optional filter: see docs/reference/http-access.md.";

/**
 * @param {HTMLElement} view
 * @param {AbortSignal} signal
 */
export async function open(view, signal) {
  const refresh = async () => {
    const lists = await Promise.all(["users", "roles", "issuers", "tokens"].map((kind) => api.get(api.path(kind), { signal, exact: ["grants"] })));
    /** @type {Accounts} */
    const accounts = Object.assign({}, ...lists);
    const { users, roles, issuers } = accounts;
    const own = roles.filter((role) => !role.built_in);
    show(
      view,
      h(
        "div",
        { class: "tools" },
        h("p", { class: users.length ? "muted" : "warn" }, describeAccess(accounts)),
        h("button", { type: "button", class: "main", onclick: () => editUser(null, users.length === 0, refresh) }, users.length ? "Add a user" : "Create the first user"),
      ),
      users.length > 0 && userTable(users, refresh),
      users.length > 0 && issuerSection(issuers, refresh),
      users.length > 0 && h("section", { class: "part" }, h("h2", null, "Roles of your own"), own.length ? roleTable(own, accounts, refresh) : h("p", { class: "muted" }, "None. A role is a list of rights with a name."), h("p", null, h("button", { type: "button", onclick: () => editRole(null, refresh) }, "Add a role"))),
    );
  };
  await refresh();
}

/** @typedef {import("./accounts.js").Refresh} Refresh */
/** @typedef {Record<"users" | "roles" | "issuers" | "tokens", any[]>} Accounts */

/** @param {Accounts} accounts */
function describeAccess({ users, issuers }) {
  if (!users.length) return "The cluster is open: everybody who reaches it may do everything. The first user locks it.";
  const visitors = issuers.find(({ name }) => name === VISITORS);
  if (visitors) return `Visitors get in without a login, with these roles: ${visitors.roles.join(", ") || "none"}.`;
  return `The cluster is locked: everybody has to log in${issuers.length ? ", here or at an identity provider" : ""}.`;
}

/** @param {any[]} users @param {Refresh} refresh */
function userTable(users, refresh) {
  return scrollableTable(
    "Users",
    ["User", "Roles", "~Rights of their own", ""],
    users.map((user) => ({
      key: user.name,
      cells: [
        [user.name, user.name === store.get().me?.user && h("span", { class: "muted" }, " you"), !user.has_password && h("span", { class: "muted" }, " without a password"), Boolean(user.quota) && h("span", { class: "muted" }, ` at most ${describeQuota(user.quota)}`)],
        user.roles.join(", ") || "–",
        user.grants.length ? grantList(user.grants) : "–",
        actions(`user ${user.name}`, () => editUser(user, false, refresh), () => remove("users", user.name, "The user, with all sessions and tokens, is locked out at once.", refresh)),
      ],
    })),
  );
}

/** @param {any[]} roles @param {Accounts} accounts @param {Refresh} refresh */
function roleTable(roles, accounts, refresh) {
  const consequence = "The cluster refuses this while a user, token or role has the role, or an identity provider.";
  return scrollableTable(
    "Roles",
    ["Role", "Rights", "Held by", ""],
    roles.map((role) => ({
      key: role.name,
      cells: [
        role.name,
        [grantList(role.grants), role.roles?.length > 0 && h("p", null, `All rights of ${role.roles.join(", ")}`)],
        holdersOf(role.name, accounts).join(", ") || h("span", { class: "muted" }, "nobody"),
        actions(`role ${role.name}`, () => editRole(role, refresh), () => remove("roles", role.name, consequence, refresh)),
      ],
    })),
  );
}

/** Return who holds a role, directly or through a role that inherits it. @param {string} name @param {Accounts} accounts */
function holdersOf(name, { users, roles, issuers, tokens }) {
  const heirs = new Set([name]);
  for (const heir of heirs) for (const role of roles) if (role.roles?.includes(heir)) heirs.add(role.name);
  const list = (/** @type {any[]} */ holders, /** @type {(name: string) => string} */ label) =>
    holders.flatMap((holder) => {
      const held = [...heirs].find((heir) => holder.roles?.includes(heir));
      return held ? [`${label(holder.name)}${held === name ? "" : ` (through ${held})`}`] : [];
    });
  return [...list(issuers, (issuer) => (issuer === VISITORS ? "all visitors" : `all users of ${issuer}`)), ...list(users, String), ...list(tokens, (token) => `the token ${token}`)];
}

/**
 * @param {any | null} user null to create a user
 * @param {boolean} isFirst
 * @param {Refresh} refresh
 */
function editUser(user, isFirst, refresh) {
  const name = h("input", { required: true, autocomplete: "off", spellcheck: "false", autofocus: !user, pattern: "[A-Za-z0-9_][A-Za-z0-9_.@+\\-]*" });
  const password = h("input", { type: "password", autocomplete: "new-password", minlength: PASSWORD_CHARS_MIN, required: isFirst });
  const roles = h("input", { spellcheck: "false", value: isFirst ? "root" : (user?.roles.join(", ") ?? ""), readonly: isFirst });
  const grants = h("textarea", { rows: 3, spellcheck: "false" });
  grants.value = user?.grants.length ? write(user.grants) : "";
  const known = { ...user };
  const limits = quotaFields(["requests_per_s", "connections"], user?.quota);
  openForm({
    title: user ? `Change ${user.name}` : "Add a user",
    action: user ? "Change" : "Add",
    isWide: true,
    content: [
      !user && field("Name", name),
      field("Password", password, user ? "Leave it empty to keep the old one. A new one ends all sessions." : "At least 8 characters. Without one, only tokens and certificates get in."),
      field("Roles", roles, isFirst ? "The first user may do everything, and locks the cluster." : ROLES_HELP),
      !isFirst && field("Rights of their own (JSON)", grants, GRANTS_HELP),
      ...(isFirst ? [] : limits.fields),
    ],
    submit: async () => {
      // Send only the edited permissions: someone else may have revoked the others since the list was loaded. After the user
      // has been warned of such a change, the form overwrites them, even with its initial values.
      const rights = Object.entries({ roles: splitNames(roles.value), grants: readGrants(grants.value) }).filter(([member, value]) => !user || !same(value, user[member]) || known[member] !== user[member]);
      const quota = limits.readChange();
      const body = { ...Object.fromEntries(rights), ...(password.value ? { password: password.value } : {}), ...(Object.keys(quota).length ? { quota } : {}) };
      if (user) await requireUnchanged("users", known, rights.map(([member]) => member));
      notifyPendingNodes(await (user ? api.change("PATCH", api.path("users", user.name), body) : add("user", name.value.trim(), body)));
      await refreshAfterChange(async () => {
        if (isFirst) await refreshUser();
        await refresh();
      });
    },
  });
}

/**
 * @param {any | null} role null to create a role
 * @param {Refresh} refresh
 */
function editRole(role, refresh) {
  const name = h("input", { required: true, autocomplete: "off", spellcheck: "false", autofocus: !role });
  const grants = h("textarea", { rows: 5, required: true, spellcheck: "false", placeholder: '[{"database": "shop", "collection": "orders*", "verbs": ["read"]}]' });
  grants.value = role ? pretty(role.grants) : "";
  const known = { ...role };
  openForm({
    title: role ? `Change ${role.name}` : "Add a role",
    action: role ? "Change" : "Add",
    isWide: true,
    content: [!role && field("Name", name), field("Rights (JSON)", grants, GRANTS_HELP)],
    submit: async () => {
      const body = { grants: readGrants(grants.value) };
      if (role) await requireUnchanged("roles", known, ["grants"]);
      notifyPendingNodes(await (role ? api.change("PUT", api.path("roles", role.name), body) : add("role", name.value.trim(), body)));
      await refreshAfterChange(refresh);
    },
  });
}

/** @param {string} text */
function readGrants(text) {
  try {
    return text.trim() ? parse(text) : [];
  } catch (error) {
    throw new Error(`The rights must be JSON: ${error instanceof Error ? error.message : error}`);
  }
}

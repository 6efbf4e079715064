/** The changes that users, roles and issuers have in common. */

import * as api from "../../core/api.js";
import { h } from "../../core/dom.js";
import { same, write } from "../../core/json.js";
import { confirm, notifyProblem } from "../../widgets/dialog.js";
import { notifyPendingNodes, refreshAfterChange } from "./common.js";

/** @typedef {() => Promise<void>} Refresh */

/**
 * @param {string} what
 * @param {() => void} change
 * @param {() => void} drop
 */
export function actions(what, change, drop) {
  return h(
    "div",
    { class: "buttons row-actions" },
    h("button", { type: "button", class: "quiet", "aria-label": `Change the ${what}`, onclick: change }, "Change"),
    h("button", { type: "button", class: "quiet", "aria-label": `Delete the ${what}`, onclick: drop }, "Delete"),
  );
}

/**
 * @param {"users" | "roles" | "issuers"} kind
 * @param {string} name
 * @param {string} consequence
 * @param {Refresh} refresh
 */
export async function remove(kind, name, consequence, refresh) {
  if (!(await confirm({ title: `Delete ${name}?`, text: h("p", null, consequence), action: "Delete" }))) return;
  try {
    notifyPendingNodes(await api.change("DELETE", api.path(kind, name)));
    await refreshAfterChange(refresh);
  } catch (error) {
    notifyProblem(error);
  }
}

/**
 * Create a user, role or issuer. The cluster checks that the name is free, because the list on the page may be stale.
 *
 * @param {"user" | "role" | "issuer"} kind
 * @param {string} name
 * @param {any} body
 */
export async function add(kind, name, body) {
  try {
    return await api.change("PUT", api.path(`${kind}s`, name), body, { headers: { "If-None-Match": "*" } });
  } catch (error) {
    if (error instanceof api.Problem && error.status === 412) throw new Error(`There is ${kind === "issuer" ? "an" : "a"} ${kind} ${name} already. It stays as it is: choose another name.`);
    throw error;
  }
}

/**
 * Throw if the permissions have changed since the page loaded them. The requests that update them are
 * unconditional, so a change between this check and the update goes undetected.
 *
 * @param {"users" | "roles" | "issuers"} kind
 * @param {any} known updated to the current permissions, so that the next attempt overwrites them
 * @param {string[]} members the fields that are about to be replaced
 */
export async function requireUnchanged(kind, known, members) {
  if (!members.length) return;
  const present = await api.get(api.path(kind, known.name), { exact: ["grants"] });
  const changed = members.filter((member) => !same(present[member], known[member]));
  if (!changed.length) return;
  for (const member of changed) known[member] = present[member];
  throw new Error(`The rights were changed meanwhile. Press Change again to replace them. They are now: ${changed.map((member) => write(present[member])).join(" and ")}`);
}

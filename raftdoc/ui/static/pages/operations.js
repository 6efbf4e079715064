/** The Operations page: running and slow requests, hot documents, the usage of tenants and indexes, backups, users and tokens. */

import { h, loading } from "../core/dom.js";
import { link } from "../core/router.js";

/** @typedef {{open: (view: HTMLElement, signal: AbortSignal) => Promise<void>}} Part */

/** @type {[string, string, () => Promise<Part>][]} */
const PARTS = [
  ["requests", "Requests", () => import("./operations/requests.js")],
  ["usage", "Usage", () => import("./operations/usage.js")],
  ["contention", "Hot documents", () => import("./operations/contention.js")],
  ["slow", "Slow", () => import("./operations/slow.js")],
  ["indexes", "Indexes", () => import("./operations/indexes.js")],
  ["backups", "Backups", () => import("./operations/backups.js")],
  ["users", "Users", () => import("./operations/users.js")],
  ["tokens", "Tokens", () => import("./operations/tokens.js")],
];

/**
 * @param {HTMLElement} view
 * @param {AbortSignal} signal
 * @param {import("../core/router.js").Address} address
 */
export async function open(view, signal, address) {
  const [name, , load] = PARTS.find(([key]) => key === address.path[0]) ?? PARTS[0];
  const content = h("div", { class: "tab-content" }, loading());
  view.replaceChildren(
    h("div", { class: "head" }, h("h1", null, "Operations")),
    h(
      "nav",
      { class: "tabs", "aria-label": "Sections of this page" },
      PARTS.map(([key, title]) => h("a", { href: link("operations", [key]), "aria-current": key === name ? "page" : null }, title)),
    ),
    content,
  );
  await (await load()).open(content, signal);
}

/** Shows the documents that transactions have recently competed for. */

import * as api from "../../core/api.js";
import { h, show } from "../../core/dom.js";
import { count } from "../../core/format.js";
import { namespaceLink, scrollableTable, unreachableWarning } from "./common.js";

const POLL_MS = 3_000;

/**
 * @param {HTMLElement} view
 * @param {AbortSignal} signal
 */
export async function open(view, signal) {
  await api.loadAndPoll(POLL_MS, signal, async () => {
    const { documents, unreachable } = await api.get("/v1/diagnostics/contention", { signal });
    const rows = documents.map((/** @type {any} */ row, /** @type {number} */ rank) => ({
      key: String(rank),
      cells: [namespaceLink(row), documentCell(row), count(row.waits), count(row.conflicts)],
    }));
    show(
      view,
      h("p", { class: "muted" }, "The documents that transactions have competed for in the last one to two minutes."),
      unreachableWarning(unreachable),
      rows.length ? scrollableTable("Hot documents", ["Collection", "Document", "#Waits", "#Conflicts"], rows) : h("p", { class: "empty" }, "There are none."),
    );
  });
}

/** @param {any} row */
function documentCell(row) {
  if (row.document === undefined) return h("span", { class: "muted" }, "a query or a unique value");
  return row.document === null ? h("span", { class: "muted" }, "hidden") : h("code", null, JSON.stringify(row.document));
}

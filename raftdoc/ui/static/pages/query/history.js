/** The history of recent queries, stored in the browser. */

import { h } from "../../core/dom.js";
import { ago, duration } from "../../core/format.js";
import { QUERIES_KEY } from "../../core/store.js";
import { confirm, openDialog } from "../../widgets/dialog.js";

const ENTRIES_MAX = 100;

/** @typedef {{at: number, to: string, text: string, place: string, ms: number}} HistoryEntry `to` is the link that runs the query again */

/** @returns {HistoryEntry[]} newest first */
function loadHistory() {
  return JSON.parse(localStorage.getItem(QUERIES_KEY) ?? "[]");
}

/** @param {Omit<HistoryEntry, "at">} entry */
export function addToHistory(entry) {
  const others = loadHistory().filter(({ to }) => to !== entry.to);
  localStorage.setItem(QUERIES_KEY, JSON.stringify([{ ...entry, at: Date.now() }, ...others].slice(0, ENTRIES_MAX)));
}

export function historyButton() {
  return h("button", { type: "button", class: "quiet", onclick: openHistory }, "History");
}

function openHistory() {
  const all = loadHistory();
  const forget = async () => {
    if (!(await confirm({ title: "Forget the queries?", text: h("p", null, "This browser has the only copy of the list."), action: "Forget" }))) return;
    localStorage.removeItem(QUERIES_KEY);
    dialog.close();
  };
  const content = all.length
    ? [
        h(
          "ul",
          { class: "history" },
          all.map(({ at, to, text, place: namespace, ms }) =>
            h("li", null, h("a", { href: to, onclick: () => dialog.close() }, h("code", null, text || "all documents")), h("span", { class: "muted" }, `${namespace}, ${ago(at)}, took ${duration(ms)}`)),
          ),
        ),
        h("footer", { class: "buttons" }, h("button", { type: "button", onclick: forget }, "Forget them")),
      ]
    : h("p", { class: "muted" }, "What you ask here is listed here, and kept in this browser until you log out.");
  const dialog = openDialog("Earlier queries", content, { isWide: true });
}

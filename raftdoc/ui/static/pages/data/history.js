/** The dialog with the versions of one document: when it was changed, by whom, and how. */

import * as api from "../../core/api.js";
import { h } from "../../core/dom.js";
import { date } from "../../core/format.js";
import { idText, write } from "../../core/json.js";
import { openDialog, problemBox } from "../../widgets/dialog.js";
import { jsonView } from "../../widgets/json-text.js";

const PAGE_VERSIONS = 20;

/**
 * @param {import("./collection.js").Namespace} namespace
 * @param {any} id
 * @param {AbortSignal} signal
 */
export function openHistory(namespace, id, signal) {
  const path = api.documentPath(namespace.database, namespace.name, id, "history");
  const list = h("div", { class: "versions" });
  const status = h("div", { role: "status" });
  const more = h("button", { type: "button", hidden: true, onclick: load }, "Older versions");
  /** @type {any} */
  let cursor = null;
  openDialog(`History of ${idText(id)}`, h("div", null, list, status, more), { isWide: true });
  load();

  async function load() {
    more.hidden = true;
    const query = api.queryString({ limit: PAGE_VERSIONS, cursor }).slice(1);
    try {
      const page = /** @type {Map<string, any>} */ (await api.callExact("GET", `${path}${path.includes("?") ? "&" : "?"}${query}`, undefined, { signal }));
      list.append(...page.get("versions").map(versionView));
      cursor = page.get("cursor");
      status.replaceChildren(cursor === null && !list.childElementCount ? "It has not changed within the history." : "");
    } catch (error) {
      if (!signal.aborted) status.replaceChildren(problemBox(error));
    }
    more.hidden = cursor === null;
  }
}

/** @param {Map<string, any>} version */
function versionView(version) {
  const { op, time_ms: timeMs, user, label, expired, document, previous, difference = [] } = Object.fromEntries(version);
  const heading = [date(Number(write(timeMs))), expired ? "expiry" : op, user && `by ${user}`, label && `labelled ${write(label)}`];
  return h(
    "section",
    { class: "part" },
    h("h3", null, heading.filter(Boolean).join(", ")),
    h("ul", null, ...difference.map(differenceView)),
    h("details", null, h("summary", null, document ? "The document" : "The document before"), jsonView(document ?? previous)),
  );
}

/** @param {Map<string, any>} field */
function differenceView(field) {
  const [before, after] = ["old", "new"].map((side) => (field.has(side) ? h("code", null, write(field.get(side))) : "missing"));
  return h("li", null, `${field.get("path").join(".")}: `, before, " → ", after);
}

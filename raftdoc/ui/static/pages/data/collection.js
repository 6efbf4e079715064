/** One collection: its documents, its schema, its indexes, searches, and its spread over shards. */

import * as api from "../../core/api.js";
import { h, loading, show } from "../../core/dom.js";
import { bytes, pluralize } from "../../core/format.js";
import { go, link } from "../../core/router.js";
import { confirm, notify } from "../../widgets/dialog.js";
import { openRenameForm } from "./databases.js";
import { openDocuments } from "./documents.js";
import { openIndexes } from "./indexes.js";
import { openSchema } from "./schema.js";
import { openSearch } from "./search.js";
import { openCollectionShards, shardKeyText } from "./shards.js";
import { followRename } from "./undo.js";

const TABS = /** @type {const} */ ([
  ["", "Documents", openDocuments],
  ["rules", "Schema", openSchema],
  ["indexes", "Indexes", openIndexes],
  ["search", "Search", openSearch],
  ["shards", "Shards", openCollectionShards],
]);

/**
 * @param {HTMLElement} view
 * @param {AbortSignal} signal
 * @param {string} database
 * @param {string} name
 * @param {import("../../core/router.js").Address} address
 */
export async function openCollection(view, signal, database, name, address) {
  const tab = TABS.find(([key]) => key === address.query.tab) ?? TABS[0];
  const size = h("span", { class: "muted" });
  const actions = h("div", { class: "buttons" });
  const content = h("div", { class: "tab-content" }, loading());
  view.replaceChildren(
    h("p", { class: "crumbs" }, h("a", { href: link("data") }, "Data"), " / ", h("a", { href: link("data", [database]) }, database)),
    h("div", { class: "head" }, h("h1", null, name), size, actions),
    h(
      "nav",
      { class: "tabs", "aria-label": `Sections of ${name}` },
      TABS.map(([key, title]) => h("a", { href: link("data", [database, name], { tab: key }), "aria-current": key === tab[0] ? "page" : null }, title)),
      h("span", { class: "tabs-rest" }),
      h("a", { href: link("query", [database, name]) }, "Query"),
      h("a", { href: link("live", [database, name]) }, "Live"),
    ),
    content,
  );
  const namespace = {
    database,
    name,
    actions,
    wasMissing: false,
    rename: () => openRenameForm(api.collectionPath(database, name), name, (to) => link("data", [database, to]), (to) => followRename(database, name, to)),
    drop: () => dropCollection(database, name, signal),
    refreshSize: async () => {
      const found = await api.get(api.collectionPath(database, name), { signal });
      namespace.wasMissing = false;
      const key = shardKeyText(found.options);
      show(size, `${pluralize(found.document_count, "document")}, ${bytes(found.document_bytes)}${key && `, shard key ${key}`}`);
      return found;
    },
  };
  namespace.refreshSize().catch((error) => {
    // The tab below displays the error.
    namespace.wasMissing = error.code === "collection_not_found";
  });
  await tab[2](content, signal, namespace, address);
}

/**
 * @typedef {object} Namespace the collection object that is passed to each tab
 * @property {string} database
 * @property {string} name
 * @property {HTMLElement} actions the container for buttons that act on the whole collection
 * @property {boolean} wasMissing the user has opened a collection that does not exist, so a write may create it
 * @property {() => void} rename
 * @property {() => Promise<void>} drop
 * @property {() => Promise<any>} refreshSize
 */

/** @param {string} database @param {string} name @param {AbortSignal} signal */
async function dropCollection(database, name, signal) {
  // Pass the signal: if the dialog opened after a navigation, it would seem to refer to the new page.
  const { document_count: count } = await api.get(api.collectionPath(database, name), { signal });
  const isSure = await confirm({
    title: `Delete ${name} in ${database}?`,
    text: h("p", null, `${pluralize(count, "document")}, the indexes and the schema are deleted permanently.`),
    action: "Delete the collection",
    typed: count > 0 ? name : undefined,
  });
  if (!isSure) return;
  await api.change("DELETE", api.collectionPath(database, name));
  notify(`${name} is deleted.`);
  go(link("data", [database]));
}

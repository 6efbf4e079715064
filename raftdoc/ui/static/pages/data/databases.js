/** The list of databases, and the page for a single database. */

import * as api from "../../core/api.js";
import * as store from "../../core/store.js";
import { h, show, uniqueId } from "../../core/dom.js";
import { bytes, count, date, documentBytes, pluralize } from "../../core/format.js";
import { go, link } from "../../core/router.js";
import { confirm, notify, notifyProblem, openForm } from "../../widgets/dialog.js";
import { MIGRATIONS, showMigrations } from "./migrations.js";
import { openPlacementForm } from "./placement.js";
import { openQuotaForm, showQuota } from "./quota.js";
import { shardKeyText, showShards } from "./shards.js";
import { followSplit, openSplitForm } from "./splits.js";
import { followRename } from "./undo.js";

/** A browser would remove a name such as `..` from the URL path. The server does the remaining validation. */
const NAME = { pattern: "[^.$][^$]*", title: "A name cannot begin with a dot, or have a $" };

/**
 * @param {HTMLElement} view
 * @param {AbortSignal} signal
 */
export async function openDatabases(view, signal) {
  const { databases } = await api.get("/v1/dbs", { signal });
  const create = h("button", { class: "main", type: "button", onclick: openNewDatabaseForm }, "New database");
  if (!databases.length) {
    view.replaceChildren(
      h("h1", null, "Data"),
      h("div", { class: "empty" }, h("p", null, `There is no database ${store.hidesDatabases() ? "that you may see" : "yet"}. A database holds collections, and a collection documents.`), create),
    );
    return;
  }
  const list = h("div", { class: "scroll" });
  view.replaceChildren(h("div", { class: "head" }, h("h1", null, "Data"), h("div", { class: "buttons" }, create)), list);
  store.watch(["cluster"], signal, ({ cluster }) => show(list, databaseTable(databases, cluster)));
}

/**
 * @param {any[]} databases
 * @param {any} cluster
 */
function databaseTable(databases, cluster) {
  /** @type {any[]} */
  const groups = cluster?.groups ?? [];
  return h(
    "table",
    { class: "plain" },
    h("thead", null, h("tr", null, h("th", { scope: "col" }, "Database"), h("th", { scope: "col", class: "number" }, "Documents take"), h("th", { scope: "col", class: "wide-only" }, "Copies on"), h("th", { scope: "col", class: "wide-only" }, "Created"))),
    h(
      "tbody",
      null,
      databases.map((database) =>
        h(
          "tr",
          { "data-key": database.name },
          h("td", null, h("a", { href: link("data", [database.name]) }, database.name)),
          h("td", { class: "number" }, bytes(documentBytes(groups.filter((group) => group.database === database.name)))),
          h("td", { class: "wide-only" }, nodesOf(database).join(", ")),
          h("td", { class: "muted wide-only" }, date(database.created_ms)),
        ),
      ),
    ),
  );
}

/**
 * Return the nodes that host any shard of a database. The database's own `replicas` cover only its primary shard.
 *
 * @param {any} database
 */
function nodesOf(database) {
  return [...new Set([database, ...(database.parts ?? [])].flatMap((group) => group.replicas ?? []))].sort();
}

function openNewDatabaseForm() {
  const name = h("input", { id: uniqueId("name"), required: true, ...NAME, autofocus: true, autocapitalize: "none", spellcheck: "false" });
  const parts = h("input", { id: uniqueId("parts"), type: "number", min: 1, max: 64, value: 1 });
  openForm({
    title: "New database",
    action: "Create",
    content: [
      h("label", { class: "field", for: name.id }, "Name", name),
      h("label", { class: "field", for: parts.id }, "Shards", parts, h("small", null, "1 suits most databases. More shards spread the documents over more nodes and cores. You can add more later.")),
    ],
    submit: async () => {
      const options = parts.value === "1" ? {} : { parts: Number(parts.value) };
      await api.change("PUT", api.path("dbs", name.value), options);
      go(link("data", [name.value]));
    },
  });
}

/**
 * @param {HTMLElement} view
 * @param {AbortSignal} signal
 * @param {string} name
 */
export async function openDatabase(view, signal, name) {
  const { collections } = await api.get(api.path("dbs", name, "collections"), { signal });
  const create = h("button", { class: "main", type: "button", onclick: () => openNewCollectionForm(name) }, "New collection");
  const split = h("div", { role: "status" });
  const quota = h("div");
  showQuota(name, quota, signal);
  const shards = h("div");
  const refreshShards = () => showShards(name, shards, signal);
  refreshShards();
  followSplit(name, split, signal, refreshShards);
  const migrations = h("div");
  if (collections.some((/** @type {any} */ each) => each.name === MIGRATIONS)) showMigrations(name, migrations, signal);
  view.replaceChildren(
    h("p", { class: "crumbs" }, h("a", { href: link("data") }, "Data")),
    h(
      "div",
      { class: "head" },
      h("h1", null, name),
      h(
        "div",
        { class: "buttons" },
        h("a", { class: "button", href: link("data", [name], { tab: "files" }) }, "Files"),
        h("button", { type: "button", onclick: () => openRenameForm(api.path("dbs", name), name, (to) => link("data", [to]), (to) => followRename(name, null, to)) }, "Rename"),
        h("button", { type: "button", onclick: () => openSplitForm(name, split, signal, refreshShards).catch(notifyProblem) }, "Split"),
        h("button", { type: "button", onclick: () => openPlacementForm(name, signal).catch(notifyProblem) }, "Placement"),
        h("button", { type: "button", onclick: () => openQuotaForm(name, quota, signal).catch(notifyProblem) }, "Quota"),
        h("button", { type: "button", class: "danger", onclick: () => dropDatabase(name, signal).catch(notifyProblem) }, "Delete"),
        create,
      ),
    ),
    split,
    quota,
    collections.length
      ? h("div", { class: "scroll" }, collectionTable(name, collections))
      : h("div", { class: "empty" }, h("p", null, `This database has no collection${store.visibilitySuffix()}. Create a collection, then write documents into it or drop a file on it.`)),
    shards,
    migrations,
  );
}

/**
 * @param {string} database
 * @param {any[]} collections
 */
function collectionTable(database, collections) {
  const hasKeys = collections.some(({ options }) => options.shard_key);
  return h(
    "table",
    { class: "plain" },
    h("thead", null, h("tr", null, h("th", { scope: "col" }, "Collection"), h("th", { scope: "col", class: "number" }, "Documents"), h("th", { scope: "col", class: "number" }, "Size"), hasKeys && h("th", { scope: "col" }, "Shard key"), h("th", { scope: "col", class: "wide-only" }, "Schema"), h("th", { scope: "col", class: "wide-only" }, "Created"))),
    h(
      "tbody",
      null,
      collections.map((collection) =>
        h(
          "tr",
          null,
          h("td", null, h("a", { href: link("data", [database, collection.name]) }, collection.name)),
          h("td", { class: "number" }, count(collection.document_count)),
          h("td", { class: "number" }, bytes(collection.document_bytes)),
          hasKeys && h("td", null, shardKeyText(collection.options)),
          h("td", { class: "wide-only" }, (collection.options.schema ?? null) !== null ? (collection.options.on_violation === "warn" ? "warn" : "refuse") : h("span", { class: "muted" }, "none")),
          h("td", { class: "muted wide-only" }, date(collection.created_ms)),
        ),
      ),
    ),
  );
}

/** @param {string} database */
function openNewCollectionForm(database) {
  const name = h("input", { id: uniqueId("name"), required: true, ...NAME, autofocus: true, autocapitalize: "none", spellcheck: "false" });
  openForm({
    title: `New collection in ${database}`,
    action: "Create",
    content: h("label", { class: "field", for: name.id }, "Name", name),
    submit: async () => {
      await api.change("PUT", api.collectionPath(database, name.value), {});
      go(link("data", [database, name.value]));
    },
  });
}

/**
 * @param {string} path the API path of a database or a collection
 * @param {string} present
 * @param {(name: string) => string} linkTo returns the link to its page under a new name
 * @param {(name: string) => void} [onRenamed]
 */
export function openRenameForm(path, present, linkTo, onRenamed) {
  const name = h("input", { id: uniqueId("name"), required: true, ...NAME, autofocus: true, autocapitalize: "none", spellcheck: "false" });
  name.value = present;
  // Safety: reuse the key on a retry. With a new key, the retry would rename whatever has taken the old name in the
  // meantime.
  const keys = /** @type {Map<string, string>} */ (new Map());
  openForm({
    title: `Rename ${present}`,
    action: "Rename",
    content: h("label", { class: "field", for: name.id }, "New name", name, h("small", null, "Programs that use the old name do not find it any more.")),
    submit: async () => {
      const to = name.value;
      const key = keys.get(to) ?? api.newIdempotencyKey();
      keys.set(to, key);
      await api.call("POST", `${path}/rename`, { to }, { headers: { "Idempotency-Key": key } }).catch((error) => {
        // Drop the key: the cluster would replay the same error for it, even after the cause is gone.
        if (error instanceof api.Problem && error.isStored) keys.delete(to);
        throw error;
      });
      onRenamed?.(to);
      go(linkTo(to));
    },
  });
}

/** @param {string} name @param {AbortSignal} signal */
async function dropDatabase(name, signal) {
  const { collections } = await api.get(api.path("dbs", name, "collections"), { signal });
  const documents = collections.reduce((/** @type {number} */ sum, /** @type {any} */ each) => sum + each.document_count, 0);
  const isSure = await confirm({
    title: `Delete ${name}?`,
    text: h("p", null, `All ${pluralize(collections.length, "collection")} with ${pluralize(documents, "document")} are deleted permanently.`),
    action: "Delete the database",
    typed: name,
  });
  if (!isSure) return;
  await api.change("DELETE", api.path("dbs", name));
  notify(`${name} is deleted.`);
  go(link("data"));
}

/** Shows how the documents and the load of a database, or the documents of one collection, are spread over the shards. */

import * as api from "../../core/api.js";
import * as store from "../../core/store.js";
import { h, show } from "../../core/dom.js";
import { bytes, count } from "../../core/format.js";

const COLUMNS = ["Documents", "Size", "Share of the data"];

/**
 * @param {string} name
 * @param {HTMLElement} container
 * @param {AbortSignal} signal
 */
export async function showShards(name, container, signal) {
  // Ignore errors: the rest of the page reports a deleted database or an unreachable cluster.
  const shards = (await api.get(api.path("dbs", name), { signal }).catch(() => null))?.parts;
  if (shards) show(container, h("section", { class: "part" }, h("h2", null, "Shards"), shardTable(shards, { hasLoad: true })));
}

/**
 * @param {HTMLElement} view
 * @param {AbortSignal} signal
 * @param {import("./collection.js").Namespace} namespace
 */
export async function openCollectionShards(view, signal, namespace) {
  const path = api.path("dbs", namespace.database) + api.queryString({ collection: namespace.name });
  const [{ options }, { parts: shards }] = await Promise.all([namespace.refreshSize(), api.get(path, { signal })]);
  if (!shards) return show(view, h("p", { class: "muted" }, `${namespace.database} has no shards${store.visibilitySuffix()}.`));
  if (options.whole || options.view_on) return show(view, h("p", { class: "muted" }, `${namespace.name} is not spread over the shards.`));
  const key = options.shard_key && !options.awaits_split ? options.shard_key : "_id";
  show(view, h("p", { class: "muted" }, `Documents are placed by ${key}.`), shardTable(shards, { hasLoad: false }));
}

/** @param {any[]} shards @param {{hasLoad: boolean}} options the load is known only for a whole shard */
function shardTable(shards, { hasLoad }) {
  const total = shards.reduce((sum, shard) => sum + (shard.document_bytes ?? 0), 0);
  const titles = hasLoad ? [...COLUMNS, "CPU of the leader"] : COLUMNS;
  const head = h("tr", null, ["Shard", "Leader"].map((title) => h("th", { scope: "col" }, title)), titles.map((title) => h("th", { scope: "col", class: "number" }, title)));
  const cells = (/** @type {any} */ shard) => cellsOf(shard, total).slice(0, titles.length).map((text) => h("td", { class: "number" }, text));
  const rows = shards.map((shard, index) => h("tr", null, h("td", null, `${index + 1}`), h("td", null, shard.leader ?? "unknown"), cells(shard)));
  return h("div", { class: "scroll" }, h("table", { class: "plain", "aria-label": "Shards" }, h("thead", null, head), h("tbody", null, rows)));
}

/** Return the values of `COLUMNS`, and the load. A shard that does not respond has no sizes. @param {any} shard @param {number} total */
function cellsOf(shard, total) {
  const sizes = shard.document_bytes === null ? ["?", "?", "?"] : [count(shard.document_count), bytes(shard.document_bytes), percent(shard.document_bytes / Math.max(1, total))];
  return [...sizes, shard.load ? percent(shard.load.leader) : "?"];
}

/** @param {number} share */
function percent(share) {
  return `${Math.round(100 * share)}%`;
}

/** Return the shard key of a collection as the pages show it, or "". @param {any} options */
export function shardKeyText(options) {
  return options.shard_key ? `${options.shard_key}${options.awaits_split ? " (after the next split)" : ""}` : "";
}

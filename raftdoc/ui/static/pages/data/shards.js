/** Shows how the documents and the load of a database are spread over its shards. */

import * as api from "../../core/api.js";
import { h, show } from "../../core/dom.js";
import { bytes, count } from "../../core/format.js";

const COLUMNS = ["Documents", "Size", "Share of the data", "CPU of the leader"];

/**
 * @param {string} name
 * @param {HTMLElement} container
 * @param {AbortSignal} signal
 */
export async function showShards(name, container, signal) {
  // Ignore errors: the rest of the page reports a deleted database or an unreachable cluster.
  /** @type {any[] | undefined} */
  const shards = (await api.get(api.path("dbs", name), { signal }).catch(() => null))?.parts;
  if (!shards) return;
  const total = shards.reduce((sum, shard) => sum + (shard.document_bytes ?? 0), 0);
  const head = h("tr", null, ["Shard", "Leader"].map((title) => h("th", { scope: "col" }, title)), COLUMNS.map((title) => h("th", { scope: "col", class: "number" }, title)));
  const rows = shards.map((shard, index) => h("tr", null, h("td", null, `${index + 1}`), h("td", null, shard.leader ?? "unknown"), cellsOf(shard, total).map((text) => h("td", { class: "number" }, text))));
  show(container, h("section", { class: "part" }, h("h2", null, "Shards"), h("div", { class: "scroll" }, h("table", { class: "plain", "aria-label": "Shards" }, h("thead", null, head), h("tbody", null, rows)))));
}

/** Return the values of `COLUMNS`. A shard that does not respond has no sizes. @param {any} shard @param {number} total */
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

/** Lists the migrations that have run in a database, from the records of `raftdoc migrate`. */

import * as api from "../../core/api.js";
import { h, show } from "../../core/dom.js";
import { date, duration } from "../../core/format.js";
import { problemBox } from "../../widgets/dialog.js";
import { scrollableTable } from "../operations/common.js";

export const MIGRATIONS = "_migrations";

/**
 * @param {string} database
 * @param {HTMLElement} container
 * @param {AbortSignal} signal
 */
export async function showMigrations(database, container, signal) {
  const pipeline = [{ $match: { started_ms: { $type: "number" } } }, { $sort: { number: -1 } }];
  const table = await api.call("POST", api.collectionPath(database, MIGRATIONS, "aggregate"), { pipeline }, { signal }).then(migrationTable).catch(problemBox);
  show(container, h("section", { class: "part" }, h("h2", null, "Migrations"), table));
}

/** @param {{documents: any[]}} response */
function migrationTable({ documents }) {
  const rows = documents.map((record) => ({ key: record._id, cells: [record._id, date(record.started_ms), describeState(record)] }));
  return scrollableTable("Migrations", ["Migration", "Started", "State"], rows);
}

/** @param {any} record */
function describeState({ started_ms: startedMs, finished_ms: finishedMs, marked_ms: markedMs, error }) {
  // Test `finishedMs` before `error`: release 0.6 leaves the error of an earlier run in a finished record.
  if (finishedMs) return markedMs ? "marked as done" : `done after ${duration(finishedMs - startedMs)}`;
  return error ? h("span", { class: "bad migration-error" }, `failed: ${error}`) : h("span", { class: "warn" }, "not finished: it is running, or was interrupted");
}

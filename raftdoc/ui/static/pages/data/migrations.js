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
  const rows = documents.map(({ _id: name, started_ms: startedMs, finished_ms: finishedMs }) => ({
    key: name,
    cells: [name, date(startedMs), finishedMs ? `done after ${duration(finishedMs - startedMs)}` : h("span", { class: "warn" }, "not finished: it is running, or has failed")],
  }));
  return scrollableTable("Migrations", ["Migration", "Started", "State"], rows);
}

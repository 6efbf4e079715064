/** Shows the result of a pipeline as a table, and exports it. */

import { tableCell } from "../../core/cells.js";
import { valuesByPath } from "../../core/columns.js";
import { h } from "../../core/dom.js";
import { typeOf } from "../../core/fields.js";
import { pluralize } from "../../core/format.js";
import { exportDocuments } from "../data/export.js";

/** A browser lays out this many rows and columns within a second. */
export const ROWS_MAX = 1_000;
const COLUMNS_MAX = 30;

/**
 * @param {Map<string, any>[]} documents
 * @param {string} caveat in what way the documents are incomplete, or ""
 * @param {{database: string, collection: string}} namespace
 * @param {Map<string, any>[]} pipeline
 * @param {number} [sampleSize] see `exportDocuments`
 */
export function resultTable(documents, caveat, { database, collection }, pipeline, sampleSize) {
  const rows = documents.map((document) => new Map(valuesByPath(document)));
  const paths = [...new Set(rows.flatMap((row) => [...row.keys()]))];
  const columns = paths.slice(0, COLUMNS_MAX);
  const button = (/** @type {string} */ label, /** @type {"csv" | "ndjson"} */ format) => h("button", { type: "button", onclick: () => exportDocuments(database, collection, { pipeline }, format, sampleSize) }, label);
  const head = h("tr", null, columns.map((path) => h("th", { scope: "col", class: ["number", "$numberDecimal"].includes(typeOf(rows[0].get(path))) ? "number" : null }, path)));
  const body = rows.map((row) => h("tr", null, columns.map((path) => tableCell(row.get(path)))));
  return h(
    "div",
    null,
    h("div", { class: "head" }, h("h2", null, `Result: ${pluralize(rows.length, "row")}`), h("div", { class: "buttons" }, button("Export", "ndjson"), button("Export as CSV", "csv"))),
    caveat && h("p", { class: "warn" }, caveat),
    paths.length > COLUMNS_MAX && h("p", { class: "warn" }, `Shown are only ${COLUMNS_MAX} of ${pluralize(paths.length, "column")}. The export has all.`),
    h("div", { class: "scroll result-rows", tabindex: "0", role: "group", "aria-label": "Rows" }, h("table", { class: "plain" }, h("thead", null, head), h("tbody", null, body))),
  );
}

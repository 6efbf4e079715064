/** Exports documents as NDJSON, which `raftdoc import` and the page read back exactly, or as CSV for spreadsheets. */

import * as api from "../../core/api.js";
import { CsvWriter } from "../../core/csv.js";
import { download, h } from "../../core/dom.js";
import { bytes, count } from "../../core/format.js";
import { parse, write } from "../../core/json.js";
import { openDialog, problemBox } from "../../widgets/dialog.js";

const PAGE_SIZE = 5_000;
/** The first response waits for a whole sort or pipeline, and the user can cancel. This is the most that a node accepts. */
export const PATIENT = { "Raftdoc-Timeout": "600s" };

const CSV_WARNING = "CSV has no types: an import may read the decimal 1234.50 as a float, a date as text, or the text 123 as a number. NDJSON keeps every type.";

/** @typedef {{filter?: Map<string, any>, sort?: Map<string, number>, pipeline?: Map<string, any>[]}} Selection */

/** @typedef {{take: (lines: string) => void, blob: () => Blob}} Writer consumes pages of NDJSON and builds the file */
const WRITERS = {
  /** @returns {Writer} */
  ndjson() {
    /** @type {Blob[]} */
    const pages = [];
    return { take: (lines) => pages.push(new Blob([lines])), blob: () => new Blob(pages, { type: "application/x-ndjson" }) };
  },
  /** @returns {Writer} */
  csv() {
    const table = new CsvWriter();
    return { take: (lines) => lines.split("\n").forEach((line) => line && table.add(parse(line))), blob: () => table.blob() };
  },
};

/**
 * @param {string} database
 * @param {string} collection
 * @param {Selection} selection
 * @param {keyof typeof WRITERS} format
 * @param {number} [sampleSize] given if the pipeline reads only the first documents of the collection
 */
export async function exportDocuments(database, collection, selection, format, sampleSize) {
  const { filter = new Map(), pipeline } = selection;
  const stopping = new AbortController();
  const statusLine = h("p", { role: "status" }, "Reading the documents…");
  const footer = h("footer", { class: "buttons" }, h("button", { type: "button", onclick: () => dialog.close() }, "Cancel"));
  const dialog = openDialog(`Export ${collection}`, h("div", { class: "prose" }, statusLine, footer), { onclose: () => stopping.abort() });
  try {
    const writer = WRITERS[format]();
    const path = api.collectionPath(database, collection, pipeline ? "aggregate" : "query");
    const { documents, isNarrowed } = await fetchAllPages(path, selection, writer, stopping.signal, (seen, size) => (statusLine.textContent = `${count(seen)} documents, ${bytes(size)}`));
    // Mark a partial export in the file name, so that it is not mistaken for a complete copy.
    const name = `${database}-${collection}${pipeline ? "-result" : filter.size || isNarrowed ? "-filtered" : ""}${sampleSize ? "-of-sample" : ""}.${format}`;
    download(writer.blob(), name);
    statusLine.textContent = `${count(documents)} documents are in ${name}${filter.size ? `: only those that match ${write(filter)}` : ""}.`;
    if (isNarrowed) statusLine.append(" You may read only the documents that match the filter of a grant: the file has no others.");
    if (sampleSize) statusLine.append(` This is a sample: the pipeline has read only the first ${count(sampleSize)} documents of the collection.`);
    footer.replaceChildren(h("button", { type: "button", class: "main", onclick: () => dialog.close() }, "Done"));
    if (format === "csv") {
      const exportTyped = () => {
        dialog.close();
        exportDocuments(database, collection, selection, "ndjson", sampleSize);
      };
      statusLine.after(h("p", { class: "warn" }, CSV_WARNING));
      footer.prepend(h("button", { type: "button", onclick: exportTyped }, "Export as NDJSON"));
    }
  } catch (error) {
    if (!stopping.signal.aborted) statusLine.replaceChildren(problemBox(error));
  }
}

/**
 * @param {string} path
 * @param {Selection} selection
 * @param {Writer} writer
 * @param {AbortSignal} signal
 * @param {(documents: number, size: number) => void} onProgress
 */
async function fetchAllPages(path, selection, writer, signal, onProgress) {
  let documents = 0;
  let size = 0;
  let isNarrowed = false;
  /** @type {string | null} */
  let cursor = null;
  do {
    const body = { ...selection, limit: PAGE_SIZE, cursor: cursor ?? undefined };
    const response = await api.send("POST", path, { body, headers: { ...PATIENT, Accept: "application/x-ndjson" }, signal });
    const text = await response.text();
    // The last line reports whether the response is complete.
    const end = text.lastIndexOf("\n", text.length - 2) + 1;
    const last = JSON.parse(text.slice(end) || "{}");
    if (!last.$end) throw new api.Problem(0, last.$error ?? { detail: "The connection broke before the last document. Export again." });
    writer.take(text.slice(0, end));
    documents += last.$end.count;
    size += new Blob([text]).size;
    // The node hides the statistics from a user whose reads are restricted by a row filter.
    isNarrowed ||= last.$end.stats.docs_examined === null;
    cursor = last.$end.cursor;
    onProgress(documents, size);
  } while (cursor !== null);
  return { documents, isNarrowed };
}

/** Writes documents as CSV (RFC 4180) for spreadsheets. A text that they would run as a formula gets an apostrophe. */

import { valuesByPath } from "./columns.js";
import { tagOf, write } from "./json.js";

/** With their wide forms, which spreadsheets in East Asia take for the same. `raftdoc export` has the same rules. */
const SIGN = "[-=+@\\uff0d\\uff1d\\uff0b\\uff20]";
const LIKE_FORMULA = new RegExp(`^'*(?:[\\t\\r\\n]|[ \\t\\r\\n]*${SIGN})`);
/** A spreadsheet may split at several separators, and would find a formula behind one. */
const NEEDS_QUOTES = new RegExp(`^$|^\\\\\\.$|[,"\\r\\n]|[;\\t] *${SIGN}`);
const PLAIN_TAGS = ["$date", "$numberDecimal", "$oid", "$numberDouble", "$numberLong"];
/** No spreadsheet has more. */
const COLUMNS_MAX = 16_384;

/** Takes documents one by one. A later one may add a column, so the lines are put together at the end. */
export class CsvWriter {
  constructor() {
    /** @type {Map<string, number>} */
    this.columns = new Map();
    /** @type {{text: string, width: number}[]} */
    this.rows = [];
  }

  /** @param {Map<string, any>} document */
  add(document) {
    /** @type {string[]} */
    const cells = [];
    for (const [path, value] of valuesByPath(document)) {
      const column = this.columns.get(path) ?? this.columns.size;
      if (column === COLUMNS_MAX) throw new Error(`The documents have more than ${COLUMNS_MAX} fields. Export them as NDJSON.`);
      if (column in cells) throw new Error(`Two columns would be called ${path}, because a field has a dot in its name. Export NDJSON.`);
      this.columns.set(path, column);
      cells[column] = cell(value);
    }
    this.rows.push({ text: cells.join(","), width: Math.max(1, cells.length) });
  }

  /** The file. Without its byte order mark, Excel would not read it as UTF-8. */
  blob() {
    const names = this.columns.size ? [...this.columns.keys()] : ["_id"];
    // Most readers skip an empty line.
    const lines = this.rows.map(({ text, width }) => `${text + ",".repeat(names.length - width) || '""'}\r\n`);
    return new Blob([`\ufeff${names.map(cell).join(",")}\r\n`, ...lines], { type: "text/csv" });
  }
}

/** @param {any} value */
function cell(value) {
  if (value === null) return "";
  const text = typeof value !== "string" ? plainText(value) : LIKE_FORMULA.test(value) ? `'${value}` : value;
  return NEEDS_QUOTES.test(text) ? `"${text.replaceAll('"', '""')}"` : text;
}

/** Dates, numbers and ObjectIds without their tags; all else as JSON. @param {any} value */
function plainText(value) {
  const tag = tagOf(value);
  const content = tag && PLAIN_TAGS.includes(tag) ? value.get(tag) : null;
  // A pipeline can put any text under the name of a tag.
  return typeof content === "string" && /^-?\w[\w.:+-]*$/.test(content) ? content : write(value);
}

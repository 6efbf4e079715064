/** Lists the documents of a collection as a table or as JSON, filtered and sorted, with one document open in a side panel. */

import * as api from "../../core/api.js";
import * as store from "../../core/store.js";
import { previewValue, shortId, tableCell } from "../../core/cells.js";
import { h, show } from "../../core/dom.js";
import { count } from "../../core/format.js";
import { idText, parse, pretty, write } from "../../core/json.js";
import { link, replaceAddress } from "../../core/router.js";
import { notify, notifyProblem, problemBox } from "../../widgets/dialog.js";
import { VirtualTable } from "../../widgets/endless.js";
import { FilterField } from "../../widgets/filter-field.js";
import { highlightJson } from "../../widgets/json-text.js";
import { openMenu } from "../../widgets/menu.js";
import { DocumentPanel } from "./document.js";
import { exportDocuments } from "./export.js";
import { acceptFiles, chooseFile } from "./import.js";
import { undoDelete } from "./undo.js";

/** @typedef {import("../../core/json.js").JsonObject} JsonObject */

/** Stop sampling fields after this many documents: later ones rarely add fields. */
const SAMPLED_DOCUMENTS_MAX = 1_000;
const COLUMNS_MAX = 12;
const COLUMN_MIN_CH = 7;
const COLUMN_MAX_CH = 34;
/** The time limit for counting the matching documents. If it expires, the page shows the number of loaded rows instead. */
const COUNT_TIMEOUT_MS = 1_000;

/**
 * @param {HTMLElement} view
 * @param {AbortSignal} signal
 * @param {import("./collection.js").Namespace} namespace
 * @param {import("../../core/router.js").Address} address
 */
export async function openDocuments(view, signal, namespace, address) {
  const list = new DocumentList(view, signal, namespace, address.query);
  await list.open(address.query);
}

class DocumentList {
  /**
   * @param {HTMLElement} view
   * @param {AbortSignal} signal
   * @param {import("./collection.js").Namespace} namespace
   * @param {Record<string, string>} query
   */
  constructor(view, signal, namespace, query) {
    this.signal = signal;
    this.namespace = namespace;
    this.sort = /** @type {Map<string, number>} */ (query.sort ? parse(query.sort) : new Map());
    this.isJson = query.view === "json";
    /** @type {string[] | null} */
    this.columns = query.columns ? parse(query.columns) : null;
    /** @type {Map<string, any>} */
    this.filter = new Map();
    /** @type {string | null} the id of the open document, as JSON */
    this.shownId = null;
    this.errorBox = h("div", { role: "alert" });
    this.found = h("span", { class: "muted found", "aria-live": "polite" });
    this.empty = h("div", { class: "empty" });
    this.empty.hidden = true;
    this.field = new FilterField({ run: () => this.search() });
    this.fields = this.field.fields;
    this.grid = new VirtualTable({
      label: `Documents of ${namespace.name}`,
      signal,
      onProblem: (error) => this.errorBox.replaceChildren(problemBox(error)),
      onCount: (seen) => this.drawMatchCount(seen),
    });
    this.panel = new DocumentPanel({
      namespace,
      signal,
      onChange: (change) => this.onDocumentChanged(change),
      onClose: () => {
        this.split.classList.remove("has-panel");
        this.shownId = null;
        this.highlightOpenRow();
        this.updateAddress();
        this.grid.element.focus();
      },
    });
    this.jsonButton = h("button", { type: "button", onclick: () => this.setView(true) }, "JSON");
    this.tableButton = h("button", { type: "button", onclick: () => this.setView(false) }, "Table");
    this.columnsButton = h("button", { type: "button", onclick: () => this.chooseColumns() }, "Columns");
    this.split = h("div", { class: "split" }, h("div", { class: "split-list" }, this.errorBox, this.empty, this.grid.element), this.panel.element);
    const runButton = h("button", { type: "button", class: "wide-only", onclick: () => this.field.submit() }, "Find");
    view.replaceChildren(
      h(
        "div",
        { class: "tools" },
        this.field.element,
        runButton,
        h("div", { class: "switch", role: "group", "aria-label": "Show as" }, this.tableButton, this.jsonButton),
        this.columnsButton,
        this.found,
      ),
      this.split,
    );
    this.drawActions();
    this.grid.element.addEventListener("keydown", (event) => this.onKeyDown(event));
    acceptFiles(view, namespace, signal, () => this.refresh());
  }

  /** @param {Record<string, string>} query */
  async open(query) {
    // Without a filter, the first page serves as the sample.
    if (query.filter) await this.field.restore(query, this.namespace.database, this.namespace.name, this.signal);
    await this.search();
    if (query.id) this.show(parse(query.id));
  }

  drawActions() {
    const { namespace } = this;
    const more = h("button", { type: "button", "aria-haspopup": "menu", onclick: () => openMenu(more, this.moreActions()) }, "More");
    namespace.actions.replaceChildren(
      ...this.fileActions().map(({ label, run }) => h("button", { type: "button", class: "wide-only", onclick: run }, label)),
      more,
      h("button", { type: "button", class: "main", onclick: () => this.create() }, "New document"),
    );
  }

  fileActions() {
    const { namespace } = this;
    return [
      { label: "Import", run: () => chooseFile(namespace, () => this.refresh()) },
      { label: "Export", run: () => this.export("ndjson") },
    ];
  }

  moreActions() {
    const { namespace } = this;
    const deleted = store.get().deleted.filter((each) => each.database === namespace.database && each.collection === namespace.name);
    return [
      { label: "Refresh", run: () => this.refresh() },
      // On a small screen, these actions have no buttons of their own.
      ...this.fileActions(),
      { label: "Export as CSV", run: () => this.export("csv") },
      { label: "Rename the collection…", run: () => namespace.rename() },
      { label: "Delete the collection…", run: () => namespace.drop().catch(notifyProblem) },
      ...deleted.map((each) => ({ label: `Bring back ${idText(each.id)}`, run: () => undoDelete(each).then(() => this.refresh(), notifyProblem) })),
    ];
  }

  /** Export what the input says, and show the same. @param {"ndjson" | "csv"} format */
  async export(format) {
    const applied = this.field.query.filter;
    if (!this.field.read()) return;
    if (applied !== this.field.text) await this.search();
    await exportDocuments(this.namespace.database, this.namespace.name, { filter: this.filter, sort: this.sort.size ? this.sort : undefined }, format);
  }

  // What is shown ------------------------------------------------------------------------------------

  async search() {
    const filter = this.field.read();
    if (!filter) return;
    this.filter = filter;
    this.updateAddress();
    await this.reload();
  }

  /** Reload the documents and the size of the collection. */
  refresh() {
    this.namespace.refreshSize().catch(notifyProblem);
    this.reload();
  }

  async reload() {
    this.errorBox.replaceChildren();
    this.total = null;
    this.found.replaceChildren();
    this.drawSwitch();
    const opening = this.grid.open(this.isJson ? { load: this.loadLines, draw: this.drawLine, isText: true } : { load: this.loadDocuments, draw: this.drawRow });
    const { signal } = this.grid.loading;
    await opening;
    if (signal.aborted) return;
    const isEmpty = this.grid.count === 0 && this.grid.isComplete;
    this.grid.element.hidden = isEmpty || (this.grid.count === 0 && this.errorBox.hasChildNodes());
    this.empty.hidden = !isEmpty;
    if (isEmpty) this.drawEmpty();
    this.countAll().catch(() => {
      // The count timed out or is not permitted, so the number of loaded rows stays on display.
    });
  }

  /** @param {string | null} cursor @param {number} limit @param {AbortSignal} signal */
  loadDocuments = async (cursor, limit, signal) => {
    const response = await this.fetchPage(cursor, limit, signal);
    const rows = /** @type {JsonObject[]} */ (response.get("documents"));
    const columnCount = this.shownColumns().length;
    if (cursor === null || this.fields.documentCount < SAMPLED_DOCUMENTS_MAX) this.fields.addDocuments(rows);
    if (cursor === null) this.drawHead();
    else if (this.shownColumns().length > columnCount && !signal.aborted) {
      // The rows get a cell for each new field, so the header needs a new column too.
      this.drawHead();
      this.grid.redraw();
    }
    return { rows, cursor: response.get("cursor") };
  };

  /**
   * Load a page for the JSON view, in which each row is one line of text.
   *
   * @param {string | null} cursor
   * @param {number} limit
   * @param {AbortSignal} signal
   */
  loadLines = async (cursor, limit, signal) => {
    const response = await this.fetchPage(cursor, limit, signal);
    const documents = /** @type {JsonObject[]} */ (response.get("documents"));
    if (cursor === null) {
      this.fields.addDocuments(documents);
      this.drawHead();
    }
    const rows = documents.flatMap((document) => pretty(document, 100).split("\n").map((text, index) => ({ document, text, isFirst: index === 0 })));
    return { rows, cursor: response.get("cursor") };
  };

  /** @param {string | null} cursor @param {number} limit @param {AbortSignal} signal */
  async fetchPage(cursor, limit, signal) {
    const body = { filter: this.filter.size ? this.filter : undefined, limit, cursor: cursor ?? undefined };
    const query = (/** @type {Map<string, number> | undefined} */ sort) => api.callExact("POST", api.collectionPath(this.namespace.database, this.namespace.name, "query"), { ...body, sort }, { signal });
    if (!this.sort.size) return query(undefined);
    return query(this.sort).catch(async (error) => {
      if (cursor !== null || ![400, 504].includes(error.status)) throw error;
      // Keep the table if only its order is impossible.
      const unsorted = await query(undefined);
      this.errorBox.replaceChildren(h("p", { class: "warn" }, `The documents are not sorted by ${[...this.sort.keys()].join(", ")}.`), problemBox(error));
      this.sort = new Map();
      this.updateAddress();
      return unsorted;
    });
  }

  /** @param {object} filter @returns {Promise<number>} */
  async countMatches(filter) {
    const path = api.collectionPath(this.namespace.database, this.namespace.name, "count");
    return (await api.call("POST", path, { filter, max_time_ms: COUNT_TIMEOUT_MS }, { signal: this.grid.loading.signal })).count;
  }

  async countAll() {
    this.total = await this.countMatches(this.filter);
    this.drawMatchCount({ count: this.grid.count, isComplete: this.grid.isComplete });
  }

  /** @param {{count: number, isComplete: boolean}} seen */
  drawMatchCount({ count: seen, isComplete }) {
    const rows = this.isJson ? null : `${count(seen)}${isComplete ? "" : " and more"}`;
    const total = this.total ?? null;
    show(this.found, total === null ? rows : `${count(total)} found`);
  }

  drawEmpty() {
    if (this.filter.size) {
      show(
        this.empty,
        h("h2", null, "Nothing matches"),
        h("p", null, "No document fits this filter."),
        h("button", { type: "button", onclick: () => this.clearFilter() }, "Show all documents"),
      );
    } else {
      show(
        this.empty,
        h("h2", null, "No documents yet"),
        h("p", null, "Write the first one, or drop a file here: NDJSON, JSON or CSV."),
        h("button", { type: "button", onclick: () => this.create() }, "New document"),
      );
    }
  }

  clearFilter() {
    this.field.input.value = "";
    this.field.submit();
  }

  /** Store the view's state in the address, so that it can be shared as a link. */
  updateAddress() {
    // After a navigation, the address belongs to the next page.
    if (this.signal.aborted) return;
    const { namespace } = this;
    replaceAddress(
      link("data", [namespace.database, namespace.name], {
        ...this.field.query,
        sort: this.sort.size ? write(this.sort) : "",
        view: this.isJson ? "json" : "",
        columns: this.columns && write(this.columns),
        id: this.shownId,
      }),
    );
  }

  // The table ----------------------------------------------------------------------------------------

  shownColumns() {
    return this.columns ?? this.fields.columns().slice(0, COLUMNS_MAX).map(({ path }) => path);
  }

  drawHead() {
    if (this.isJson) {
      this.grid.columns.replaceChildren();
      this.grid.head.replaceChildren();
      return;
    }
    const columns = this.shownColumns();
    this.grid.columns.replaceChildren(
      ...columns.map((path) => {
        const wanted = 3 + Math.max(path.length, this.fields.all.get(path)?.width ?? 0);
        return h("col", { style: { width: `${Math.min(COLUMN_MAX_CH, Math.max(COLUMN_MIN_CH, wanted))}ch` } });
      }),
      h("col"),
    );
    this.grid.head.replaceChildren(h("tr", null, columns.map((path) => this.headCell(path)), h("td")));
  }

  /** @param {string} path */
  headCell(path) {
    const direction = this.sort.get(path);
    const shown = direction === 1 ? "ascending" : direction === -1 ? "descending" : null;
    return h(
      "th",
      { scope: "col", "aria-sort": shown, class: ["number", "$numberDecimal"].includes(this.fields.typeAt(path) ?? "") ? "number" : null },
      h("button", { type: "button", class: "quiet", title: "Sort", onclick: () => this.sortBy(path) }, path, h("span", { "aria-hidden": "true" }, direction === 1 ? " ↑" : direction === -1 ? " ↓" : "")),
    );
  }

  /** @param {string} path */
  sortBy(path) {
    const direction = this.sort.get(path);
    // A sort would read the dot as a step into an object.
    if ((this.fields.all.get(path)?.depth ?? Infinity) < path.split(".").length) return notify(`The documents cannot be sorted by ${path}, because its name has a dot.`);
    if (!this.field.read()) return;
    this.sort = direction === -1 ? new Map() : new Map([[path, direction === 1 ? -1 : 1]]);
    this.search();
  }

  /** @param {JsonObject} document */
  drawRow = (document) => {
    const id = write(document.get("_id"));
    const columns = this.shownColumns();
    return h(
      "tr",
      { "data-id": id, "aria-selected": String(id === this.shownId), onclick: () => this.show(document.get("_id")) },
      columns.map((path, index) => (index === 0 ? this.firstCell(document, path) : tableCell(valueAt(document, path)))),
      h("td"),
    );
  };

  /** The first cell is a button, for the keyboard and for screen readers. @param {JsonObject} document @param {string} path */
  firstCell(document, path) {
    const value = valueAt(document, path);
    const text = value === undefined ? "–" : previewValue(value);
    return h("td", { class: "cell" }, h("button", { type: "button", class: "row-button", tabindex: "-1", "aria-label": path === "_id" ? text : null }, path === "_id" ? shortId(text) : text));
  }

  /** @param {{document: JsonObject, text: string, isFirst: boolean}} line */
  drawLine = ({ document, text, isFirst }) => {
    const id = write(document.get("_id"));
    return h(
      "tr",
      { class: isFirst ? "line-first" : "", "data-id": id, "aria-selected": String(id === this.shownId), onclick: () => this.show(document.get("_id")) },
      h("td", { class: "json" }, isFirst ? h("button", { type: "button", class: "row-button", tabindex: "-1", "aria-label": `Open ${id}` }, "{") : highlightJson(text)),
    );
  };

  /** @param {KeyboardEvent} event */
  onKeyDown(event) {
    if (event.target !== this.grid.element && !(event.target instanceof HTMLButtonElement && event.target.className === "row-button")) return;
    const step = /** @type {Record<string, number>} */ ({ ArrowDown: 1, ArrowUp: -1 })[event.key];
    if (!step) return;
    event.preventDefault();
    const rows = [...this.grid.body.rows].filter((row) => row.querySelector(".row-button"));
    const at = rows.findIndex((row) => row.contains(document.activeElement));
    const next = rows[at < 0 ? rows.findIndex((row) => row.offsetTop >= this.grid.element.scrollTop) : at + step];
    const button = /** @type {HTMLElement | null} */ (next?.querySelector(".row-button"));
    button?.focus({ preventScroll: true });
    next?.scrollIntoView({ block: "nearest" });
  }

  drawSwitch() {
    this.tableButton.setAttribute("aria-pressed", String(!this.isJson));
    this.jsonButton.setAttribute("aria-pressed", String(this.isJson));
    this.columnsButton.hidden = this.isJson;
  }

  /** @param {boolean} isJson */
  setView(isJson) {
    if (!this.field.read()) return;
    this.isJson = isJson;
    this.search();
  }

  chooseColumns() {
    const shown = this.shownColumns();
    const paths = [...new Set([...shown, ...this.fields.all.keys()])];
    openMenu(
      this.columnsButton,
      paths.map((path) => ({
        label: path,
        isChecked: shown.includes(path),
        run: () => {
          const now = this.shownColumns();
          this.columns = now.includes(path) ? now.filter((each) => each !== path) : [...now, path];
          if (!this.columns.length) this.columns = null;
          this.updateAddress();
          this.drawHead();
          this.grid.redraw();
        },
      })),
    );
  }

  // One document ---------------------------------------------------------------------------------------

  /** @param {any} id */
  async show(id) {
    if (!(await this.panel.mayLeave())) return;
    this.split.classList.add("has-panel");
    this.shownId = write(id);
    this.highlightOpenRow();
    this.updateAddress();
    await this.panel.open(id);
  }

  async create() {
    if (!(await this.panel.mayLeave())) return;
    this.split.classList.add("has-panel");
    this.shownId = null;
    this.highlightOpenRow();
    this.panel.create();
  }

  /** Apply a change made in the panel to the list, keeping the scroll position. @param {import("./document.js").Change} change */
  onDocumentChanged({ id, document, isNew }) {
    this.namespace.refreshSize().catch(notifyProblem);
    const text = write(id);
    // Undo can restore a document other than the open one.
    if (document && this.panel.etag && this.panel.id === id) this.shownId = text;
    if (isNew || this.isJson) this.reload();
    else {
      this.updateRow(id, document).catch(() => {
        // As in `reload`.
      });
    }
    this.updateAddress();
  }

  /** Show the new version of a document, or remove its row if it is deleted or no longer matches. @param {any} id @param {JsonObject | null} document */
  async updateRow(id, document) {
    const { signal } = this.grid.loading;
    const isRow = (/** @type {any} */ row) => write(row.get("_id")) === write(id);
    // Clear the total until the new count arrives, because the old count could contradict the rows.
    this.total = null;
    this.grid.replace(isRow, document);
    const isInDoubt = document && this.filter.size > 0;
    if (isInDoubt && !(await this.countMatches({ $and: [this.filter, { _id: { $eq: id } }] }))) this.grid.replace(isRow, null);
    await this.countAll();
    // Reload if the rows and the count disagree: the change may have made a document match the filter again.
    if (isInDoubt && !signal.aborted && this.grid.isComplete && this.total !== this.grid.count) await this.reload();
  }

  highlightOpenRow() {
    for (const row of this.grid.body.rows) row.setAttribute("aria-selected", String(row.dataset.id === this.shownId));
  }
}

/**
 * Return the value at a path. If the path crosses an array, return the values from its elements.
 *
 * @param {any} value
 * @param {string} path
 * @returns {any}
 */
function valueAt(value, path) {
  if (value instanceof Map && value.has(path)) return value.get(path);
  const [first, ...rest] = path.split(".");
  if (Array.isArray(value)) {
    const found = value.map((each) => valueAt(each, path)).filter((each) => each !== undefined);
    return found.length ? found : undefined;
  }
  if (!(value instanceof Map) || !value.has(first)) return undefined;
  return rest.length ? valueAt(value.get(first), rest.join(".")) : value.get(first);
}

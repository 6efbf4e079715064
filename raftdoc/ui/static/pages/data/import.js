/** Imports a dropped or selected file into a collection. The node parses the file, once for each preview and once to write it. */

import * as api from "../../core/api.js";
import { shellQuote } from "../../core/copy.js";
import { h, show, uniqueId } from "../../core/dom.js";
import { Fields } from "../../core/fields.js";
import { count, pluralize } from "../../core/format.js";
import { closeOnLeave, notify, notifyProblem, openDialog, problemBox } from "../../widgets/dialog.js";
import { jsonView } from "../../widgets/json-text.js";
import { checkCollectionExists } from "./presence.js";

/** The choices of `--type`. */
const TYPES = ["text", "number", "decimal", "boolean", "date", "json", "auto"];
/** The column type that yields each type of a stored value. @type {Record<string, string>} */
const COLUMN_TYPES = { string: "text", number: "number", $numberDecimal: "decimal", boolean: "boolean", $date: "date", array: "json", object: "json" };
const SAMPLE_SIZE = 200;
/** Proving that no document has a field takes a scan. */
const SAMPLE_TIMEOUT_MS = 2_000;
const LINES_SHOWN = 10;
const FLOAT_NOTE = "The type number stores 1234.50 as the float 1234.5. Choose decimal for exact amounts, such as money.";

/** @typedef {{name: string, types: string[], example: any}} Column */
/** @typedef {{lines: number[], status: number, error: any}} Failure */

/**
 * @param {HTMLElement} view
 * @param {import("./collection.js").Namespace} namespace
 * @param {AbortSignal} signal
 * @param {() => void} done
 */
export function acceptFiles(view, namespace, signal, done) {
  const hasFile = (/** @type {DragEvent} */ event) => event.dataTransfer?.types.includes("Files") ?? false;
  addEventListener(
    "dragover",
    (event) => {
      if (!hasFile(event)) return;
      event.preventDefault();
      view.classList.add("drop-here");
    },
    { signal },
  );
  addEventListener("dragleave", (event) => event.relatedTarget === null && view.classList.remove("drop-here"), { signal });
  addEventListener(
    "drop",
    (event) => {
      view.classList.remove("drop-here");
      const [file, ...others] = event.dataTransfer?.files ?? [];
      if (!file) return;
      event.preventDefault();
      if (others.length) notify("Drop one file at a time: nothing was imported.");
      else openImportDialog(namespace, file, done).catch(notifyProblem);
    },
    { signal },
  );
}

/**
 * @param {import("./collection.js").Namespace} namespace
 * @param {() => void} done
 */
export function chooseFile(namespace, done) {
  const input = h("input", { type: "file" });
  input.onchange = () => input.files?.[0] && openImportDialog(namespace, input.files[0], done).catch(notifyProblem);
  input.click();
}

/**
 * Preview a file in a dialog, and import it if the user confirms.
 *
 * @param {import("./collection.js").Namespace} namespace
 * @param {File} file
 * @param {() => void} done
 */
async function openImportDialog(namespace, file, done) {
  /** The types that the columns have in the collection. @type {Map<string, string>} */
  let stored = new Map();
  /** The explicit types, by column name. @type {Map<string, string>} */
  const types = new Map();
  /** The types that the user has chosen. Unlike the adopted ones, they outlast a change of the options. @type {Map<string, string>} */
  const chosen = new Map();
  /** @type {Column[]} */
  let columns = [];
  let hasAdoptedTypes = false;
  let isWriting = false;
  let pending = new AbortController();
  const statusLine = h("p");
  const table = h("div", { class: "import-example" });
  const details = h("div", { class: "import-details" });
  const options = h("input", { id: uniqueId("options"), placeholder: "--id number --sheet Orders", spellcheck: "false", onchange: () => restart() });
  const replaces = h("input", { type: "checkbox", id: uniqueId("replaces") });
  const start = h("button", { type: "button", class: "main", onclick: () => write() }, "Import");
  const footer = h("footer", { class: "buttons" }, h("button", { type: "button", onclick: () => dialog.close() }, "Cancel"), start);
  const controls = h(
    "fieldset",
    { class: "import-details" },
    table,
    h("label", { class: "field", for: options.id }, h("span", null, "Options of raftdoc import"), options),
    h("label", { class: "check", for: replaces.id }, replaces, "Replace documents that have the same _id"),
  );

  /** @param {Record<string, boolean>} flags */
  const target = (flags) => {
    const given = parseOptions(options.value);
    const type = [...[...types].map(([name, type]) => `${name}:${type}`), given.type].filter(Boolean).join(",");
    return api.collectionPath(namespace.database, namespace.name, "import") + api.queryString({ name: file.name, infer: true, ...given, type, ...flags });
  };

  /** @param {string} name @param {string} type */
  const choose = (name, type) => {
    chosen.set(name, type);
    types.set(name, type);
    preview();
  };

  const drawColumns = () => {
    const rows = columns.map((column) => columnRow(column, types.get(column.name), stored.get(column.name), (type) => choose(column.name, type)));
    const head = h("tr", null, ["Column", "Type", "Example"].map((title) => h("th", { scope: "col" }, title)));
    show(table, rows.length > 0 && h("table", { class: "plain" }, h("thead", null, head), h("tbody", null, rows)));
    table.hidden = !rows.length;
  };

  /** @param {unknown} error */
  const showError = (error) => {
    const problem = error instanceof api.Problem ? error.problem : {};
    const answer = (/** @type {string} */ text) => h("button", { type: "button", onclick: () => ((options.value = `${options.value} ${text}`.trim()), preview()) }, text);
    const command = `raftdoc import ${namespace.database} ${shellQuote(namespace.name)} ${shellQuote(file.name)} --infer`;
    show(
      details,
      h("div", { role: "alert" }, problemBox(error)),
      problem.answers && h("div", { class: "buttons" }, problem.answers.map((/** @type {string[]} */ words) => answer(words.join(" ")))),
      problem.code === "too_large" && h("p", null, "Import larger files with ", h("code", null, command)),
    );
  };

  /** Give the columns the types that their fields have in the collection, as far as the cells allow. @param {() => Promise<any>} read */
  const adoptStoredTypes = async (read) => {
    let differing = columns.filter((column) => !chosen.has(column.name) && differs(column, stored.get(column.name)) && TYPES.includes(stored.get(column.name) ?? ""));
    while (differing.length) {
      for (const { name } of differing) types.set(name, stored.get(name) ?? "");
      try {
        return await read();
      } catch (error) {
        for (const { name } of differing) types.delete(name);
        if (!(error instanceof api.Problem) || error.status !== 400) throw error;
        const fitting = differing.filter(({ name }) => !error.message.includes(`column ${name}:`));
        differing = fitting.length < differing.length ? fitting : [];
      }
    }
    return null;
  };

  /** Read the file with new options, and with the chosen types of the columns that it still has. @param {() => Promise<any>} read */
  const keepChosenTypes = async (read) => {
    const readWithChosen = () => {
      for (const [name, type] of chosen) types.set(name, type);
      return read();
    };
    types.clear();
    const summary = await readWithChosen().catch((error) => {
      if (!chosen.size || error.status !== 400) throw error;
      return null;
    });
    if (!summary) types.clear();
    columns = (summary ?? (await read())).columns;
    const lost = [...chosen.keys()].filter((name) => !columns.some((column) => column.name === name));
    for (const name of lost) for (const map of [chosen, types]) map.delete(name);
    if (lost.length) notify(`With these options, there is no column ${lost.join(", ")}. Check the types again.`);
    return summary ?? readWithChosen();
  };

  const preview = async () => {
    pending.abort();
    const { signal } = (pending = new AbortController());
    const read = () => api.call("POST", target({ dry_run: true }), file, { type: "application/octet-stream", signal, exact: ["first", "example"] });
    start.disabled = true;
    statusLine.textContent = "Reading the file…";
    try {
      let summary = await (hasAdoptedTypes ? read() : keepChosenTypes(read));
      columns = summary.columns;
      if (!hasAdoptedTypes) {
        stored = await sampleTypes(namespace, columns.map(({ name }) => name), signal);
        summary = (await adoptStoredTypes(read)) ?? summary;
      }
      hasAdoptedTypes = true;
      columns = summary.columns;
      statusLine.textContent = `${pluralize(summary.documents, "document")} for ${namespace.name}.${columns.length ? "" : " The first one:"}`;
      const notes = [...summary.notes, ...(columns.some((column) => column.types.includes("number")) ? [FLOAT_NOTE] : [])];
      show(details, !columns.length && h("div", { class: "import-example" }, jsonView(summary.first)), list("muted", notes));
      start.disabled = false;
    } catch (error) {
      if (signal.aborted) return;
      statusLine.textContent = "This file cannot be imported yet.";
      showError(error);
    }
    drawColumns();
  };

  /** Other options may yield other columns. */
  const restart = () => {
    // A type in the options replaces the chosen one.
    for (const name of chosen.keys()) if (`,${parseOptions(options.value).type}`.includes(`,${name}:`)) chosen.delete(name);
    columns = [];
    hasAdoptedTypes = false;
    preview();
  };

  const write = async () => {
    const { signal } = pending;
    isWriting = controls.disabled = start.disabled = true;
    statusLine.textContent = "Importing…";
    try {
      const headers = await checkCollectionExists(namespace);
      const response = await api.send("POST", target({ upsert: replaces.checked }), { body: file, type: "application/octet-stream", headers, once: true, isPartial, signal });
      const result = await response.json();
      const violation = response.headers.get("Raftdoc-Violation");
      statusLine.textContent = describeResult(result);
      show(details, list("problem", result.failures.map(describeFailure)), violation && h("p", { class: "warn" }, `Written against the schema: ${violation}`));
    } catch (error) {
      if (signal.aborted) {
        notify("The import was stopped. Its documents may be there: look before you import them again.");
        return done();
      }
      showError(error);
      if (!(error instanceof api.Problem) || error.outcome === "not_applied") {
        statusLine.textContent = "Nothing was imported.";
        isWriting = controls.disabled = start.disabled = false;
        return;
      }
      statusLine.textContent = "The documents may be there, or some of them: look before you import them again.";
    }
    controls.remove();
    footer.replaceChildren(h("button", { type: "button", class: "main", onclick: () => dialog.close() }, "Done"));
    done();
  };

  const content = h("div", { class: "import-details" }, h("div", { role: "status" }, statusLine), details, controls, footer);
  const dialog = openDialog(`Import ${file.name}`, content, { isWide: true, onclose: () => pending.abort() });
  // Once the import has started, it continues even if the user navigates away.
  closeOnLeave(dialog, () => !isWriting);
  await preview();
}

/**
 * Return the most frequent type of each field in a sample of the collection, by path. The sample includes documents with
 * the wanted fields, even if the first documents lack them.
 *
 * @param {import("./collection.js").Namespace} namespace
 * @param {string[]} wanted
 * @param {AbortSignal} signal
 */
async function sampleTypes({ database, name }, wanted, signal) {
  const fields = new Fields();
  let unseen = wanted.filter((path) => path.split(".").every((step) => step && !step.startsWith("$")));
  let filter = {};
  try {
    for (;;) {
      const response = await api.callExact("POST", api.collectionPath(database, name, "query"), { filter, limit: SAMPLE_SIZE, max_time_ms: "$or" in filter ? SAMPLE_TIMEOUT_MS : undefined }, { signal });
      fields.addDocuments(response.get("documents"));
      const rest = unseen.filter((path) => !fields.typeAt(path));
      if (!rest.length || response.get("cursor") === null || ("$or" in filter && rest.length === unseen.length)) break;
      unseen = rest;
      filter = { $or: unseen.map((path) => ({ [path]: { $ne: null } })) };
    }
  } catch (error) {
    // An import needs neither the collection nor the right to read it, and the search for rare fields may fail.
    if (!(error instanceof api.Problem && ([403, 404].includes(error.status) || "$or" in filter))) throw error;
  }
  return new Map([...fields.all.keys()].map((path) => [path, COLUMN_TYPES[fields.typeAt(path) ?? ""] ?? fields.typeAt(path)]));
}

/** Return whether a column has values of another type than the collection. @param {Column} column @param {string | null} [storedType] */
function differs(column, storedType) {
  // A value such as an ObjectId has no column type of its own, but a cell can hold it as JSON.
  return Boolean(storedType) && column.types.some((type) => type !== storedType && !(type === "json" && storedType?.startsWith("$")));
}

/**
 * @param {Column} column
 * @param {string | undefined} explicitType
 * @param {string | undefined} storedType
 * @param {(type: string) => void} onChange
 */
function columnRow(column, explicitType, storedType, onChange) {
  const shown = explicitType ?? (column.types.length === 1 ? column.types[0] : "");
  const choices = TYPES.map((type) => h("option", { value: type, selected: type === shown }, type));
  const onchange = (/** @type {Event} */ event) => onChange(/** @type {HTMLSelectElement} */ (event.target).value);
  const select = h("select", { "aria-label": `Type of ${column.name}`, onchange }, h("option", { hidden: true, selected: !shown }, column.types.join(", ") || "empty"), choices);
  const warning = differs(column, storedType) && h("span", { class: "warn" }, ` The collection has ${storedType} here.`);
  return h("tr", null, h("th", { scope: "row" }, column.name), h("td", null, select, warning), h("td", null, jsonView(column.example)));
}

/**
 * Convert options such as `--sheet "Q1 orders" --short-rows` to query parameters.
 *
 * @param {string} text
 * @returns {Record<string, string>}
 */
function parseOptions(text) {
  const options = ` ${text}`.split(/\s+--/).map((option) => option.trim()).filter(Boolean);
  return Object.fromEntries(
    options.map((option) => {
      const [name] = option.split(/[\s=]/);
      return [name.replaceAll("-", "_"), option.slice(name.length + 1).trim().replace(/^(["'])(.*)\1$/, "$2") || "true"];
    }),
  );
}

/**
 * Return whether some lines failed and all undecided ones can be retried. After a 401, the retry prompts for a login.
 *
 * @param {string} text the response body
 */
function isPartial(text) {
  /** @type {Failure[]} */
  const undecided = JSON.parse(text).failures.filter(api.isUndecided);
  return undecided.length > 0 && undecided.every((failure) => failure.error.retryable || failure.status === 401);
}

/** @param {{created: number, replaced: number, failures: Failure[]}} result */
function describeResult({ created, replaced, failures }) {
  const unknown = failures.filter(api.isUndecided).flatMap(({ lines }) => lines).length;
  const failed = failures.flatMap(({ lines }) => lines).length - unknown;
  return [`${pluralize(created, "document")} created`, replaced && `${count(replaced)} replaced`, unknown && `${count(unknown)} may be there`, failed && `${count(failed)} not written`].filter(Boolean).join(", ");
}

/** @param {Failure} failure */
function describeFailure({ lines, error }) {
  const others = lines.length > 1 ? ` Likewise ${lines.length > 2 ? "lines" : "line"} ${lines.slice(1, LINES_SHOWN).join(", ")}${lines.length > LINES_SHOWN ? ", …" : "."}` : "";
  return `Line ${lines[0]}: ${error.detail ?? error.title}.${others}`;
}

/** @param {string} className @param {string[]} texts */
function list(className, texts) {
  return texts.length > 0 && h("ul", { class: className }, texts.map((text) => h("li", null, text)));
}

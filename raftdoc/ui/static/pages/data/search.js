/** The Search tab: full-text, vector and geospatial search with one of the collection's search indexes. */

import * as api from "../../core/api.js";
import { previewValue } from "../../core/cells.js";
import { h } from "../../core/dom.js";
import { write } from "../../core/json.js";
import { link, replaceAddress } from "../../core/router.js";
import { problemBox } from "../../widgets/dialog.js";

const SHOWN_MAX = 20;

/**
 * @typedef {object} SearchMode how to search a field of an index
 * @property {string} asks the placeholder of the input
 * @property {string} measure the column title of the score or distance that orders the results
 * @property {string} meta the `$meta` name of that score or distance
 * @property {(text: string, path: string, index: string) => object[]} stages
 */

/** @type {Record<string, SearchMode>} keyed by the index type of the field */
const SEARCH_MODES = {
  text: {
    asks: "Words",
    measure: "Score",
    meta: "textScore",
    stages: (text) => [{ $match: { $text: { $search: text } } }, { $sort: { score: { $meta: "textScore" } } }],
  },
  search: {
    asks: "Words, also misspelt",
    measure: "Score",
    meta: "searchScore",
    stages: (query, _, index) => [{ $search: { index, text: { query, path: { wildcard: "*" }, fuzzy: { maxEdits: 1 } } } }],
  },
  vector: {
    asks: "Numbers of a vector",
    measure: "Score",
    meta: "vectorSearchScore",
    stages: (text, path, index) => [{ $vectorSearch: { index, path, queryVector: readNumbers(text), limit: SHOWN_MAX } }],
  },
  "2dsphere": {
    asks: "Longitude, latitude",
    measure: "Metres",
    meta: "geoNearDistance",
    stages: (text, key) => [{ $geoNear: { key, near: { type: "Point", coordinates: readNumbers(text) } } }],
  },
  "2d": {
    asks: "x, y",
    measure: "Distance",
    meta: "geoNearDistance",
    stages: (text, key) => [{ $geoNear: { key, near: readNumbers(text) } }],
  },
};

/**
 * @param {HTMLElement} view
 * @param {AbortSignal} signal
 * @param {import("./collection.js").Namespace} namespace
 * @param {import("../../core/router.js").Address} address
 */
export async function openSearch(view, signal, namespace, { query }) {
  const { database, name } = namespace;
  const { indexes } = await api.get(api.collectionPath(database, name, "indexes"), { signal, exact: ["fields"] });
  const choices = choicesOf(indexes);
  if (!choices.length) {
    const create = h("a", { href: link("data", [database, name], { tab: "indexes" }) }, "Create one");
    view.replaceChildren(h("div", { class: "empty" }, h("p", null, "A search needs an index of words, vectors or shapes."), create));
    return;
  }
  const chooser = h("select", { "aria-label": "Index", onchange: () => chosen() }, choices.map(({ label }) => h("option", { selected: label === query.index }, label)));
  const input = h("input", { type: "search", value: query.for, "aria-label": "Search for", required: true, autocapitalize: "none", spellcheck: "false" });
  const results = h("div", { "aria-live": "polite" });
  let searchCount = 0;
  const chosen = () => {
    searchCount += 1;
    input.placeholder = choices[chooser.selectedIndex].way.asks;
    results.replaceChildren();
  };
  /** @param {Event} [event] */
  const search = async (event) => {
    event?.preventDefault();
    replaceAddress(link("data", [database, name], { tab: "search", index: choices[chooser.selectedIndex].label, for: input.value }));
    const number = ++searchCount;
    const shown = await runSearch(namespace, choices[chooser.selectedIndex], input.value, signal).catch(problemBox);
    // Ignore the response if a newer search has started.
    if (number === searchCount) results.replaceChildren(shown);
  };
  chosen();
  view.replaceChildren(h("form", { class: "tools", onsubmit: search }, chooser, input, h("button", { type: "submit", class: "main" }, "Search")), results);
  if (choices.some(({ label }) => label === query.index) && query.for) await search();
}

/** @typedef {{label: string, index: string, path: string, way: SearchMode}} Choice */

/**
 * Return one choice for each full-text index, and one for each vector or geospatial field.
 *
 * @param {any[]} indexes
 * @returns {Choice[]}
 */
function choicesOf(indexes) {
  return indexes.flatMap(({ name, fields }) => {
    const searched = [...fields].filter(([, kind]) => kind in SEARCH_MODES);
    const distinct = searched.some(([, kind]) => kind === "text" || kind === "search") ? searched.slice(0, 1) : searched;
    return distinct.map(([path, kind]) => ({ label: distinct.length > 1 ? `${name}: ${path}` : name, index: name, path, way: SEARCH_MODES[kind] }));
  });
}

/**
 * @param {import("./collection.js").Namespace} namespace
 * @param {Choice} choice
 * @param {string} text
 * @param {AbortSignal} signal
 */
async function runSearch({ database, name }, { index, path, way }, text, signal) {
  const pipeline = [...way.stages(text, path, index), { $limit: SHOWN_MAX }, { $project: { measure: { $meta: way.meta }, document: "$$ROOT" } }];
  const response = await api.callExact("POST", api.collectionPath(database, name, "aggregate"), { pipeline }, { signal });
  /** @type {import("../../core/json.js").JsonObject[]} */
  const hits = response.get("documents");
  if (!hits.length) return h("div", { class: "empty" }, h("h2", null, "Nothing matches"));
  const rows = hits.map((hit) =>
    h(
      "tr",
      null,
      h("td", null, h("a", { href: link("data", [database, name], { id: write(hit.get("_id")) }) }, previewValue(hit.get("_id")))),
      h("td", { class: "number" }, Number(hit.get("measure")).toLocaleString("en", { maximumFractionDigits: 3 })),
      h("td", null, previewValue(new Map([...hit.get("document")].filter(([field]) => field !== "_id")))),
    ),
  );
  const head = h("tr", null, h("th", { scope: "col" }, "_id"), h("th", { scope: "col", class: "number" }, way.measure), h("th", { scope: "col" }, "Document"));
  return h("div", { class: "scroll" }, h("table", { class: "plain" }, h("thead", null, head), h("tbody", null, rows)));
}

/** Parse numbers separated by commas or spaces, with optional brackets. @param {string} text */
function readNumbers(text) {
  return text.split(/[\s,[\]]+/).filter(Boolean).map((word) => {
    if (!Number.isFinite(Number(word))) throw new Error(`${word} is not a number. Write numbers such as 13.4, 52.5`);
    return Number(word);
  });
}

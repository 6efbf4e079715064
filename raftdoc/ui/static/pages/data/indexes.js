/** The Indexes tab: lists, creates and deletes the indexes of a collection, and shows their build progress. */

import * as api from "../../core/api.js";
import { h, show, uniqueId } from "../../core/dom.js";
import { ago, bytes, count } from "../../core/format.js";
import { write } from "../../core/json.js";
import { readNames } from "../../core/names.js";
import { confirm, notifyProblem, openForm } from "../../widgets/dialog.js";
import { checkCollectionExists } from "./presence.js";

const POLL_MS = 2_000;

/** @type {Record<string, [string, string]>} the title of each kind of index, and the help for its fields */
const KINDS = {
  "": ["Values, for filters and sorts", "With commas between them; - before a field that descends. First the fields that you compare with one value, then those that you sort by."],
  text: ["Words, for $text", 'With commas between them. For all strings, write {"$**": 1}.'],
  search: ["Words and typing errors, for $search", 'With commas between them. For all fields, write {"$**": 1}.'],
  vector: ["Vectors", "The field with the array of numbers."],
  "2dsphere": ["Shapes on the Earth", "The field with GeoJSON, or with longitude and latitude."],
  "2d": ["Points in a plane", "The field with two numbers, each from -180 to 180."],
};

/**
 * @param {HTMLElement} view
 * @param {AbortSignal} signal
 * @param {import("./collection.js").Namespace} namespace
 */
export async function openIndexes(view, signal, namespace) {
  const path = api.collectionPath(namespace.database, namespace.name, "indexes");
  /** @type {any[]} */
  let indexes = [];
  /** @type {Map<string, any>} */
  let uses = new Map();
  const draw = () => show(view, indexContent(indexes, uses, namespace, () => refresh().catch(notifyProblem)));
  const refresh = async () => {
    indexes = (await api.get(path, { signal, exact: ["fields", "partial", "projection"] })).indexes;
    draw();
  };
  await api.loadAndPoll(POLL_MS, signal, refresh);
  api
    .get(`/v1/diagnostics/indexes${api.queryString({ database: namespace.database })}`, { signal })
    .then(({ indexes: all }) => {
      uses = new Map(all.filter((/** @type {any} */ each) => each.collection === namespace.name).map((/** @type {any} */ each) => [each.name, each]));
      draw();
    })
    .catch(() => {
      // Usage counts need permission to monitor the cluster. Without it, they are omitted.
    });
}

/**
 * @param {any[]} indexes
 * @param {Map<string, any>} uses
 * @param {import("./collection.js").Namespace} namespace
 * @param {() => void} changed
 */
function indexContent(indexes, uses, namespace, changed) {
  const create = h("button", { type: "button", class: "main", onclick: () => openNewIndexForm(namespace, changed) }, "New index");
  if (!indexes.length) {
    return h("div", { class: "empty" }, h("p", null, "No index yet: documents are found fast by their _id only. An index makes filters and sorts by other fields fast, and costs every write a little."), create);
  }
  const hasUses = uses.size > 0;
  const hasSizes = hasUses || indexes.some((index) => index.derived);
  return [
    h("div", { class: "buttons tools" }, create),
    h(
      "div",
      { class: "scroll" },
      h(
        "table",
        { class: "plain" },
        h("thead", null, h("tr", null, ["Index", "Fields", "State"].map((title) => h("th", { scope: "col" }, title)), h("th", { scope: "col", class: "number" }, "Entries"), hasSizes && h("th", { scope: "col", class: "number" }, "Size"), hasUses && h("th", { scope: "col" }, "Last used"), h("td"))),
        h("tbody", null, indexes.map((index) => indexRow(index, hasUses ? uses.get(index.name) : null, { hasSizes, hasUses }, namespace, changed))),
      ),
    ),
  ];
}

/**
 * @param {any} index
 * @param {any} use
 * @param {{hasSizes: boolean, hasUses: boolean}} columns
 * @param {import("./collection.js").Namespace} namespace
 * @param {() => void} changed
 */
function indexRow(index, use, { hasSizes, hasUses }, namespace, changed) {
  const traits = [index.unique && "unique", index.prepare_unique && "no new duplicates", index.sparse && "sparse", index.hidden && "hidden", index.expire_after_s !== undefined && index.expire_after_s !== null && `expires after ${count(index.expire_after_s)} s`].filter(Boolean);
  return h(
    "tr",
    { "data-key": index.name },
    h("td", null, index.name, traits.length > 0 && h("span", { class: "muted" }, ` ${traits.join(", ")}`), [index.partial, index.projection].map((part) => part && h("div", null, h("code", null, write(part))))),
    h("td", null, [...index.fields].map(([field, direction]) => `${field}${direction === -1 ? " ↓" : typeof direction === "string" ? ` (${direction})` : ""}`).join(", ")),
    h("td", null, index.state === "failed" ? h("span", { class: "bad" }, `failed: ${index.failure ?? ""}`) : stateOf(index)),
    h("td", { class: "number" }, count(index.derived ? null : index.entry_count)),
    hasSizes && h("td", { class: "number" }, bytes(index.derived?.bytes ?? use?.bytes)),
    hasUses && h("td", null, use?.last_used_ms ? `${ago(use.last_used_ms)}, ${count(use.use_count)} times` : h("span", { class: "muted" }, use?.since_ms ? `never in ${ago(use.since_ms).replace(" ago", "")}` : "–")),
    h("td", null, h("button", { type: "button", class: "quiet", "aria-label": `Delete ${index.name}`, onclick: () => dropIndex(index, namespace, changed) }, "Delete")),
  );
}

/**
 * @param {any} index
 * @param {import("./collection.js").Namespace} namespace
 * @param {() => void} changed
 */
async function dropIndex(index, namespace, changed) {
  const isSure = await confirm({ title: `Delete the index ${index.name}?`, text: h("p", null, dropConsequences(index) || "Queries that use it read more documents from then on."), action: "Delete the index" });
  if (!isSure) return;
  await api.change("DELETE", api.indexPath(namespace.database, namespace.name, index.name)).catch(notifyProblem);
  changed();
}

/** Render the state of an index that has not failed, including the backlog of a search index. @param {any} index */
function stateOf({ state, derived }) {
  if (derived?.failure) return h("span", { class: "bad" }, derived.failure);
  const invalid = derived?.left_out?.invalid;
  return [state, derived?.lag && `${count(derived.lag)} documents to index`, invalid && `invalid vectors left out: ${count(invalid)}`].filter(Boolean).join(", ");
}

/** Describe the side effects of dropping an index (uniqueness, expiry), or return "" if there are none. @param {any} index */
export function dropConsequences({ unique, expire_after_s: seconds }) {
  return [unique && "Documents with the same values can be written from then on.", typeof seconds === "number" && "Documents do not expire by it any more."].filter(Boolean).join(" ");
}

/**
 * Open the form for a new index.
 *
 * @param {import("./collection.js").Namespace} namespace
 * @param {() => void} done
 */
function openNewIndexForm(namespace, done) {
  const fields = h("input", { id: uniqueId("fields"), required: true, autofocus: true, autocapitalize: "none", spellcheck: "false" });
  const unique = h("input", { type: "checkbox", id: uniqueId("unique") });
  const expire = h("input", { id: uniqueId("expire"), type: "number", min: 0 });
  const dimensions = h("input", { id: uniqueId("dimensions"), type: "number", min: 1, placeholder: "384" });
  const similarity = h("select", { id: uniqueId("similarity") }, ["cosine", "dotProduct", "euclidean"].map((name) => h("option", null, name)));
  const kind = h("select", { id: uniqueId("kind"), onchange: () => draw() }, Object.entries(KINDS).map(([value, [title]]) => h("option", { value }, title)));
  const help = h("small");
  const ofValues = [
    h("label", { class: "check", for: unique.id }, unique, "No two documents may have the same values"),
    h("label", { class: "field", for: expire.id }, "Delete documents after (seconds)", expire, h("small", null, "Only for an index on one date; leave it empty to keep all documents.")),
  ];
  const ofVectors = [h("label", { class: "field", for: dimensions.id }, "Numbers in a vector", dimensions), h("label", { class: "field", for: similarity.id }, "Similarity", similarity)];
  const draw = () => {
    help.textContent = KINDS[kind.value][1];
    fields.placeholder = kind.value ? "" : "customer, -created";
    for (const label of ofValues) label.hidden = kind.value !== "";
    dimensions.required = kind.value === "vector";
    for (const label of ofVectors) label.hidden = !dimensions.required;
  };
  draw();
  openForm({
    title: `New index for ${namespace.name}`,
    action: "Create",
    content: [h("label", { class: "field", for: kind.id }, "Kind", kind), h("label", { class: "field", for: fields.id }, "Fields", fields, help), ...ofValues, ...ofVectors],
    submit: async () => {
      const names = readNames(fields.value, -1);
      const each = (/** @type {any} */ value) => new Map([...names.keys()].map((path) => [path, value]));
      const body = kind.value
        ? { fields: each(kind.value), vectors: kind.value === "vector" ? each({ dimensions: Number(dimensions.value), similarity: similarity.value }) : undefined }
        : { fields: names, unique: unique.checked || undefined, expire_after_s: expire.value ? Number(expire.value) : undefined };
      const headers = await checkCollectionExists(namespace);
      await api.change("POST", api.collectionPath(namespace.database, namespace.name, "indexes"), body, { headers });
      done();
    },
  });
}


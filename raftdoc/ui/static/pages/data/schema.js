/** The JSON Schema of a collection, and the documents that violate it. */

import * as api from "../../core/api.js";
import { h, uniqueId } from "../../core/dom.js";
import { count, pluralize } from "../../core/format.js";
import { idText, parse, pretty, write } from "../../core/json.js";
import { link, NOT_SAVED, setUnsavedCheck } from "../../core/router.js";
import { suggestSchema } from "../../core/suggest-schema.js";
import { actionProblemBox, confirm, notify, problemBox } from "../../widgets/dialog.js";
import { JsonField } from "../../widgets/json-text.js";

const SAMPLE_SIZE = 500;
const VIOLATIONS_MAX = 200;
const IN_FLIGHT_WARNING = { title: "Leave before the answer?", text: "The schema may have been saved: check it later." };

/**
 * @param {HTMLElement} view
 * @param {AbortSignal} signal
 * @param {import("./collection.js").Namespace} namespace
 */
export async function openSchema(view, signal, namespace) {
  const path = api.collectionPath(namespace.database, namespace.name);
  const stored = await api.callExact("GET", path, undefined, { signal });
  const options = stored.get("options");
  let known = describeSchema(options);
  const schema = options.get("schema") ?? null;
  const errorBox = h("div", { role: "alert" });
  const field = new JsonField({ label: "JSON Schema", text: schema === null ? "" : pretty(schema), rows: 18, onsubmit: () => form.requestSubmit() });
  const warns = h("input", { type: "checkbox", id: uniqueId("warns"), checked: options.get("on_violation") === "warn" });
  const violations = h("section", { class: "part" });
  const save = h("button", { class: "main" }, "Save the schema");
  const typed = () => `${warns.checked} ${field.text}`;
  let saved = typed();
  setUnsavedCheck(() => (save.disabled ? IN_FLIGHT_WARNING : typed() !== saved && NOT_SAVED));
  signal.addEventListener("abort", () => setUnsavedCheck(null));
  const suggest = async () => {
    const response = await api.callExact("POST", `${path}/query`, { limit: SAMPLE_SIZE }, { signal });
    const documents = response.get("documents");
    if (!documents.length) return notify("There are no documents to learn from.");
    const mayReplace = typed() === saved || (await confirm({ title: "Replace your text?", text: h("p", null, NOT_SAVED.text), action: "Replace" }));
    if (mayReplace) field.text = pretty(suggestSchema(documents));
  };
  const form = h(
    "form",
    {
      class: "rules",
      onsubmit: async (/** @type {SubmitEvent} */ event) => {
        event.preventDefault();
        if (save.disabled) return;
        errorBox.replaceChildren();
        const read = field.text.trim() ? field.read() : { value: null };
        if (!read) return;
        const sent = typed();
        save.disabled = true;
        try {
          const options = read.value === null ? { schema: null } : { schema: read.value, on_violation: warns.checked ? "warn" : "refuse" };
          // The PATCH is unconditional, so a change between this check and the PATCH goes undetected.
          const present = describeSchema((await api.get(path, { signal, exact: ["options"] })).options);
          if (present !== known) {
            known = present;
            throw new Error(`The schema was changed meanwhile. Save again to replace it. It is now: ${present}`);
          }
          known = describeSchema((await api.change("PATCH", path, options, { signal, exact: ["options"] })).options);
          saved = sent;
          notify(read.value !== null ? "The schema applies to all writes from now on." : "The collection has no schema any more.");
          drawViolations(violations, signal, namespace, read.value !== null);
        } catch (error) {
          if (!signal.aborted) errorBox.replaceChildren(actionProblemBox(error));
        } finally {
          save.disabled = false;
        }
      },
    },
    h("p", { class: "muted" }, "Every document that is written must meet this JSON Schema. An empty field means no schema."),
    field.element,
    h("label", { class: "check", for: warns.id }, warns, "Only warn: write documents that violate the schema, and count them"),
    errorBox,
    h("div", { class: "buttons" }, save, h("button", { type: "button", onclick: () => suggest().catch((error) => errorBox.replaceChildren(problemBox(error))) }, "Suggest a schema from the documents")),
  );
  view.replaceChildren(form, violations);
  drawViolations(violations, signal, namespace, schema !== null);
}

/** Return a collection's schema and violation mode as a string. @param {Map<string, any>} options */
function describeSchema(options) {
  const schema = options.get("schema") ?? null;
  return schema === null ? "none" : write(schema) + (options.get("on_violation") === "warn" ? " (only warn)" : "");
}

/**
 * @param {HTMLElement} section
 * @param {AbortSignal} signal
 * @param {import("./collection.js").Namespace} namespace
 * @param {boolean} hasSchema
 */
function drawViolations(section, signal, namespace, hasSchema) {
  if (!hasSchema) {
    section.replaceChildren();
    return;
  }
  const list = h("div", { role: "status" });
  const check = async () => {
    button.disabled = true;
    try {
      await listViolations(list, signal, namespace);
    } catch (error) {
      if (!signal.aborted) list.replaceChildren(problemBox(error));
    } finally {
      button.disabled = false;
    }
  };
  const button = h("button", { type: "button", onclick: check }, "Check the documents that exist");
  section.replaceChildren(h("h2", null, "Older documents"), h("p", { class: "muted" }, "Documents from before the schema stay as they are."), h("div", { class: "buttons" }, button), list);
}

/**
 * @param {HTMLElement} list
 * @param {AbortSignal} signal
 * @param {import("./collection.js").Namespace} namespace
 */
async function listViolations(list, signal, namespace) {
  /** @type {Map<string, any>[]} */
  const found = [];
  let examined = 0;
  let cursor = null;
  // The total is hidden from a user whose reads are restricted by a row filter.
  const documents = () => (examined ? pluralize(examined, "document") : "documents that you may read");
  do {
    const path = api.collectionPath(namespace.database, namespace.name, "violations") + api.queryString({ cursor, limit: VIOLATIONS_MAX });
    const response = parse(await (await api.send("GET", path, { signal })).text());
    found.push(...response.get("violations"));
    examined += response.get("stats").get("docs_examined");
    cursor = response.get("cursor");
    list.textContent = `${documents()} checked…`;
  } while (cursor !== null && found.length < VIOLATIONS_MAX);
  if (!found.length) {
    list.textContent = `All ${documents()} meet the schema.`;
    return;
  }
  list.replaceChildren(
    h("p", null, `${count(found.length)}${cursor === null ? "" : " or more"} of ${documents()} violate the schema.`),
    h(
      "table",
      { class: "plain" },
      h("thead", null, h("tr", null, h("th", { scope: "col" }, "Document"), h("th", { scope: "col" }, "What is wrong"))),
      h(
        "tbody",
        null,
        found.map((each) => {
          const id = each.get("_id");
          return h("tr", null, h("td", null, h("a", { href: link("data", [namespace.database, namespace.name], { id: write(id) }) }, idText(id))), h("td", null, each.get("detail")));
        }),
      ),
    ),
  );
}

/** Runs a query with a filter, a sort and a projection, and shows its results and its plan. */

import * as api from "../../core/api.js";
import { h, show, uniqueId } from "../../core/dom.js";
import { pluralize } from "../../core/format.js";
import { dense, parse, write } from "../../core/json.js";
import { readNames, sortText } from "../../core/names.js";
import { link, replaceAddress } from "../../core/router.js";
import { problemBox } from "../../widgets/dialog.js";
import { FilterField } from "../../widgets/filter-field.js";
import { highlightJson } from "../../widgets/json-text.js";
import { planView } from "../../widgets/plan.js";
import { copyButton } from "./copy-button.js";
import { addToHistory } from "./history.js";

/**
 * @param {HTMLElement} view
 * @param {AbortSignal} signal
 * @param {{database: string, collection: string}} namespace
 * @param {import("../../core/router.js").Address} address
 */
export async function openFind(view, signal, namespace, address) {
  const path = (/** @type {string} */ operation) => api.collectionPath(namespace.database, namespace.collection, operation);
  const plan = h("section", { class: "part", "aria-label": "How it was run" });
  const results = h("section", { class: "part", "aria-label": "Results" });
  const filter = new FilterField({ run: () => run() });
  const sort = h("input", { id: uniqueId("sort"), placeholder: "-created, name", autocapitalize: "none", spellcheck: "false" });
  const chosen = h("input", { id: uniqueId("fields"), placeholder: "all", autocapitalize: "none", spellcheck: "false" });
  const limit = h("input", { id: uniqueId("limit"), type: "number", min: 1, max: 1000, value: address.query.limit ?? 20 });
  sort.value = address.query.sort ? sortText(parse(address.query.sort)) : "";
  chosen.value = address.query.fields ?? "";
  let running = new AbortController();

  /** Build the request body from the form. If the input is invalid, display the error and return null. */
  const body = () => {
    const read = filter.read();
    if (!read) return null;
    try {
      const order = readNames(sort.value, -1);
      const shown = readNames(chosen.value, 0);
      return new Map(
        /** @type {[string, any][]} */ ([
          ["filter", read],
          ...(order.size ? [["sort", order]] : []),
          ...(shown.size ? [["projection", shown]] : []),
          ["limit", Number(limit.value) || 20],
        ]),
      );
    } catch (error) {
      running.abort();
      results.replaceChildren(problemBox(error));
      plan.replaceChildren();
      return null;
    }
  };

  const run = async () => {
    const request = body();
    if (!request) return;
    running.abort();
    running = new AbortController();
    const now = AbortSignal.any([signal, running.signal]);
    const to = link("query", [namespace.database, namespace.collection], { ...filter.query, sort: request.has("sort") ? write(request.get("sort")) : "", fields: chosen.value, limit: limit.value });
    replaceAddress(to);
    show(results, h("p", { class: "muted", role: "status" }, "Asking…"));
    plan.replaceChildren();
    let errorArea = results;
    try {
      const response = await api.callExact("POST", path("query"), request, { signal: now });
      const documents = response.get("documents");
      filter.fields.addDocuments(documents);
      results.replaceChildren(resultsView(documents, response.get("cursor") !== null));
      addToHistory({ to, text: filter.text, place: `${namespace.database}/${namespace.collection}`, ms: Number(response.get("stats").get("time_ms")) });
      errorArea = plan;
      const explained = await api.call("POST", path("explain"), request, { signal: now, exact: ["index"] });
      plan.replaceChildren(h("h2", null, "How it was run"), planView(explained, namespace));
    } catch (error) {
      if (!now.aborted) errorArea.replaceChildren(problemBox(error));
    }
  };

  view.replaceChildren(
    h(
      "form",
      {
        class: "query-form",
        onsubmit: (/** @type {SubmitEvent} */ event) => {
          event.preventDefault();
          run();
        },
      },
      filter.element,
      h("label", { class: "field-inline", for: sort.id }, "Sort by", sort),
      h("label", { class: "field-inline", for: chosen.id }, "Fields", chosen),
      h("label", { class: "field-inline short", for: limit.id }, "At most", limit),
      h(
        "div",
        { class: "buttons" },
        h("button", { class: "main" }, "Run"),
        copyButton(() => {
          const request = body();
          return request && { ...namespace, body: request };
        }),
      ),
    ),
    h("div", { class: "query-answer" }, results, plan),
  );
  await filter.restore(address.query, namespace.database, namespace.collection, signal);
  await run();
}

/**
 * @param {any[]} documents
 * @param {boolean} hasMore
 */
function resultsView(documents, hasMore) {
  if (!documents.length) return h("p", { class: "muted" }, "No document matches.");
  return h(
    "div",
    null,
    h("h2", null, `${hasMore ? "The first " : ""}${pluralize(documents.length, "document")}`),
    h("div", { class: "results", tabindex: "0", role: "region", "aria-label": "Documents" }, documents.map((document) => h("pre", { class: "json" }, ...highlightJson(dense(document))))),
  );
}

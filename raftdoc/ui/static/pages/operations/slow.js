/** The slow log, grouped by query shape, with the likely cause and an index that would help. */

import * as api from "../../core/api.js";
import { h, show } from "../../core/dom.js";
import { ago, count, date, duration, pluralize } from "../../core/format.js";
import { write } from "../../core/json.js";
import { link } from "../../core/router.js";
import { groupByShape } from "../../core/shapes.js";
import { notify, openForm, problemBox } from "../../widgets/dialog.js";
import { isFullScan, planView } from "../../widgets/plan.js";
import { field, namespaceLink, operationLabel, refreshAfterChange, unreachableWarning } from "./common.js";

const POLL_MS = 5_000;
/** Suggest an index only if a query reads at least this many documents. */
const INDEX_ADVICE_DOCUMENTS_MIN = 100;
const EXPLAIN_FIELDS = ["filter", "collation", "sort", "projection", "limit", "skip", "hint", "pipeline"];

/**
 * @param {HTMLElement} view
 * @param {AbortSignal} signal
 */
export async function open(view, signal) {
  const refresh = async () => {
    const { slow_ms: slowMs, requests, unreachable } = await api.get("/v1/diagnostics/slow", { signal, exact: ["query"] });
    show(
      view,
      h(
        "div",
        { class: "tools" },
        h("p", { class: "muted" }, slowMs ? `Requests that took ${duration(slowMs)} or longer, grouped by shape. The shape with the highest total time comes first.` : "There is no slow log."),
        h("button", { type: "button", onclick: () => openThresholdForm(slowMs, refresh) }, slowMs ? "Change" : "Begin one"),
      ),
      unreachableWarning(unreachable),
      requests.length ? h("ul", { class: "slow" }, groupByShape(requests).map(row)) : h("p", { class: "empty" }, "No request was slow."),
    );
  };
  await api.loadAndPoll(POLL_MS, signal, refresh);
}

/** Render one query shape, with its slowest request as the example. @param {import("../../core/shapes.js").Group} group */
function row({ key, requests, slowest, totalMs }) {
  const { operation, query, plan, docs_examined: examined } = slowest;
  const isScan = plan && isFullScan(plan, examined ?? 0);
  const how = plan && (plan.access === "index" ? `read the index ${plan.index}` : isScan ? "read the whole collection" : plan.access === "scan" ? "read without an index" : "read a range of ids");
  const failed = requests.filter(({ status }) => status >= 400);
  const last = requests.reduce((one, other) => (other.started_ms > one.started_ms ? other : one));
  const isOne = requests.length === 1;
  return h(
    "li",
    { "data-key": key },
    h(
      "p",
      { class: "slow-head" },
      h("strong", null, duration(totalMs)),
      ` ${isOne ? "" : `${count(requests.length)} × `}${operationLabel(operation)} in `,
      namespaceLink(slowest),
      failed.length > 0 && h("span", { class: "bad" }, ` ${isOne ? "" : `${count(failed.length)} `}failed (${[...new Set(failed.map(({ status }) => status))].join(", ")})`),
      h(
        "span",
        { class: "muted", title: date(last.started_ms) },
        isOne ? "" : ` ${duration(totalMs / requests.length)} on average, ${duration(slowest.took_ms)} at most. The last one`,
        ` ${ago(last.started_ms)}${last.user ? ` by ${last.user}` : ""} on ${last.node}`,
      ),
    ),
    query && h("pre", { class: "slow-query" }, write(query)),
    how && h("p", { class: isScan ? "warn" : "muted" }, `${isOne ? "It" : "The slowest"} ${how}: ${pluralize(examined ?? 0, "document")}${plan.sort === "memory" ? ", sorted in memory" : ""}.`),
    slowest.scatter && h("p", { class: "warn" }, `All ${slowest.scatter.shards} shards were asked. ${slowest.scatter.advice}`),
    h("p", { class: "slow-advice" }, advice(slowest)),
    query && slowest.collection && !hasRedactedValues(query) && explainButtons(slowest),
  );
}

/**
 * Return advice based on the log entry alone. Finding the exact index means running the query again, and viewing this page
 * must not add load.
 *
 * @param {any} request
 */
function advice({ query, plan, docs_examined: examined }) {
  const waited = "The plots under Cluster show whether the node was busy, or its disk slow.";
  if (!query) return `The log has no query for it. ${waited}`;
  if (!plan) return "The log has no plan for it. Only another run shows which index helps.";
  if (examined < INDEX_ADVICE_DOCUMENTS_MIN) return `It read few documents, so it has probably waited. ${waited}`;
  const fields = fieldsOf(query.get("filter") ?? query.get("pipeline")?.[0]?.get?.("$match"));
  const sorted = plan.sort === "memory" ? fieldsOf(query.get("sort")) : [];
  const wanted = [...new Set([...fields, ...sorted])].join(", ");
  if (!wanted) return "No condition on a field narrows it, so an index cannot help. Add a filter or a limit.";
  if (plan.access !== "index") return `An index on ${wanted} may help.`;
  if (sorted.length || !plan.filter_is_in_ranges) return `That index serves only a part of the query. One on ${wanted} may help.`;
  return "The index fits, but many documents match. Add a limit, or narrow the filter.";
}

/** Return the fields that a filter or a sort refers to. @param {any} filter @returns {string[]} */
function fieldsOf(filter) {
  if (!(filter instanceof Map)) return [];
  return [...filter].flatMap(([name, value]) => (!name.startsWith("$") ? [name] : Array.isArray(value) ? value.flatMap(fieldsOf) : []));
}

/** Return whether values were redacted as `?`, in which case the query cannot be run again. @param {any} value @returns {boolean} */
function hasRedactedValues(value) {
  return value === "?" || ((value instanceof Map || Array.isArray(value)) && [...value.values()].some(hasRedactedValues));
}

/** @param {any} request */
function explainButtons({ database, collection, query }) {
  const foreign = [...query.keys()].filter((name) => !EXPLAIN_FIELDS.includes(name));
  if (foreign.length) return h("p", { class: "muted" }, `The page cannot run it again: only MongoDB clients can send ${foreign.join(" and ")}.`);
  const shown = h("div", { "data-own": true });
  const explain = async () => {
    shown.replaceChildren(h("p", { class: "muted" }, "Running it once more…"));
    try {
      const body = new Map([...query].filter(([name]) => EXPLAIN_FIELDS.includes(name)));
      shown.replaceChildren(planView(await api.call("POST", api.collectionPath(database, collection, "explain"), body, { exact: ["index"] }), { database, collection }));
    } catch (error) {
      shown.replaceChildren(problemBox(error));
    }
  };
  const asked = Object.fromEntries(["filter", "sort", "pipeline"].flatMap((name) => (query.has(name) ? [[name, write(query.get(name))]] : [])));
  return [
    h("div", { class: "buttons", "data-own": true }, h("button", { type: "button", onclick: explain }, "Why, and what helps"), h("a", { class: "button", href: link("query", [database, collection], asked) }, "Open it in Query")),
    shown,
  ];
}

/**
 * @param {number} slowMs
 * @param {() => Promise<void>} refresh
 */
function openThresholdForm(slowMs, refresh) {
  const input = h("input", { type: "number", min: 0, max: 600_000, required: true, value: slowMs || 100, autofocus: true });
  openForm({
    title: "When is a request slow?",
    action: "Set",
    content: field("Threshold in milliseconds", input, "On all nodes, until they start again: then the setting slow_ms counts. 0 ends the slow log."),
    submit: async () => {
      await api.call("PATCH", "/v1/diagnostics/slow", { slow_ms: Number(input.value) });
      notify(Number(input.value) ? `Requests are slow from ${count(Number(input.value))} ms on.` : "The slow log has ended.");
      await refreshAfterChange(refresh);
    },
  });
}

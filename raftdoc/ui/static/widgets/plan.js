/** Draws a query plan: how many entries each step examined, down to the results. */

import * as api from "../core/api.js";
import { h } from "../core/dom.js";
import { count, duration, pluralize } from "../core/format.js";
import { write } from "../core/json.js";
import { link } from "../core/router.js";
import { notify, notifyProblem } from "./dialog.js";

/** The number of examined documents per result that counts as wasteful. */
const WASTEFUL_RATIO = 20;
const WASTEFUL_DOCUMENTS_MIN = 1_000;

/**
 * @param {any} explained the response of `explain`
 * @param {{database: string, collection: string}} namespace
 */
export function planView(explained, namespace) {
  const { plan, rejected, returned, stats, advice, scatter, parts } = explained;
  if (!plan) return h("p", { class: "muted" }, "You may read only some documents, and the plan would reveal the others.");
  const steps = stepsOf(plan, stats, returned, parts);
  const most = Math.max(1, ...steps.map((step) => step.amount ?? 0));
  const isWasteful = stats.docs_examined >= WASTEFUL_DOCUMENTS_MIN && stats.docs_examined > WASTEFUL_RATIO * Math.max(1, returned);
  return h(
    "div",
    { class: "plan" },
    h(
      "p",
      { class: isWasteful ? "plan-verdict warn" : "plan-verdict" },
      `${pluralize(stats.docs_examined, "document")} read for ${pluralize(returned, "result")}, in ${duration(stats.time_ms)}.`,
    ),
    h(
      "ol",
      { class: "plan-steps" },
      steps.map(({ text, amount }) =>
        h(
          "li",
          null,
          h("span", { class: "plan-text" }, text),
          h("span", { class: "plan-bar" }, amount !== null && h("i", { style: { width: `${Math.max(0.4, (100 * amount) / most)}%` } })),
          h("span", { class: "plan-amount" }, amount === null ? "" : count(amount)),
        ),
      ),
    ),
    scatter && h("p", { class: "warn" }, `All ${scatter.shards} shards were asked. ${scatter.advice}`),
    advice && adviceBox(advice, namespace),
    rejected.length > 0 &&
      h(
        "details",
        null,
        h("summary", null, `${pluralize(rejected.length, "other way")} would have cost more`),
        h("ul", null, [plan, ...rejected].map((/** @type {any} */ each, /** @type {number} */ index) => h("li", null, `${accessText(each)}: cost ${count(each.cost)}${index === 0 ? " (chosen)" : ""}`))),
      ),
  );
}

/**
 * Return whether a query read the whole collection. A scan with a limit may have stopped long before the end, and
 * without an estimate the size of the collection is unknown.
 *
 * @param {any} plan
 * @param {number} examined
 */
export function isFullScan(plan, examined) {
  return plan.access === "scan" && (plan.estimated_keys > 0 || examined === 0) && examined >= 0.9 * plan.estimated_keys;
}

/**
 * @param {any} plan
 * @param {number} [examined] how many documents it has read
 */
function accessText(plan, examined = Infinity) {
  if (plan.access === "index") return `Reads the index ${plan.index}`;
  if (plan.access === "ids") return "Reads a range of ids";
  return isFullScan(plan, examined) ? "Reads the whole collection" : "Reads the first documents";
}

/** Describe a scan of shards. The plan of the whole query has only the first shard's estimate. @param {any[]} shards */
function shardScanText(shards) {
  const isFull = shards.every(({ plan, stats }) => isFullScan(plan, stats.docs_examined));
  return `Reads ${isFull ? "all" : "the first"} documents of ${pluralize(shards.length, "shard")}`;
}

/**
 * @param {any} plan
 * @param {any} stats
 * @param {number} returned
 * @param {any[]} [shards] the plan and the statistics of each shard that was read
 * @returns {{text: string, amount: number | null}[]}
 */
function stepsOf(plan, stats, returned, shards) {
  const usesIndex = plan.access === "index";
  const access = shards && plan.access === "scan" ? shardScanText(shards) : accessText(plan, stats.docs_examined);
  const steps = [{ text: access, amount: usesIndex ? stats.keys_examined : stats.docs_examined }];
  if (usesIndex && plan.documents === "fetch") steps.push({ text: "Reads their documents", amount: stats.docs_examined });
  if (plan.documents === "covered") steps.push({ text: "Needs no documents: the index has all values", amount: null });
  if (!plan.filter_is_in_ranges && plan.documents === "fetch") steps.push({ text: "Keeps those that match", amount: null });
  if (plan.sort === "memory") steps.push({ text: "Sorts them in memory", amount: null });
  if (plan.sort === "ids") steps.push({ text: "Puts equal keys in the order of their ids", amount: null });
  steps.push({ text: "Results", amount: returned });
  return steps;
}

/**
 * Render the suggested index, with a button that creates it.
 *
 * @param {any} advice
 * @param {{database: string, collection: string}} namespace
 */
function adviceBox(advice, { database, collection }) {
  const create = async () => {
    button.disabled = true;
    try {
      const index = await api.change("POST", api.collectionPath(database, collection, "indexes"), advice.index);
      notify(`The index ${index.name} is being built. The query uses it as soon as it is ready.`);
      button.replaceWith(h("a", { href: link("data", [database, collection], { tab: "indexes" }) }, "See it being built"));
    } catch (error) {
      button.disabled = false;
      notifyProblem(error);
    }
  };
  const button = h("button", { type: "button", class: "main", onclick: create }, "Create this index");
  return h("div", { class: "advice" }, h("p", null, h("strong", null, advice.text)), h("p", null, h("code", null, write(advice.index))), button);
}

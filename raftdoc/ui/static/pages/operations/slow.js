/** The requests that took long, why, and the index that would have helped. */

import * as api from "../../core/api.js";
import { h, show } from "../../core/dom.js";
import { ago, count, date, duration, things } from "../../core/format.js";
import { write } from "../../core/json.js";
import { link } from "../../core/router.js";
import { note, openForm, problemBox } from "../../widgets/dialog.js";
import { planView, readsAll } from "../../widgets/plan.js";
import { field, lookAgain, missing, placeLink, words } from "./common.js";

const LOOK_MS = 5_000;
const EXPLAINED = ["filter", "collation", "sort", "projection", "limit", "skip", "hint", "pipeline"];

/**
 * @param {HTMLElement} view
 * @param {AbortSignal} signal
 */
export async function open(view, signal) {
  const look = async () => {
    const { slow_ms: slowMs, requests, unreachable } = await api.get("/v1/diagnostics/slow", { signal, exact: ["query"] });
    show(
      view,
      h(
        "div",
        { class: "tools" },
        h("p", { class: "muted" }, slowMs ? `Requests that took ${duration(slowMs)} or longer, the newest first.` : "There is no slow log."),
        h("button", { type: "button", onclick: () => askForBound(slowMs, look) }, slowMs ? "Change" : "Begin one"),
      ),
      missing(unreachable),
      requests.length ? h("ul", { class: "slow" }, requests.map(row)) : h("p", { class: "empty" }, "No request was slow."),
    );
  };
  await api.lookAndPoll(LOOK_MS, signal, look);
}

/** @param {any} request */
function row(request) {
  const { id, took_ms: tookMs, operation, query, plan, docs_examined: examined, started_ms: startedMs, status, user, node } = request;
  const isWhole = plan && readsAll(plan, examined ?? 0);
  const how = plan && (plan.access === "index" ? `read the index ${plan.index}` : isWhole ? "read the whole collection" : "read some documents in a row");
  return h(
    "li",
    { "data-key": id },
    h(
      "p",
      { class: "slow-head" },
      h("strong", null, duration(tookMs)),
      ` ${words(operation)} in `,
      placeLink(request),
      status >= 400 && h("span", { class: "bad" }, ` failed (${status})`),
      h("span", { class: "muted", title: date(startedMs) }, ` ${ago(startedMs)}${user ? ` by ${user}` : ""} on ${node}`),
    ),
    how && h("p", { class: isWhole ? "warn" : "muted" }, `It ${how}: ${things(examined ?? 0, "document")}${plan.sort === "memory" ? ", sorted in memory" : ""}.`),
    query && h("pre", { class: "slow-query" }, write(query)),
    query && request.collection && !hasHidden(query) && explainButtons(request),
  );
}

/** Whether `?` stands in the place of values: then the query cannot be run again. @param {any} value @returns {boolean} */
function hasHidden(value) {
  return value === "?" || ((value instanceof Map || Array.isArray(value)) && [...value.values()].some(hasHidden));
}

/** @param {any} request */
function explainButtons({ database, collection, query }) {
  const foreign = [...query.keys()].filter((name) => !EXPLAINED.includes(name));
  if (foreign.length) return h("p", { class: "muted" }, `The page cannot run it again: only MongoDB clients can send ${foreign.join(" and ")}.`);
  const shown = h("div", { "data-own": true });
  const explain = async () => {
    shown.replaceChildren(h("p", { class: "muted" }, "Running it once more…"));
    try {
      const body = new Map([...query].filter(([name]) => EXPLAINED.includes(name)));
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
 * @param {() => Promise<void>} look
 */
function askForBound(slowMs, look) {
  const input = h("input", { type: "number", min: 0, max: 600_000, required: true, value: slowMs || 100, autofocus: true });
  openForm({
    title: "When is a request slow?",
    action: "Set",
    content: field("From so many milliseconds on", input, "On all nodes, until they start again: then the setting slow_ms counts. 0 ends the slow log."),
    submit: async () => {
      await api.call("PATCH", "/v1/diagnostics/slow", { slow_ms: Number(input.value) });
      note(Number(input.value) ? `Requests are slow from ${count(Number(input.value))} ms on.` : "The slow log has ended.");
      await lookAgain(look);
    },
  });
}

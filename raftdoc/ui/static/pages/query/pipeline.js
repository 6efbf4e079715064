/**
 * The pipeline editor. It shows the result, and then for each stage the number of output documents, the first few of them,
 * and the time taken.
 *
 * The address holds the stages as they are typed. Beside its operator, a stage there can have `off`, and `draft` if its body
 * is a string that is not valid JSON yet.
 */

import * as api from "../../core/api.js";
import { h, uniqueId } from "../../core/dom.js";
import { duration, pluralize } from "../../core/format.js";
import { icon } from "../../core/icons.js";
import { dense, JsonSyntaxError, parse, write } from "../../core/json.js";
import { link, replaceAddress } from "../../core/router.js";
import { notify, problemBox } from "../../widgets/dialog.js";
import { highlightJson, JsonField } from "../../widgets/json-text.js";
import { planView } from "../../widgets/plan.js";
import { PATIENT } from "../data/export.js";
import { copyButton } from "./copy-button.js";
import { addToHistory } from "./history.js";
import { ResultChart } from "./result-chart.js";
import { resultTable, ROWS_MAX } from "./result-table.js";

/** The initial text of each new stage. */
const STAGE_TEMPLATES = /** @type {Record<string, string>} */ ({
  $match: '{"state": "sent"}',
  $group: '{\n  "_id": "$state",\n  "count": {"$sum": 1}\n}',
  $sort: '{"count": -1}',
  $limit: "10",
  $skip: "10",
  $project: '{"name": 1}',
  $set: '{"double": {"$multiply": ["$qty", 2]}}',
  $unset: '"note"',
  $unwind: '"$lines"',
  $count: '"count"',
  $sortByCount: '"$state"',
  $lookup: '{\n  "from": "customers",\n  "localField": "customer",\n  "foreignField": "_id",\n  "as": "customers"\n}',
  $unionWith: '{"coll": "archive"}',
  $replaceRoot: '{"newRoot": "$address"}',
  $bucket: '{\n  "groupBy": "$total",\n  "boundaries": [0, 100, 1000],\n  "default": "more"\n}',
  $bucketAuto: '{"groupBy": "$total", "buckets": 5}',
  $facet: '{\n  "newest": [{"$sort": {"at": -1}}, {"$limit": 3}],\n  "count": [{"$count": "n"}]\n}',
  $sample: '{"size": 10}',
  $redact: '"$$KEEP"',
  $addFields: '{"seen": true}',
  $replaceWith: '"$address"',
  $documents: '[{"n": 1}, {"n": 2}]',
});
const PREVIEW_DOCUMENTS = 5;
const STAGE_TIMEOUT_MS = 5_000;
/** Safari throws if a page changes its address more than 100 times in 30 seconds. */
const ADDRESS_INTERVAL_MS = 700;
/** Safety: opening a link runs its pipeline. */
const WRITING_STAGES = ["$out", "$merge"];

/**
 * @typedef {object} Stage
 * @property {string} name
 * @property {JsonField} field
 * @property {boolean} isOn
 * @property {HTMLElement} element
 * @property {HTMLElement} after displays the stage's output
 */

/**
 * @param {HTMLElement} view
 * @param {AbortSignal} signal
 * @param {{database: string, collection: string}} namespace
 * @param {import("../../core/router.js").Address} address
 */
export async function openPipeline(view, signal, namespace, address) {
  await new Pipeline(view, signal, namespace).begin(address.query);
}

class Pipeline {
  /**
   * @param {HTMLElement} view
   * @param {AbortSignal} signal
   * @param {{database: string, collection: string}} namespace
   */
  constructor(view, signal, namespace) {
    this.signal = signal;
    this.namespace = namespace;
    /** @type {Stage[]} */
    this.stages = [];
    this.running = new AbortController();
    this.list = h("ol", { class: "stages" });
    this.result = h("section", { "aria-label": "Result" });
    this.chart = new ResultChart(() => this.updateAddress());
    this.isAddressThrottled = false;
    this.plan = h("section", { class: "part", "aria-label": "How it was run" });
    this.sample = h("select", { id: uniqueId("sample"), onchange: () => this.onEdit(0) }, h("option", { value: "" }, "all documents"), h("option", { value: "1000" }, "the first 1,000"), h("option", { value: "10000" }, "the first 10,000"));
    const add = h("select", { id: uniqueId("stage"), onchange: () => this.addChosen(add) }, h("option", { value: "" }, "Add a stage…"), Object.keys(STAGE_TEMPLATES).map((name) => h("option", null, name)));
    view.replaceChildren(
      h(
        "div",
        { class: "tools" },
        h("button", { type: "button", class: "main", onclick: () => this.run() }, "Run"),
        copyButton(() => {
          const pipeline = this.read();
          return pipeline && { ...namespace, body: new Map([["pipeline", pipeline]]) };
        }),
        h("label", { class: "field-inline", for: this.sample.id }, "Try it on", this.sample),
      ),
      h("div", { class: "pipeline" }, h("div", null, this.list, h("label", { class: "hidden", for: add.id }, "Add a stage"), add), h("div", null, this.result, this.chart.element, this.plan)),
    );
  }

  /** @param {Record<string, string>} query */
  async begin({ pipeline, sample = "", chart }) {
    this.sample.value = sample;
    this.chart.chosen = chart ? JSON.parse(chart) : null;
    for (const stage of parse(pipeline, { relaxed: true })) {
      const [name, body] = [...stage][0];
      this.add(name, stage.has("draft") ? body : dense(body, 60), !stage.has("off"));
    }
    if (!this.stages.length) this.add("$match", "{}");
    await this.run();
  }

  /** @param {HTMLSelectElement} select */
  addChosen(select) {
    if (!select.value) return;
    this.add(select.value, STAGE_TEMPLATES[select.value]).field.input.focus();
    select.value = "";
    this.onEdit(this.stages.length);
  }

  /** @param {string} name @param {string} text */
  add(name, text, isEnabled = true) {
    const oninput = () => {
      field.input.rows = Math.min(12, field.text.split("\n").length);
      this.onEdit(this.stages.indexOf(stage));
    };
    const field = new JsonField({ label: `${name}, as JSON`, text, rows: Math.min(12, text.split("\n").length), onsubmit: () => this.run(), oninput });
    const isOn = h("input", { type: "checkbox", id: uniqueId("on"), checked: isEnabled, onchange: () => this.setEnabled(stage, isOn.checked) });
    const after = h("div", { class: "stage-after", role: "status" });
    const button = (/** @type {string} */ label, /** @type {import("../../core/icons.js").IconName} */ name, /** @type {() => void} */ onclick) =>
      h("button", { type: "button", class: "quiet", "aria-label": label, title: label, onclick }, icon(name));
    const element = h(
      "li",
      { class: "stage" },
      h(
        "div",
        { class: "stage-edit" },
        h(
          "div",
          { class: "stage-head" },
          h("label", { class: "check", for: isOn.id }, isOn, h("code", null, name)),
          button(`Move ${name} up`, "up", () => this.move(stage, -1)),
          button(`Move ${name} down`, "down", () => this.move(stage, 1)),
          button(`Remove ${name}`, "close", () => this.remove(stage)),
        ),
        field.element,
      ),
      after,
    );
    /** @type {Stage} */
    const stage = { name, field, isOn: isEnabled, element, after };
    this.stages.push(stage);
    this.list.append(element);
    return stage;
  }

  /** @param {Stage} stage @param {boolean} isOn */
  setEnabled(stage, isOn) {
    stage.isOn = isOn;
    this.onEdit(0);
  }

  /** @param {Stage} stage @param {number} step */
  move(stage, step) {
    const at = this.stages.indexOf(stage);
    const to = at + step;
    if (to < 0 || to >= this.stages.length) return;
    this.setStages(this.stages.toSpliced(at, 1).toSpliced(to, 0, stage));
  }

  /** @param {Stage[]} stages */
  setStages(stages) {
    this.stages = stages;
    const focused = document.activeElement;
    this.list.replaceChildren(...this.stages.map(({ element }) => element));
    if (focused instanceof HTMLElement) focused.focus();
    this.run();
  }

  /** @param {Stage} stage */
  remove(stage) {
    const at = this.stages.indexOf(stage);
    this.setStages(this.stages.toSpliced(at, 1));
    notify(`${stage.name} is removed.`, { label: "Undo", run: () => this.setStages(this.stages.toSpliced(at, 0, stage)) });
  }

  /** Return the enabled stages. If one is not valid JSON, display the error and return null. */
  read() {
    const pipeline = [];
    for (const { name, field, isOn } of this.stages) {
      if (!isOn) continue;
      const read = WRITING_STAGES.includes(name) ? field.showError(`The page does not run ${name}, which writes to a collection.`) : field.read();
      if (!read) return null;
      pipeline.push(new Map([[name, read.value]]));
    }
    return pipeline;
  }

  /** Clear what belongs to the earlier pipeline, from the output of a stage on, and abort its requests. @param {number} start */
  clear(start) {
    this.running.abort();
    this.result.replaceChildren(h("p", { class: "muted" }, "Press Run to see the result."));
    this.chart.clear();
    this.plan.replaceChildren();
    for (const stage of this.stages.slice(start)) stage.after.replaceChildren();
  }

  /** @param {number} start the index of the first stage whose output may differ */
  onEdit(start) {
    this.clear(start);
    if (this.isAddressThrottled) return;
    this.updateAddress();
    this.isAddressThrottled = true;
    setTimeout(() => {
      this.isAddressThrottled = false;
      this.updateAddress();
    }, ADDRESS_INTERVAL_MS);
  }

  updateAddress() {
    const query = { pipeline: write(this.stages.map(encodeStage)), sample: this.sample.value, chart: this.chart.chosen && write(this.chart.chosen) };
    const to = link("query", [this.namespace.database, this.namespace.collection], query);
    // After a navigation, the address belongs to the next page.
    if (!this.signal.aborted) replaceAddress(to);
    return to;
  }

  async run() {
    this.clear(0);
    const to = this.updateAddress();
    const stages = this.read();
    if (!stages) return;
    this.running = new AbortController();
    const signal = AbortSignal.any([this.signal, this.running.signal]);
    const sample = this.sample.value ? [new Map([["$limit", Number(this.sample.value)]])] : [];
    const pipeline = [...sample, ...stages];
    this.result.replaceChildren(h("p", { class: "muted", role: "status" }, "Asking…"));
    try {
      const response = await api.callExact("POST", this.path("aggregate"), { pipeline: [...pipeline, { $limit: ROWS_MAX + 1 }] }, { signal, headers: PATIENT });
      this.showResult(response.get("documents"), pipeline);
      addToHistory({ to, text: write(pipeline), place: `${this.namespace.database}/${this.namespace.collection}`, ms: Number(response.get("stats").get("time_ms")) });
    } catch (error) {
      if (signal.aborted) return;
      this.result.replaceChildren(problemBox(error));
    }
    await this.explainStages(pipeline, sample.length, signal);
  }

  /** @param {Map<string, any>[]} documents @param {Map<string, any>[]} pipeline */
  showResult(documents, pipeline) {
    const caveats = [
      this.sample.value && `This is a sample: the pipeline has read only ${this.sample.selectedOptions[0].text} documents of the collection.`,
      documents.length > ROWS_MAX && `Shown are only the first ${pluralize(ROWS_MAX, "document")} of the result. The export has the whole result.`,
    ].filter(Boolean);
    const shown = documents.slice(0, ROWS_MAX);
    this.result.replaceChildren(resultTable(shown, caveats.join(" "), this.namespace, pipeline, Number(this.sample.value) || undefined));
    if (shown.length) this.chart.offer(shown, caveats.join(" "));
  }

  /**
   * Run the pipeline up to each stage, which can take much longer than the whole of it.
   *
   * @param {Map<string, any>[]} pipeline
   * @param {number} start the index of the user's first stage
   * @param {AbortSignal} signal
   */
  async explainStages(pipeline, start, signal) {
    let before = 0;
    for (const [index, stage] of this.stages.filter(({ isOn }) => isOn).entries()) {
      const part = pipeline.slice(0, start + index + 1);
      try {
        const preview = await api.callExact("POST", this.path("aggregate"), { pipeline: [...part, { $limit: PREVIEW_DOCUMENTS }], max_time_ms: STAGE_TIMEOUT_MS }, { signal });
        stage.after.replaceChildren(previewView(preview.get("documents")));
        const explained = await api.call("POST", this.path("explain"), { pipeline: part, max_time_ms: STAGE_TIMEOUT_MS }, { signal, exact: ["index"] });
        stage.after.prepend(countView(explained.returned, explained.stats.time_ms, before));
        before = explained.stats.time_ms;
        if (part.length === pipeline.length) this.plan.replaceChildren(h("h2", null, "How it was run"), planView(explained, this.namespace));
      } catch (error) {
        if (signal.aborted) return;
        if (!(error instanceof api.Problem && error.code === "deadline_exceeded")) return stage.after.replaceChildren(problemBox(error));
        stage.after.prepend(h("p", { class: "muted" }, `Not counted: that takes more than ${duration(STAGE_TIMEOUT_MS)}.`));
      }
    }
  }

  /** @param {string} operation */
  path(operation) {
    return api.collectionPath(this.namespace.database, this.namespace.collection, operation);
  }
}

/** Return a stage as the address stores it. @param {Stage} stage */
function encodeStage({ name, field, isOn }) {
  const off = isOn ? undefined : true;
  try {
    return { [name]: parse(field.text, { relaxed: true }), off };
  } catch (error) {
    if (!(error instanceof JsonSyntaxError)) throw error;
    return { [name]: field.text, off, draft: true };
  }
}

/**
 * @param {number} returned
 * @param {number} took the time for all stages up to and including this one
 * @param {number} before the time for the earlier stages
 */
function countView(returned, took, before) {
  const time = h("span", { class: "muted", title: `All stages up to here: ${duration(took)}` }, ` +${duration(Math.max(0, took - before))}`);
  return h("p", null, h("strong", null, pluralize(returned, "document")), time, returned > PREVIEW_DOCUMENTS && h("span", { class: "muted" }, `. The first ${PREVIEW_DOCUMENTS}:`));
}

/** @param {any[]} documents */
function previewView(documents) {
  return h("div", { class: "stage-documents", tabindex: "0", role: "group", "aria-label": "The first documents after this stage" }, documents.map((document) => h("pre", { class: "json" }, ...highlightJson(dense(document, 60)))));
}

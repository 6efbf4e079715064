/** Charts the result of a pipeline as bars or lines. The user's selections persist across runs while they remain valid. */

import { chartableFields, layOutChart } from "../../core/charted.js";
import { valuesByPath } from "../../core/columns.js";
import { h, uniqueId } from "../../core/dom.js";
import { Chart, COLOURS, legend } from "../../widgets/chart.js";

/** @typedef {{across?: string, up?: string[], marks?: "bars" | "lines"}} Choice */

export class ResultChart {
  /** @param {() => void} onChoose called when `chosen` has changed */
  constructor(onChoose) {
    this.onChoose = onChoose;
    this.element = h("section", { class: "part result-chart", "aria-label": "Chart" });
    /** Null until the user asks for a chart. @type {Choice | null} */
    this.chosen = null;
  }

  clear() {
    this.element.replaceChildren();
  }

  /**
   * Show a button for the chart, or the chart itself once the user has asked for one.
   *
   * @param {Map<string, any>[]} documents
   * @param {string} caveat in what way the documents are incomplete, or ""
   */
  offer(documents, caveat) {
    if (this.chosen) this.show(documents, caveat);
    else this.element.replaceChildren(h("button", { type: "button", onclick: () => this.show(documents, caveat) }, "Draw a chart"));
  }

  /** @param {Map<string, any>[]} documents @param {string} caveat */
  show(documents, caveat) {
    const chosen = (this.chosen ??= {});
    const rows = documents.map((document) => new Map(valuesByPath(document)));
    const offered = chartableFields(rows);
    if (!offered.numeric.length) {
      this.element.replaceChildren(h("h2", null, "Chart"), h("p", { class: "muted" }, "The result has no numbers to draw. A stage such as $group makes some."));
      return;
    }
    const kept = chosen.up?.filter((path) => offered.numeric.includes(path)) ?? [];
    const choice = {
      across: offered.paths.find((path) => path === chosen.across) ?? offered.across,
      up: kept.length ? kept : [offered.up],
      marks: chosen.marks ?? (offered.isOverTime ? "lines" : "bars"),
    };
    const figure = h("div");
    const choose = (/** @type {Choice} */ change) => {
      Object.assign(chosen, change);
      this.onChoose();
      const drawing = layOutChart(rows, Object.assign(choice, change));
      const chart = new Chart();
      chart.draw(drawing);
      figure.replaceChildren(chart.element, h("div", { class: "chart-legend" }, legend(drawing.series)));
      // Each series needs a colour of its own.
      for (const box of boxes) box.disabled = !box.checked && choice.up.length >= COLOURS;
    };
    const boxes = offered.numeric.map((path) => h("input", { type: "checkbox", value: path, checked: choice.up.includes(path) }));
    for (const box of boxes) box.onchange = () => choose({ up: boxes.filter((each) => each.checked).map((each) => each.value) });
    this.element.replaceChildren(
      h("h2", null, "Chart"),
      h("p", { class: "warn" }, caveat),
      h(
        "div",
        { class: "tools" },
        select("Draw", ["bars", "lines"], choice.marks, (marks) => choose({ marks })),
        h("div", { class: "chart-fields", role: "group", "aria-label": "The numbers to draw" }, boxes.map((box) => h("label", { class: "check" }, box, box.value))),
        select("By", offered.paths, choice.across, (across) => choose({ across })),
      ),
      figure,
    );
    choose({});
  }
}

/**
 * @template {string} Option
 * @param {string} label
 * @param {Option[]} options
 * @param {Option} chosen
 * @param {(option: Option) => void} choose
 */
function select(label, options, chosen, choose) {
  const input = h("select", { id: uniqueId("chart") }, options.map((option) => h("option", { selected: option === chosen }, option)));
  input.onchange = () => choose(options[input.selectedIndex]);
  return h("div", { class: "field-inline" }, h("label", { for: input.id }, label), input);
}

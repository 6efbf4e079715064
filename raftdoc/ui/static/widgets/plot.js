/**
 * A small plot over time, one line for each node. Pointing at one plot shows that moment in all of them.
 *
 * @typedef {{name: string, times: number[], values: (number | null)[]}} Line
 */

import { h, svg } from "../core/dom.js";
import { bytes, time } from "../core/format.js";

const WIDTH = 360;
const HEIGHT = 84;
/** A value that is older than this does not count as current. */
const OLD_MS = 30_000;
const pointed = new EventTarget();

export class Plot {
  /**
   * @param {string} title
   * @param {(value: number) => string} format
   * @param {AbortSignal} signal
   */
  constructor(title, format, signal) {
    this.title = title;
    this.format = format;
    /** @type {Line[]} */
    this.lines = [];
    this.from = 0;
    this.until = 1;
    this.top = h("span", { class: "plot-top" });
    this.moment = h("span", { class: "muted plot-moment" });
    this.values = h("div", { class: "plot-values", "aria-hidden": "true" });
    this.pointer = svg("line", { class: "plot-pointer", y1: 0, y2: HEIGHT, x1: -9, x2: -9 });
    this.paths = svg("g");
    this.picture = svg(
      "svg",
      { class: "plot-picture", role: "img", viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none" },
      svg("line", { class: "plot-ground", x1: 0, x2: WIDTH, y1: HEIGHT, y2: HEIGHT }),
      this.paths,
      this.pointer,
    );
    this.element = h(
      "figure",
      { class: "plot", "data-own": true },
      h("figcaption", null, h("span", { class: "plot-title" }, title), this.moment),
      h("div", { class: "plot-area" }, this.picture, this.top),
      this.values,
    );
    this.picture.addEventListener("pointermove", (event) => {
      const box = this.picture.getBoundingClientRect();
      point(this.from + ((event.clientX - box.left) / box.width) * (this.until - this.from));
    });
    this.picture.addEventListener("pointerleave", () => point(null));
    pointed.addEventListener("point", (event) => this.point(/** @type {CustomEvent<number | null>} */ (event).detail), { signal });
  }

  /**
   * @param {Line[]} lines
   * @param {number} from
   * @param {number} until
   */
  draw(lines, from, until) {
    Object.assign(this, { lines, from, until });
    const all = lines.flatMap((line) => line.values.filter((value) => value !== null));
    const highest = roundUp(Math.max(0, .../** @type {number[]} */ (all)), this.format === bytes ? 1024 : 1000);
    this.top.textContent = this.format(highest);
    const steps = lines.map((line) => path(line, from, until, highest));
    this.paths.replaceChildren(...steps.map((d, index) => svg("path", { d, class: `line line-${(index % 6) + 1}` })));
    const told = lines.map((line) => `${line.name} ${this.shown(this.now(line))}`);
    this.picture.setAttribute("aria-label", `${this.title}, now: ${told.join(", ")}. Highest: ${this.format(Math.max(0, .../** @type {number[]} */ (all)))}`);
    this.point(null);
  }

  /** The last value of a line; null if its node has not reported one since. @param {Line} line */
  now({ times, values }) {
    return (times.at(-1) ?? 0) > this.until - OLD_MS ? values.at(-1) : null;
  }

  /** @param {number | null | undefined} value */
  shown(value) {
    return value === null || value === undefined ? "–" : this.format(value);
  }

  /** Show the values of a moment; null: the last ones. @param {number | null} moment */
  point(moment) {
    const x = moment === null ? -9 : ((moment - this.from) / (this.until - this.from)) * WIDTH;
    this.pointer.setAttribute("x1", String(x));
    this.pointer.setAttribute("x2", String(x));
    this.moment.textContent = moment === null ? "" : time(moment);
    const values = this.lines.map((line) => (moment === null ? this.now(line) : line.values[nearest(line.times, moment)]));
    this.values.replaceChildren(
      ...this.lines.map((line, index) => h("span", { class: "plot-value" }, h("i", { class: `key key-${(index % 6) + 1}` }), `${line.name} `, h("b", null, this.shown(values[index])))),
    );
  }
}

/** @param {number | null} moment */
function point(moment) {
  pointed.dispatchEvent(new CustomEvent("point", { detail: moment }));
}

/**
 * @param {Line} line
 * @param {number} from
 * @param {number} until
 * @param {number} highest
 */
function path({ times, values }, from, until, highest) {
  let d = "";
  let isBroken = true;
  times.forEach((moment, index) => {
    const value = values[index];
    if (value === null || value === undefined || moment < from) {
      isBroken = true;
      return;
    }
    const x = ((moment - from) / (until - from)) * WIDTH;
    const y = HEIGHT - 2 - (value / highest) * (HEIGHT - 6);
    d += `${isBroken ? "M" : "L"}${x.toFixed(1)} ${y.toFixed(1)}`;
    isBroken = false;
  });
  return d;
}

/**
 * The next of 1, 2, 5, 10, 20, ... times a power of 1000, or of 1024 for bytes.
 *
 * @param {number} value
 * @param {number} thousand
 */
function roundUp(value, thousand) {
  if (value <= 0) return 1;
  const unit = thousand ** Math.floor(Math.log(value) / Math.log(thousand));
  return unit * ([1, 2, 5, 10, 20, 50, 100, 200, 500].find((step) => value <= step * unit) ?? thousand);
}

/**
 * @param {number[]} times ascending
 * @param {number} moment
 */
function nearest(times, moment) {
  const after = times.findIndex((time) => time >= moment);
  if (after <= 0) return after === 0 ? 0 : times.length - 1;
  return moment - times[after - 1] < times[after] - moment ? after - 1 : after;
}

/**
 * The filter input. It completes field names and values from the collection, and shows the resulting JSON filter below.
 *
 * The types of the fields decide what an unquoted value means, and are guessed from documents, which change. So the address
 * stores the guess together with the text.
 */

import * as api from "../core/api.js";
import { h, uniqueId } from "../core/dom.js";
import { complete, readFilter } from "../core/filter.js";
import { Fields } from "../core/fields.js";
import { write } from "../core/json.js";

/** @typedef {import("../core/filter.js").Completion} Completion */

const SAMPLE_SIZE = 200;

export class FilterField {
  /**
   * @param {object} options
   * @param {() => void} options.run called with Enter, and when the text is cleared
   * @param {string} [options.label]
   */
  constructor({ run, label = "Filter" }) {
    /** The caller adds the documents that it loads. */
    this.fields = new Fields();
    /** The parameters of the address for the filter that was last read. @type {{filter?: string, types?: string}} */
    this.query = {};
    this.run = run;
    /** @type {Completion[]} */
    this.offers = [];
    this.begin = 0;
    this.chosen = -1;
    const listId = uniqueId("offers");
    this.list = h("ul", { id: listId, class: "offers", role: "listbox", "aria-label": "Completions" });
    this.list.hidden = true;
    this.feedback = h("div", { class: "filter-told", id: uniqueId("told"), "aria-live": "polite" });
    this.input = h("input", {
      type: "text",
      class: "filter-input",
      role: "combobox",
      "aria-label": label,
      "aria-expanded": "false",
      "aria-controls": listId,
      "aria-autocomplete": "list",
      "aria-describedby": this.feedback.id,
      autocomplete: "off",
      autocapitalize: "none",
      spellcheck: "false",
      enterkeyhint: "search",
      placeholder: "Filter: state = sent and total >= 100",
      oninput: () => this.onInput(),
      onkeydown: (/** @type {KeyboardEvent} */ event) => this.onKeyDown(event),
      onblur: () => this.close(),
      onclick: () => this.open(),
    });
    this.element = h("div", { class: "filter", "data-own": true }, h("div", { class: "filter-box" }, this.input, this.list), this.feedback);
  }

  get text() {
    return this.input.value.trim();
  }

  /**
   * Take the filter from an address, and sample the collection's fields.
   *
   * @param {Record<string, string>} query
   * @param {string} database
   * @param {string} collection
   * @param {AbortSignal} signal
   */
  async restore({ filter = "", types }, database, collection, signal) {
    this.input.value = filter;
    this.query = { filter: this.text, types };
    try {
      const response = await api.callExact("POST", api.collectionPath(database, collection, "query"), { limit: SAMPLE_SIZE }, { signal });
      this.fields.addDocuments(response.get("documents"));
    } catch (error) {
      // The request that uses the filter displays the error.
      if (!(error instanceof api.Problem)) throw error;
    }
  }

  /** Return the filter. If the input is invalid, display the error and return null. */
  read() {
    try {
      const fields = this.query.types && this.text === this.query.filter ? Fields.withTypes(JSON.parse(this.query.types)) : this.fields;
      const types = new Map();
      const recordTypes = (/** @type {string} */ path) => {
        types.set(path, fields.comparedTypesAt(path));
        return fields.comparedTypeAt(path);
      };
      const filter = readFilter(this.text, recordTypes, fields);
      this.query = { filter: this.text, types: types.size ? write(types) : undefined };
      this.feedback.className = "filter-told muted";
      this.feedback.replaceChildren(...(this.text && !this.text.startsWith("{") ? [h("code", null, write(filter))] : []));
      this.input.removeAttribute("aria-invalid");
      return filter;
    } catch (error) {
      this.feedback.className = "filter-told bad";
      this.feedback.textContent = error instanceof Error ? error.message : String(error);
      this.input.setAttribute("aria-invalid", "true");
      return null;
    }
  }

  submit() {
    this.close();
    if (this.read()) this.run();
  }

  onInput() {
    if (!this.text) return this.submit();
    this.feedback.className = "filter-told muted";
    this.feedback.textContent = "Not applied yet: press Enter.";
    this.open();
  }

  open() {
    const { begin, offers } = complete(this.input.value.slice(0, this.input.selectionStart ?? undefined), this.fields);
    Object.assign(this, { begin, offers, chosen: -1 });
    this.draw();
  }

  close() {
    this.offers = [];
    this.draw();
  }

  draw() {
    this.list.replaceChildren(
      ...this.offers.map((offer, index) =>
        h(
          "li",
          {
            id: `${this.list.id}-${index}`,
            role: "option",
            "aria-selected": String(index === this.chosen),
            // Use pointerdown, which fires before the input loses the focus.
            onpointerdown: (/** @type {PointerEvent} */ event) => {
              event.preventDefault();
              this.acceptCompletion(index);
            },
          },
          h("span", null, offer.text),
          offer.note && h("span", { class: "muted" }, offer.note),
        ),
      ),
    );
    this.list.hidden = this.offers.length === 0;
    this.input.setAttribute("aria-expanded", String(!this.list.hidden));
    const chosen = this.list.children[this.chosen];
    if (chosen) this.input.setAttribute("aria-activedescendant", chosen.id);
    else this.input.removeAttribute("aria-activedescendant");
    chosen?.scrollIntoView({ block: "nearest" });
  }

  /** @param {number} index */
  acceptCompletion(index) {
    const { input } = this;
    const end = input.selectionStart ?? input.value.length;
    const gap = /[^\s("'{,]$/.test(input.value.slice(0, this.begin)) ? " " : "";
    input.setRangeText(`${gap}${this.offers[index].text} `, this.begin, end, "end");
    input.focus();
    this.open();
  }

  /** @param {KeyboardEvent} event */
  onKeyDown(event) {
    const { key } = event;
    const isOpen = !this.list.hidden;
    if (key === "ArrowDown" && !isOpen) this.open();
    else if (key === "ArrowDown" || (key === "ArrowUp" && isOpen)) {
      const step = key === "ArrowDown" ? 1 : -1;
      this.chosen = (this.chosen + step + this.offers.length) % this.offers.length;
      this.draw();
    } else if (key === "Enter" && this.chosen >= 0) this.acceptCompletion(this.chosen);
    else if (key === "Enter") this.submit();
    else if (key === "Escape" && isOpen) this.close();
    else return;
    event.preventDefault();
    event.stopPropagation();
  }
}

/** The panel to view, edit, create or delete one document. A save is rejected if someone else has changed it meanwhile. */

import * as api from "../../core/api.js";
import { h, show } from "../../core/dom.js";
import { ago, bytes, date } from "../../core/format.js";
import { idText, parse, pretty, same, write } from "../../core/json.js";
import { link, NOT_SAVED, setUnsavedCheck } from "../../core/router.js";
import { confirm, notify, problemBox } from "../../widgets/dialog.js";
import { icon } from "../../core/icons.js";
import { JsonField } from "../../widgets/json-text.js";
import { openConflictDialog } from "./conflict.js";
import { openHistory } from "./history.js";
import { checkCollectionExists } from "./presence.js";
import { rememberDeleted, undoDelete } from "./undo.js";

/**
 * @typedef {object} Change
 * @property {any} id
 * @property {Map<string, any> | null} document the new version, or null if it was deleted
 * @property {boolean} isNew
 */

const IN_FLIGHT_WARNING = { title: "Leave before the answer?", text: "Your change was sent, and may be done even if you leave: look before you try again. You cannot undo a deletion then." };

export class DocumentPanel {
  /**
   * @param {object} options
   * @param {import("./collection.js").Namespace} options.namespace
   * @param {AbortSignal} options.signal
   * @param {(change: Change) => void} options.onChange
   * @param {() => void} options.onClose
   */
  constructor({ namespace, signal, onChange, onClose }) {
    this.namespace = namespace;
    this.signal = signal;
    this.onChange = onChange;
    this.onClose = onClose;
    /** @type {any} undefined for a new document */
    this.id = undefined;
    this.etag = "";
    this.stored = "";
    this.shown = "";
    /** Identifies the latest `open` call, so that responses to earlier calls are ignored. */
    this.openToken = /** @type {object | null} */ (null);
    this.isBusy = false;
    /** Set after a write conflict. No request is in flight until the user has chosen what to save. */
    this.hasConflict = false;
    /** The text that is being saved. Edits made meanwhile are kept. */
    this.sent = "";
    /** An insert whose outcome is unknown. Its idempotency key is reused, so that a retry does not create a duplicate. */
    this.pendingInsert = /** @type {{body: string, key: string} | null} */ (null);
    this.title = h("h2", { tabindex: "-1" });
    this.subtitle = h("p", { class: "muted" });
    this.status = h("div", { class: "panel-status", role: "status" });
    this.errorBox = h("div", { role: "alert" });
    this.field = new JsonField({ label: "Document as JSON", oninput: () => this.drawButtons(), onsubmit: () => this.save() });
    this.saveButton = h("button", { type: "button", class: "main", title: "Ctrl+S", onclick: () => this.save() }, "Save");
    this.revertButton = h("button", { type: "button", onclick: () => this.revert() }, "Revert");
    this.deleteButton = h("button", { type: "button", class: "danger", onclick: () => this.delete() }, "Delete");
    this.historyButton = h("button", { type: "button", onclick: () => openHistory(namespace, this.id, signal) }, "History");
    this.element = h(
      "section",
      { class: "panel", "aria-label": "Document" },
      h("header", { class: "panel-head" }, h("div", null, this.title, this.subtitle), h("button", { type: "button", class: "quiet", "aria-label": "Close the document", onclick: () => this.close() }, icon("close"))),
      this.field.element,
      this.errorBox,
      h("footer", { class: "buttons" }, this.saveButton, this.revertButton, this.deleteButton, this.historyButton, this.status),
    );
    this.element.onkeydown = (event) => {
      if (event.key === "Escape") this.close();
    };
    signal.addEventListener("abort", () => setUnsavedCheck(null));
  }

  get isChanged() {
    return this.field.text !== this.shown;
  }

  get warning() {
    return this.isBusy && !this.hasConflict ? IN_FLIGHT_WARNING : this.isChanged && NOT_SAVED;
  }

  /** Return whether the panel may close, asking the user first if there are unsaved changes. */
  async mayLeave() {
    if (this.isBusy) {
      // The response would be attributed to the document that is open when it arrives.
      notify("The last change is still in progress. Wait for its answer.");
      return false;
    }
    if (!this.element.isConnected || !this.isChanged) return true;
    return confirm({ title: "Close without saving?", text: h("p", null, "What you changed in this document is not saved."), action: "Close it" });
  }

  async close() {
    if (!(await this.mayLeave())) return;
    setUnsavedCheck(null);
    this.openToken = null;
    this.field.text = this.shown = "";
    this.onClose();
  }

  /** @param {any} id */
  async open(id) {
    const token = (this.openToken = {});
    this.id = id;
    this.errorBox.replaceChildren();
    this.status.textContent = "";
    show(this.title, idText(id));
    // Disable typing, saving and deleting until the document has loaded.
    this.etag = "";
    this.shown = this.field.text;
    this.field.input.readOnly = true;
    this.drawButtons();
    try {
      const stored = await this.fetch();
      if (this.openToken !== token) return;
      this.display(stored);
      this.title.focus({ preventScroll: true });
    } catch (error) {
      if (this.signal.aborted || this.openToken !== token) return;
      this.field.text = this.shown = "";
      show(this.subtitle);
      this.errorBox.replaceChildren(problemBox(error));
      this.drawButtons();
    }
  }

  /** Fetch the current version of the document. */
  async fetch() {
    const response = await api.send("GET", this.path, { signal: this.signal });
    return { text: await api.readText(response, this.signal), etag: api.revisionOf(response), changed: response.headers.get("Last-Modified") };
  }

  get path() {
    return api.documentPath(this.namespace.database, this.namespace.name, this.id);
  }

  /** @param {{text: string, etag: string, changed: string | null}} stored */
  display({ text, etag, changed }) {
    this.stored = text;
    this.etag = etag;
    this.shown = this.field.text = pretty(parse(text));
    this.field.input.readOnly = false;
    const moment = changed ? Date.parse(changed) : null;
    show(
      this.subtitle,
      moment !== null && h("time", { datetime: new Date(moment).toISOString(), title: date(moment) }, `Changed ${ago(moment)}`),
      moment !== null && ` (${date(moment)}), `,
      bytes(new Blob([text]).size),
      ". ",
      h("a", { href: link("live", [this.namespace.database, this.namespace.name], { filter: write(new Map([["_id", this.id]])) }) }, "Follow it"),
    );
    setUnsavedCheck(() => this.warning);
    this.drawButtons();
  }

  create() {
    this.openToken = this.pendingInsert = null;
    this.id = undefined;
    this.etag = "";
    this.errorBox.replaceChildren();
    this.status.textContent = "";
    show(this.title, "New document");
    show(this.subtitle, "Without an _id it gets one.");
    this.shown = this.field.text = "{\n  \n}";
    this.field.input.readOnly = false;
    setUnsavedCheck(() => this.warning);
    this.drawButtons();
    this.field.input.focus();
    this.field.input.setSelectionRange(4, 4);
  }

  drawButtons() {
    const isNew = this.id === undefined;
    this.saveButton.textContent = isNew ? "Create" : "Save";
    this.saveButton.disabled = !this.isChanged || this.isBusy;
    this.revertButton.hidden = isNew;
    this.revertButton.disabled = !this.isChanged;
    this.deleteButton.hidden = this.historyButton.hidden = isNew;
    this.deleteButton.disabled = !this.etag || this.isBusy;
  }

  revert() {
    this.field.text = this.shown;
    this.errorBox.replaceChildren();
    this.drawButtons();
  }

  async save() {
    if (!this.isChanged || this.isBusy) return;
    const read = this.field.read();
    if (!read) return;
    if (!(read.value instanceof Map)) {
      this.field.showError("A document is an object: it begins with {.");
      return;
    }
    await this.runExclusive(() => (this.id === undefined ? this.insert(read.value) : this.replace(read.value, { "If-Match": this.etag })));
  }

  /** Run an action with the buttons disabled, and display its progress or its error. @param {() => Promise<void>} act */
  async runExclusive(act) {
    this.isBusy = true;
    this.sent = this.field.text;
    this.errorBox.replaceChildren();
    this.status.textContent = "Saving…";
    this.drawButtons();
    try {
      await act();
    } catch (error) {
      if (this.signal.aborted) return;
      this.status.textContent = error instanceof api.Problem && error.outcome === "unknown" ? "Your change may have been done all the same." : "";
      this.showProblem(error);
    } finally {
      this.isBusy = false;
      this.drawButtons();
    }
  }

  /** @param {unknown} error */
  showProblem(error) {
    this.errorBox.replaceChildren(problemBox(error));
    const pointer = error instanceof api.Problem ? error.errors[0]?.pointer : undefined;
    if (pointer !== undefined) this.field.showError("", pointer);
  }

  showRetryStatus = (/** @type {api.Problem} */ why) => {
    this.status.textContent = why.status === 0 ? "This node does not answer. Your change is kept and sent again…" : "Waiting for the cluster. Your change is kept and sent again…";
  };

  /** @param {Map<string, any>} document */
  async insert(document) {
    const headers = await checkCollectionExists(this.namespace);
    const path = api.collectionPath(this.namespace.database, this.namespace.name, "docs");
    const body = write(document);
    const key = this.pendingInsert?.body === body ? this.pendingInsert.key : api.newIdempotencyKey();
    const response = await api.send("POST", path, { body, headers, once: true, key, onWait: this.showRetryStatus, signal: this.signal }).catch((error) => {
      if (error instanceof api.Problem && error.outcome === "unknown") this.pendingInsert = { body, key };
      // Drop the key: the cluster would replay the same error for it, even after the cause is gone.
      else if (error instanceof api.Problem && error.isStored) this.pendingInsert = null;
      throw error;
    });
    const { _id: id } = Object.fromEntries(parse(await response.text()));
    this.id = id;
    show(this.title, idText(id));
    await this.onSaved(response, document, { isNew: true });
  }

  /**
   * @param {Map<string, any>} document
   * @param {Record<string, string>} condition
   */
  async replace(document, condition) {
    try {
      const response = await api.send("PUT", this.path, { body: document, headers: condition, once: true, onWait: this.showRetryStatus, signal: this.signal });
      await this.onSaved(response, document, { isNew: response.status === 201 });
    } catch (error) {
      if (!(error instanceof api.Problem) || error.status !== 412) throw error;
      await this.resolveConflict(document, { isTaken: "If-None-Match" in condition });
    }
  }

  /** @param {Response} response @param {Map<string, any>} document what was sent @param {{isNew: boolean}} how */
  async onSaved(response, document, { isNew }) {
    const violation = response.headers.get("Raftdoc-Violation");
    const mine = { text: write(new Map([["_id", this.id], ...document])), etag: api.revisionOf(response), changed: null };
    // The save has succeeded even if reading the document back fails.
    const now = await this.fetch().catch((error) => {
      if (error instanceof api.Problem) return mine;
      throw error;
    });
    const typed = this.field.text;
    // Edits typed during the save are based on the version that was sent. Keep its ETag, so that the next save detects a
    // change that another user has made since.
    this.display(typed === this.sent || now.etag === mine.etag ? now : mine);
    if (typed !== this.sent) {
      this.field.text = typed;
      this.drawButtons();
    }
    this.status.textContent = violation ? `Saved, although it violates the schema: ${violation}` : "Saved";
    this.onChange({ id: this.id, document: parse(this.stored), isNew });
  }

  /**
   * Let the user resolve a conflict with someone else's change.
   *
   * @param {Map<string, any>} mine
   * @param {{isTaken: boolean}} conflict whether the error says that a document with this id exists
   */
  async resolveConflict(mine, { isTaken }) {
    this.status.textContent = "";
    const before = parse(this.stored);
    let now = null;
    try {
      now = await this.fetch();
    } catch (error) {
      if (!(error instanceof api.Problem)) throw error;
      // Safety: another write would create the collection again, with a second copy of the document.
      if (error.code === "collection_not_found") throw new Error(`Somebody else has renamed or deleted the collection ${this.namespace.name}. Your change is not saved: copy it before you leave.`);
      if (error.code !== "document_not_found") throw error;
      if (isTaken) throw new Error("This document exists, but you may not read it any more. Your change is not saved: copy it before you leave.");
    }
    // Every path below overwrites the editor's text based on what was sent, which would lose later edits.
    if (this.field.text !== this.sent) throw new Error("Somebody else has changed this document, so yours is not saved. Save again to compare it with all that you have typed.");
    const theirs = now ? parse(now.text) : null;
    if (now && theirs && same(theirs, mine)) {
      this.display(now);
      this.status.textContent = "Somebody else has saved the same.";
      this.onChange({ id: this.id, document: theirs, isNew: false });
      return;
    }
    this.hasConflict = true;
    const choice = await openConflictDialog(before, mine, theirs);
    this.hasConflict = false;
    if (!choice) return;
    if (choice === "theirs") {
      if (now) this.display(now);
      else this.discard();
      this.onChange({ id: this.id, document: theirs, isNew: false });
      return;
    }
    // The version just compared against becomes the base for the next conflict, and for Revert.
    if (now) this.display(now);
    this.sent = this.field.text = pretty(choice.document);
    this.status.textContent = "Saving…";
    await this.replace(choice.document, now ? { "If-Match": now.etag } : { ...(await checkCollectionExists(this.namespace)), "If-None-Match": "*" });
  }

  async delete() {
    const consequence = `It is deleted from ${this.namespace.name}. You can undo this only until you reload or close the page.`;
    if (!(await confirm({ title: `Delete ${idText(this.id)}?`, text: h("p", null, consequence), action: "Delete" }))) return;
    await this.runExclusive(async () => {
      this.status.textContent = "Deleting…";
      const text = this.stored;
      await api.send("DELETE", this.path, { headers: { "If-Match": this.etag }, once: true, onWait: this.showRetryStatus, signal: this.signal }).catch(async (error) => {
        if (error instanceof api.Problem && error.status === 412) {
          this.display(await this.fetch());
          this.onChange({ id: this.id, document: parse(this.stored), isNew: false });
          throw new Error("Somebody else has just changed this document. Here is the new one: look at it, then delete it again.");
        }
        throw error;
      });
      const { id } = this;
      const deleted = rememberDeleted(this.namespace, id, text);
      this.discard();
      this.onChange({ id, document: null, isNew: false });
      notify(`${idText(id)} is deleted.`, {
        label: "Undo",
        run: async () => {
          try {
            await undoDelete(deleted);
            notify(`${idText(id)} is back in ${deleted.database} / ${deleted.collection}.`);
            this.onChange({ id, document: parse(text), isNew: true });
          } catch (error) {
            notify(error instanceof Error ? error.message : String(error));
          }
        },
      });
    });
  }

  /** Close without confirmation, because the document no longer exists. */
  discard() {
    setUnsavedCheck(null);
    this.openToken = null;
    this.field.text = this.shown = "";
    this.etag = "";
    this.status.textContent = "";
    this.onClose();
  }
}

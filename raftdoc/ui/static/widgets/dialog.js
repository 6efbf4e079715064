/** Dialogs, and the notes at the foot of the page. */

import { h, freshId } from "../core/dom.js";
import { icon } from "../core/icons.js";
import { Problem } from "../core/api.js";

/**
 * Open a dialog; return its element. It closes with Escape, gives the focus back, and is then gone.
 *
 * @param {string} title
 * @param {import("../core/dom.js").Children} content
 * @param {{isWide?: boolean, onclose?: () => void}} [options]
 */
export function openDialog(title, content, { isWide = false, onclose } = {}) {
  const id = freshId("title");
  const before = document.activeElement;
  const dialog = h(
    "dialog",
    { class: isWide ? "dialog wide" : "dialog", "aria-labelledby": id },
    h(
      "header",
      { class: "dialog-head" },
      h("h2", { id }, title),
      h("button", { class: "quiet", type: "button", "aria-label": "Close", onclick: () => dialog.close() }, icon("close")),
    ),
    content,
  );
  dialog.addEventListener("close", () => {
    dialog.remove();
    if (before instanceof HTMLElement && before.isConnected) before.focus();
    onclose?.();
  });
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
}

/**
 * Close a dialog when the address changes, as by Back. Over the next page, it would seem to be about what that page shows.
 *
 * @param {HTMLDialogElement} dialog
 * @param {() => boolean} [mayClose]
 */
export function closeOnLeave(dialog, mayClose = () => true) {
  const close = () => mayClose() && dialog.close();
  addEventListener("hashchange", close);
  dialog.addEventListener("close", () => removeEventListener("hashchange", close));
}

/**
 * Ask before something that cannot be taken back; true if it was confirmed.
 *
 * @param {object} question
 * @param {string} question.title
 * @param {import("../core/dom.js").Children} question.text
 * @param {string} question.action what the button says
 * @param {string} [question.typed] a name that has to be typed first
 * @returns {Promise<boolean>}
 */
export function confirm({ title, text, action, typed }) {
  return new Promise((resolve) => {
    let isConfirmed = false;
    const field = typed ? h("input", { id: freshId("typed"), autocomplete: "off", spellcheck: "false", autofocus: true }) : null;
    const done = h("button", { class: typed ? "danger" : "main", disabled: Boolean(typed), autofocus: !typed }, action);
    if (field) field.oninput = () => (done.disabled = field.value !== typed);
    const dialog = openDialog(
      title,
      h(
        "form",
        {
          method: "dialog",
          onsubmit: (/** @type {SubmitEvent} */ event) => {
            event.preventDefault();
            isConfirmed = true;
            dialog.close();
          },
        },
        h("div", { class: "prose" }, text),
        field && h("label", { class: "field", for: field.id }, h("span", null, "Type ", h("code", null, typed), " to confirm"), field),
        h(
          "footer",
          { class: "buttons" },
          h("button", { type: "button", onclick: () => dialog.close() }, "Cancel"),
          done,
        ),
      ),
      { onclose: () => resolve(isConfirmed) },
    );
    closeOnLeave(dialog);
  });
}

/**
 * Open a dialog with a form; `submit` does what it asks for, and the dialog stays open if that fails.
 *
 * @param {object} form
 * @param {string} form.title
 * @param {import("../core/dom.js").Children} form.content
 * @param {string} form.action
 * @param {(form: HTMLFormElement) => Promise<void>} form.submit
 * @param {boolean} [form.isWide]
 */
export function openForm({ title, content, action, submit, isWide }) {
  const trouble = h("div", { role: "alert" });
  const button = h("button", { class: "main" }, action);
  const form = h(
    "form",
    {
      onsubmit: async (/** @type {SubmitEvent} */ event) => {
        event.preventDefault();
        button.disabled = true;
        trouble.replaceChildren();
        try {
          await submit(form);
          dialog.close();
        } catch (error) {
          if (dialog.open) trouble.replaceChildren(actionProblemBox(error));
          else noteProblem(error);
        } finally {
          button.disabled = false;
        }
      },
    },
    content,
    trouble,
    h("footer", { class: "buttons" }, h("button", { type: "button", onclick: () => dialog.close() }, "Cancel"), button),
  );
  const dialog = openDialog(title, form, { isWide });
  closeOnLeave(dialog);
  return dialog;
}

/** What helps, by the code of a problem. */
const HELP = /** @type {Record<string, string>} */ ({
  access_denied: "Ask somebody with the role root for this right.",
  query_over_budget: "Filter by fields that have an index, or read fewer documents.",
  deadline_exceeded: "Filter by a field that has an index, or look at fewer documents.",
  no_leader: "The nodes are electing a leader. This takes a second or two.",
  disk_full: "Free some space on the disk of the node; writes then work again by themselves.",
  upgrade_unfinished: "Finish the upgrade on the page Members.",
});

/**
 * Return what helps, if that is known.
 *
 * @param {{code: string, message: string}} problem
 * @returns {string | undefined}
 */
export function helpFor({ code, message }) {
  // The time was not spent on documents.
  if (code === "deadline_exceeded" && /has no leader|be reached/.test(message)) return "Too few nodes answer. The page Cluster says which do not.";
  if (code === "deadline_exceeded" && /by a quorum|did not apply|not committed/.test(message)) return "The request waited for the cluster. The page Cluster says what is wrong.";
  if (code === "no_leader" && message.includes("not hear the catalog")) return "The page Cluster says which nodes do not answer.";
  if (code === "access_denied" && message.includes("what you may read has changed")) return "Start again to see what your rights allow now.";
  return HELP[code];
}

/**
 * Show an error: what happened, and what helps.
 *
 * @param {unknown} error
 */
export function problemBox(error) {
  if (!(error instanceof Problem)) return h("div", { class: "problem" }, h("p", null, error instanceof Error ? error.message : String(error)));
  const places = error.places.filter((each) => each.detail && each.detail !== error.message).slice(0, 5);
  const help = helpFor(error);
  return h(
    "div",
    { class: "problem" },
    h("p", null, inPageWords(error.message)),
    places.length > 0 && h("ul", null, places.map((each) => h("li", null, each.pointer || each.line ? h("code", null, each.pointer ?? `line ${each.line}`) : null, " ", each.detail))),
    help && h("p", { class: "muted" }, help),
  );
}

/** A node refuses these names of Extended JSON. A file means an ordinary value by them. @param {string} detail */
export function inPageWords(detail) {
  const tag = /'(\$(?:numberInt|uuid))' is reserved/.exec(detail)?.[1];
  return tag ? `This page does not convert ${tag} of Extended JSON. Write ${tag === "$uuid" ? "$binary" : "a plain number"}, or use raftdoc import.` : detail;
}

const MAY_BE_DONE = "It may have been done all the same: look before you try again.";

/** @param {unknown} error */
function mayBeDone(error) {
  return error instanceof Problem && error.outcome === "unknown";
}

/** Show the error of an action that changes something. @param {unknown} error */
export function actionProblemBox(error) {
  const box = problemBox(error);
  if (mayBeDone(error)) box.append(h("p", null, MAY_BE_DONE));
  return box;
}

/** @type {HTMLElement | null} */
let region = null;

/** Say where notes are shown. @param {HTMLElement} element */
export function setNoteRegion(element) {
  region = element;
}

const NOTE_MS = 8_000;

/**
 * Show a short note at the foot of the page. It stays while the pointer or the focus is on it.
 *
 * @param {string} text
 * @param {{label: string, run: () => void}} [action]
 */
export function note(text, action) {
  const shown = h("div", { class: "note" }, h("span", null, text));
  const close = () => shown.remove();
  if (action) {
    const run = () => {
      close();
      action.run();
    };
    shown.append(h("button", { type: "button", class: "quiet", onclick: run }, action.label));
  }
  shown.append(h("button", { type: "button", class: "quiet", "aria-label": "Close this note", onclick: close }, icon("close")));
  region?.append(shown);
  const fade = () => {
    if (shown.matches(":hover, :focus-within")) setTimeout(fade, 1_000);
    else close();
  };
  setTimeout(fade, action ? 2 * NOTE_MS : NOTE_MS);
}

/** Show an error as a note: for actions without a place of their own. @param {unknown} error */
export function noteProblem(error) {
  if (error instanceof DOMException && error.name === "AbortError") return;
  const text = error instanceof Error ? error.message : String(error);
  note(mayBeDone(error) ? `${text.replace(/\.$/, "")}. ${MAY_BE_DONE}` : text);
}

/**
 * The user's edits that are not saved yet, and those that have failed. The client stores each edit as the `context` of its write.
 * So an edit is still shown, and its failure still explained, after a reload and in the user's other tabs.
 *
 * An edit has an `action` and a `subject`, such as "Start" and the title of a task. It may have `explanations` by error code.
 */

import { addNotice, explain } from "./page.js";

/** The response to a write can arrive before its live result. Without this delay, a card would jump back for a moment. */
const LINGER_MS = 3_000;
const changes = new EventTarget();
/** The edits by id, oldest first. */
const edits = new Map();

/** Make a write with the options that `write` is called with, and return whether it was saved. */
export async function save(edit, write) {
  const context = { ...edit, id: crypto.randomUUID() };
  try {
    await write({ context });
    return true;
  } catch (error) {
    // The write stays stored, and is sent when its user returns.
    if (error.code !== "user_changed") reportFailure(error, { context });
    return false;
  }
}

export function reportFailure(error, { context: edit }) {
  console.error(error);
  const verdict = error.outcome === "not_applied" ? "was not saved" : "may not have been saved";
  addNotice(`${edit ? `${edit.action} "${edit.subject}"` : "A change"} ${verdict}. ${edit?.explanations?.[error.code] ?? explain(error)}`);
  if (edit) forget(edit.id);
}

/** Take the result of the client's `listPendingWrites`. */
export function setPendingWrites(writes) {
  const pending = new Map(writes.filter(({ context }) => context).map(({ context }) => [context.id, context]));
  for (const [id, edit] of edits) {
    if (!edit.isPending || pending.has(id)) continue;
    edit.isPending = false;
    setTimeout(forget, LINGER_MS, id);
  }
  for (const [id, edit] of pending) {
    edits.delete(id);
    edits.set(id, { ...edit, isPending: true });
  }
  changes.dispatchEvent(new Event("change"));
}

function forget(id) {
  if (edits.delete(id)) changes.dispatchEvent(new Event("change"));
}

/** Return the edits that are pending or have just finished, oldest first. */
export function listEdits() {
  return [...edits.values()];
}

/** Call `listener` whenever the edits change, until the returned function is called. */
export function watchEdits(listener) {
  changes.addEventListener("change", listener);
  return () => changes.removeEventListener("change", listener);
}

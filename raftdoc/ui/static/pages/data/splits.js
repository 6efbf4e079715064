/** Splits a database into more shards, and shows the progress. */

import * as api from "../../core/api.js";
import { h, show, uniqueId } from "../../core/dom.js";
import { count } from "../../core/format.js";
import { confirm, notify, notifyProblem, openForm } from "../../widgets/dialog.js";

const POLL_MS = 500;

/**
 * @param {string} name
 * @param {HTMLElement} container
 * @param {AbortSignal} signal
 * @param {() => void} onDone
 */
export async function openSplitForm(name, container, signal, onDone) {
  const database = await api.get(api.path("dbs", name), { signal });
  const now = database.parts?.length ?? 1;
  const parts = h("input", { id: uniqueId("parts"), type: "number", required: true, min: Math.min(now, 2), max: 64, value: Math.min(64, 2 * now), autofocus: true });
  const auto = h("input", { id: uniqueId("auto"), type: "checkbox", checked: Boolean(database.auto_parts) });
  auto.onchange = () => (parts.disabled = auto.checked);
  parts.disabled = auto.checked;
  openForm({
    title: `Split ${name}`,
    action: "Split",
    content: [
      h("label", { class: "field", for: parts.id }, "Shards", parts, h("small", null, `It has ${now}. The documents are copied while the database serves. At the switch, writes wait for a moment.`)),
      h("label", { for: auto.id }, auto, " Add shards when one is too large or too busy"),
    ],
    submit: async () => {
      await api.change("PATCH", api.path("dbs", name), { parts: auto.checked ? "auto" : Number(parts.value) });
      followSplit(name, container, signal, onDone, !auto.checked);
    },
  });
}

/**
 * Show the progress of a running split until it ends.
 *
 * @param {string} name
 * @param {HTMLElement} container
 * @param {AbortSignal} signal
 * @param {() => void} onDone called when the database has its new shards
 * @param {boolean} isAwaited
 */
export async function followSplit(name, container, signal, onDone, isAwaited = false) {
  // Ignore errors: the rest of the page reports a deleted database or an unreachable cluster.
  const database = await api.get(api.path("dbs", name), { signal }).catch(() => null);
  const split = database?.split;
  if (signal.aborted || (!split && (database || !isAwaited))) return;
  if (split?.state === "done" || split?.state === "cancelled") {
    container.replaceChildren();
    if (isAwaited && split.state === "done") onDone();
    if (isAwaited) notify(split.state === "done" ? `${name} has ${split.parts} shards.` : `The split was cancelled: ${split.detail}.`);
    return;
  }
  if (split) {
    const cancel = async () => {
      const isSure = await confirm({ title: "Cancel the split?", text: h("p", null, `What has been copied is discarded, and ${name} keeps its present shards.`), action: "Discard the copies" });
      if (isSure) await api.change("DELETE", api.path("dbs", name, "split")).catch(notifyProblem);
    };
    const progress = split.total ? `, ${count(split.done)} of ${count(split.total)} documents` : "";
    show(container, h("p", null, `Splitting into ${split.parts} shards: ${split.state}${progress}${split.detail ? `; ${split.detail}` : ""}. `, split.state === "copying" ? h("button", { type: "button", onclick: cancel }, "Cancel the split") : ""));
  }
  setTimeout(() => followSplit(name, container, signal, onDone, true), POLL_MS);
}

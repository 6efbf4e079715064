/** The Live page: streams the changes of a collection, and resumes the feed after a lost connection. */

import * as api from "../core/api.js";
import { previewValue, shortId } from "../core/cells.js";
import { h, loading, show } from "../core/dom.js";
import { count, time } from "../core/format.js";
import { parse, pretty, same, tagOf, write } from "../core/json.js";
import { merge } from "../core/merge.js";
import { link, replaceAddress } from "../core/router.js";
import * as store from "../core/store.js";
import { problemBox } from "../widgets/dialog.js";
import { FilterField } from "../widgets/filter-field.js";
import { highlightJson } from "../widgets/json-text.js";
import { chooseCollection } from "../widgets/collection-chooser.js";

const ROWS_MAX = 300;
const RECONNECT_MS = 1_000;
/** Characters of context on each side of a difference. */
const CONTEXT_CHARACTERS = 20;

const OPERATION_LABELS = /** @type {Record<string, string>} */ ({
  insert: "created",
  update: "changed",
  replace: "changed",
  delete: "deleted",
  enter: "matches now",
  leave: "matches no more",
  drop: "collection deleted",
  rename: "collection renamed",
});

/**
 * @param {HTMLElement} view
 * @param {AbortSignal} signal
 * @param {import("../core/router.js").Address} address
 */
export async function open(view, signal, address) {
  const namespace = await chooseCollection(view, signal, address);
  if (!namespace) return;
  await new Feed(view, signal, namespace).begin(address.query);
}

class Feed {
  /**
   * @param {HTMLElement} view
   * @param {AbortSignal} signal
   * @param {{database: string, collection: string, element: HTMLElement}} namespace
   */
  constructor(view, signal, namespace) {
    this.signal = signal;
    this.namespace = namespace;
    this.view = view;
    this.seen = 0;
    this.sinceMs = Date.now();
    this.seenBeforePause = 0;
    this.isPaused = false;
    /** @type {Map<string, any>[]} */
    this.waiting = [];
    /** @type {number[]} the groups that the feed reports it is waiting for */
    this.awaited = [];
    this.following = new AbortController();
    this.status = h("p", { class: "muted", role: "status" });
    this.late = h("p", { class: "warn", role: "status", hidden: true });
    this.list = h("ol", { class: "changes" });
    this.pauseButton = h("button", { type: "button", onclick: () => this.togglePause() }, "Pause");
    this.filter = new FilterField({ run: () => this.restart(), label: "Only changes of documents that match" });
  }

  /** @param {Record<string, string>} query */
  async begin(query) {
    const { database, collection, element } = this.namespace;
    this.content = h("div", null, loading());
    this.view.replaceChildren(h("div", { class: "head" }, h("h1", null, "Live"), element), this.content);
    const { changes } = await api.get(api.path("dbs", database), { signal: this.signal });
    await this.filter.restore(query, database, collection, this.signal);
    if (changes.old) this.open();
    else this.promptToStart();
  }

  /**
   * Ask before starting the feed. It makes the change log keep each document's previous state, which slows down writes, so
   * merely opening this page must not start it.
   */
  promptToStart() {
    show(
      /** @type {Element} */ (this.content),
      h(
        "div",
        { class: "empty" },
        h("h2", null, "Follow this collection?"),
        h("p", null, `To show changes, ${this.namespace.database} has to keep a log of them, with the documents as they were before. Writes then cost a little more. It ends by itself when nobody has followed for 7 days.`),
        h("button", { type: "button", class: "main", onclick: () => this.open() }, "Follow the changes"),
      ),
    );
  }

  open() {
    this.content?.replaceChildren(h("div", { class: "tools" }, this.filter.element, h("button", { type: "button", onclick: () => this.filter.submit() }, "Filter"), this.pauseButton), this.status, this.late, this.list);
    store.watch(["cluster"], this.signal, () => this.drawDelayWarning(this.awaited));
    this.restart();
  }

  restart() {
    const filter = this.filter.read();
    if (!filter) return;
    replaceAddress(link("live", [this.namespace.database, this.namespace.collection], this.filter.query));
    this.following.abort();
    this.following = new AbortController();
    this.seen = this.seenBeforePause = 0;
    this.sinceMs = Date.now();
    this.waiting = [];
    this.list.replaceChildren();
    this.drawDelayWarning([]);
    this.follow(filter, AbortSignal.any([this.signal, this.following.signal]));
  }

  /**
   * @param {Map<string, any>} filter
   * @param {AbortSignal} signal
   */
  async follow(filter, signal) {
    let token = "now";
    let isLost = false;
    this.status.textContent = "Waiting for changes…";
    while (!signal.aborted) {
      const path = api.collectionPath(this.namespace.database, this.namespace.collection, "changes") + api.queryString({ since: token, previous: true, filter: filter.size ? write(filter) : null });
      try {
        for await (const lines of api.streamLines(path, { signal })) {
          const changes = lines.map((line) => parse(line));
          const problem = changes.find((change) => change.has("$error"))?.get("$error");
          if (problem) throw new api.Problem(problem.get("status") ?? 500, Object.fromEntries(problem));
          token = changes.at(-1).get("token");
          // Only heartbeat lines report which groups the feed is waiting for.
          const quiet = changes.findLast((change) => change.get("op") === "token");
          if (quiet) this.drawDelayWarning(quiet.get("waits_for") ?? []);
          if (isLost) this.drawStatus();
          isLost = false;
          this.addChanges(changes.filter((change) => change.get("op") !== "token"));
        }
      } catch (error) {
        if (signal.aborted) return;
        // Retrying cannot fix an expired token or a missing permission.
        if (!(error instanceof api.Problem) || (error.status >= 400 && error.status < 500)) {
          this.status.replaceChildren(problemBox(error));
          return;
        }
        isLost = true;
        const reason = error.status ? `The feed is interrupted (${error.message})` : "The connection is lost";
        this.status.textContent = `${reason}. The changes continue where they ended…`;
      }
      // Clear the warning here: the next feed retracts only the warnings that it has reported itself.
      this.drawDelayWarning([]);
      await api.sleep(RECONNECT_MS, signal).catch(() => {});
    }
  }

  /** @param {any[]} changes */
  addChanges(changes) {
    if (!changes.length) return;
    this.seen += changes.length;
    if (this.isPaused) this.waiting = [...this.waiting, ...changes].slice(-ROWS_MAX);
    else this.draw(changes);
    this.drawStatus();
  }

  drawStatus() {
    this.status.textContent = this.isPaused ? `${count(this.seen - this.seenBeforePause)} new since the pause` : `${count(this.seen)} seen since ${time(this.sinceMs)}`;
  }

  /**
   * Warn about groups without a leader. The cluster state reveals them much sooner than the feed does.
   *
   * @param {number[]} awaited the groups that the feed reports it is waiting for
   */
  drawDelayWarning(awaited) {
    this.awaited = awaited;
    /** @type {{id: number, database: string | null, leader: string | null}[]} */
    const all = store.get().cluster?.groups ?? [];
    const lost = all.filter((group) => group.database === this.namespace.database && !group.leader);
    const groups = [...new Set([...lost.map((group) => group.id), ...awaited])];
    const text = groups.length ? `Some changes come later: ${groups.length > 1 ? `groups ${groups.join(", ")} have` : `group ${groups[0]} has`} no leader.` : "";
    this.late.hidden = !text;
    if (this.late.textContent !== text) this.late.textContent = text;
  }

  togglePause() {
    this.isPaused = !this.isPaused;
    this.pauseButton.textContent = this.isPaused ? "Continue" : "Pause";
    if (this.isPaused) this.seenBeforePause = this.seen;
    else this.draw(this.waiting);
    this.waiting = [];
    this.drawStatus();
  }

  /** @param {Map<string, any>[]} changes */
  draw(changes) {
    const rows = changes.slice(-ROWS_MAX).map((each) => this.row(each));
    this.list.prepend(...rows.reverse());
    while (this.list.children.length > ROWS_MAX) this.list.lastChild?.remove();
  }

  /** @param {Map<string, any>} change */
  row(change) {
    const [operation, id, document] = [change.get("op"), change.get("_id"), change.get("document")];
    const key = id === undefined ? "" : write(id);
    const label = typeof id === "string" ? id : id !== undefined && tagOf(id) ? previewValue(id) : key;
    const moment = change.get("time_ms");
    const { database, collection } = this.namespace;
    return h(
      "li",
      { class: `change change-${operation}` },
      h("time", { class: "muted", datetime: new Date(moment ?? Date.now()).toISOString() }, time(moment ?? Date.now())),
      h("span", { class: "change-word" }, OPERATION_LABELS[operation] ?? operation),
      id !== undefined && h("a", { href: link("data", [database, collection], { id: key }), "aria-label": label }, shortId(label)),
      document && h("details", null, h("summary", null, changeText(change.get("previous"), document)), h("pre", { class: "json" }, ...highlightJson(pretty(document)))),
    );
  }
}

/**
 * Describe what a change modified, if the previous state of the document is known.
 *
 * @param {any} before
 * @param {any} document
 */
export function changeText(before, document) {
  if (!before) return previewValue(new Map([...document].filter(([name]) => name !== "_id")));
  const { differences } = merge(before, document, before);
  if (!differences.length) return same(before, document) ? "nothing changed" : "another order of members";
  return differences.map(({ path, before: was, mine }) => `${path}: ${formatDifference([was, mine]).join(" → ")}`).join(", ");
}

/**
 * Format two different values. If their previews look the same, show their JSON around the first difference.
 *
 * @param {any[]} values
 */
function formatDifference(values) {
  const written = (/** @type {(value: any) => string} */ form) => values.map((value) => (value === undefined ? "nothing" : form(value)));
  const short = written(previewValue);
  if (short[0].trim() !== short[1].trim()) return short;
  const [one, other] = written(write);
  let at = 0;
  while (at < one.length && one[at] === other[at]) at++;
  const [start, stop] = [Math.max(0, at - CONTEXT_CHARACTERS), at + CONTEXT_CHARACTERS];
  return [one, other].map((text) => `${start ? "…" : ""}${text.slice(start, stop)}${stop < text.length ? "…" : ""}`);
}

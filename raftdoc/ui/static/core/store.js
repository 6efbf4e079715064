/**
 * The shared state of the page. A component that shows some of it subscribes, and keeps no copy.
 *
 * @typedef {object} Grant
 * @property {string} [database]
 * @property {string} [collection]
 * @property {string[] | Record<string, any>} verbs
 *
 * @typedef {object} Me
 * @property {boolean} locked
 * @property {string | null} user
 * @property {string | null} [credential]
 * @property {number | null} [expires_ms]
 * @property {Grant[] | null} [grants]
 *
 * @typedef {object} Deleted a deleted document that can be restored
 * @property {string} database
 * @property {string} collection
 * @property {any} id
 * @property {string} text
 * @property {number} atMs
 *
 * @typedef {object} State
 * @property {Me | null} me the current user; null until loaded
 * @property {any} cluster the last response from /v1/cluster
 * @property {string | null} clusterError why `cluster` could not be refreshed; null after a successful refresh
 * @property {any} health the last response from /v1/diagnostics/health; null if not loaded or not permitted
 * @property {boolean} isConnected whether this node is reachable
 * @property {string | null} staleReason why the open page could not be refreshed; null after a successful refresh
 * @property {Deleted[]} deleted newest first
 */

/** @type {State} */
let state = { me: null, cluster: null, clusterError: null, health: null, isConnected: true, staleReason: null, deleted: [] };
const changed = new EventTarget();

/** @returns {Readonly<State>} */
export function get() {
  return state;
}

/** @param {Partial<State>} part */
export function set(part) {
  state = { ...state, ...part };
  changed.dispatchEvent(new Event("change"));
}

/**
 * Call `draw` now, and again whenever one of these fields changes.
 *
 * @param {(keyof State)[]} keys
 * @param {AbortSignal | null} signal cancels the subscription
 * @param {(state: Readonly<State>) => void} draw
 */
export function watch(keys, signal, draw) {
  let seen = keys.map((key) => state[key]);
  const onChange = () => {
    const now = keys.map((key) => state[key]);
    if (now.every((value, index) => value === seen[index])) return;
    seen = now;
    draw(state);
  };
  changed.addEventListener("change", onChange, signal ? { signal } : {});
  draw(state);
}

/** In `localStorage`, the user to whom the other entries belong. */
export const OWNER_KEY = "raftdoc-user";
export const QUERIES_KEY = "raftdoc-queries";

/** Delete what the browser has stored for a user. */
export function clearStorage() {
  sessionStorage.clear();
  localStorage.removeItem(QUERIES_KEY);
}

/** Return the suffix for an empty-list message: with authentication enabled, lists omit what the user may not access. */
export function visibilitySuffix() {
  return state.me?.locked ? " that you may see" : "";
}

/** Return whether some databases are hidden because the user has no permissions on them. */
export function hidesDatabases() {
  return state.cluster?.groups.some((/** @type {any} */ group) => group.id !== 0 && group.database === null) ?? false;
}

/** Return the summary of a cluster without warnings. A single node is not expected to have several copies. */
export function calmSummary() {
  if (!state.health) return "All nodes answer";
  const hasFewCopies = state.health.findings.some((/** @type {any} */ { code }) => code === "few_replicas");
  return hasFewCopies && state.cluster?.members.length > 1 ? "Some data has too few copies to survive a failure" : "All is well";
}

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
 * @typedef {object} Deleted a document that can be brought back
 * @property {string} database
 * @property {string} collection
 * @property {any} id
 * @property {string} text
 * @property {number} atMs
 *
 * @typedef {object} State
 * @property {Me | null} me who is logged in; null: not asked yet
 * @property {any} cluster the last answer of /v1/cluster
 * @property {string | null} clusterFault why `cluster` could not be refreshed; null: it was
 * @property {any} health the last answer of /v1/diagnostics/health; null: not asked yet, or not allowed
 * @property {boolean} isConnected whether this node answers
 * @property {string | null} staleReason why the open page could not be refreshed; null: it was
 * @property {Deleted[]} deleted newest first
 */

/** @type {State} */
let state = { me: null, cluster: null, clusterFault: null, health: null, isConnected: true, staleReason: null, deleted: [] };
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
 * Call `draw` now, and whenever one of these members has another value.
 *
 * @param {(keyof State)[]} members
 * @param {AbortSignal | null} signal ends it
 * @param {(state: Readonly<State>) => void} draw
 */
export function watch(members, signal, draw) {
  let seen = members.map((member) => state[member]);
  const look = () => {
    const now = members.map((member) => state[member]);
    if (now.every((value, index) => value === seen[index])) return;
    seen = now;
    draw(state);
  };
  changed.addEventListener("change", look, signal ? { signal } : {});
  draw(state);
}

/** Return the words for an empty list: a locked cluster leaves out what the user has no right to. */
export function thatYouMaySee() {
  return state.me?.locked ? " that you may see" : "";
}

/** Return whether there are databases in which the user has no right: their names are hidden. */
export function hidesDatabases() {
  return state.cluster?.groups.some((/** @type {any} */ group) => group.id !== 0 && group.database === null) ?? false;
}

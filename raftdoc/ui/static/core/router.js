/**
 * The URL fragment determines what is shown: `#/data/shop/orders?filter=...`. This makes the Back button, bookmarks and
 * shared links work.
 *
 * @typedef {object} Address
 * @property {string} page the first segment
 * @property {string[]} path the other segments
 * @property {Record<string, string>} query
 */

/** @returns {Address} */
export function address() {
  const [path, query = ""] = location.hash.replace(/^#\/?/, "").split(/\?(.*)/s);
  const [page = "", ...rest] = path.split("/").filter(Boolean).map(decodeSegment);
  return { page, path: rest, query: Object.fromEntries(new URLSearchParams(query)) };
}

/** @param {string} segment */
function decodeSegment(segment) {
  try {
    return decodeURIComponent(segment);
  } catch {
    return segment;
  }
}

/**
 * Build a link: `link("data", ["shop", "orders"], {filter})`.
 *
 * @param {string} page
 * @param {string[]} [path]
 * @param {Record<string, string | null | undefined>} [query]
 */
export function link(page, path = [], query = {}) {
  const given = Object.entries(query).filter(([, value]) => value !== null && value !== undefined && value !== "");
  const asked = new URLSearchParams(/** @type {[string, string][]} */ (given)).toString();
  return `#/${[page, ...path].map(encodeURIComponent).join("/")}${asked ? `?${asked}` : ""}`;
}

/** The address of the displayed page. While the user is asked to confirm leaving, `location` already has the new address. */
let displayedHash = location.hash;

/** Record that the page for the current address is now displayed. */
export function markDisplayed() {
  displayedHash = location.hash;
}

/** Restore the address of the displayed page. */
export function restoreAddress() {
  history.replaceState(null, "", displayedHash || "#");
}

/** @param {string} to a link */
export function go(to) {
  location.hash = to;
}

/**
 * Change the address without reopening the page. If the user has just navigated away, that address stays.
 *
 * @param {string} to a link
 */
export function replaceAddress(to) {
  if (location.hash !== displayedHash) return;
  history.replaceState(null, "", to);
  displayedHash = location.hash;
}

/** @typedef {{title: string, text: string}} Warning */

export const NOT_SAVED = { title: "Leave without saving?", text: "What you changed here is not saved." };

/** @type {(() => Warning | false) | null} */
let unsavedCheck = null;

/** Set the function that computes `unsavedWarning`; null removes it. @param {(() => Warning | false) | null} check */
export function setUnsavedCheck(check) {
  unsavedCheck = check;
}

/** Return the warning to show if the user leaves the page, or false if nothing would be lost. */
export function unsavedWarning() {
  return unsavedCheck?.() ?? false;
}

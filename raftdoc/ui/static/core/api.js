/**
 * Sends the page's requests through the JavaScript client, to the node that served the page and to no other host.
 *
 * Errors are thrown as `Problem`s. A request that needs a login waits for the login and is then resent, so the user's input
 * is not lost. A write with the `once` option is retried until its outcome is known. Other requests fail immediately, so that
 * the page can show the error.
 */

import { Client, RaftdocError as Problem, isSegment, randomHex, readLines, readText as readBody, sleep } from "../raftdoc.js";
import * as store from "./store.js";
import { parse, plain, write } from "./json.js";

export { Problem, isSegment, randomHex, sleep };
export { etagOf as revisionOf } from "../raftdoc.js";

const RETRY_MS = 60_000;

/**
 * Return whether a line of a bulk request failed for a reason other than its document. An earlier attempt may have applied
 * the line, including an attempt that the browser retried without notifying the page.
 *
 * @param {any} line a line of the response
 */
export function isUndecided(line) {
  const isUnstored = !new Problem(409, line.error ?? {}).isStored;
  return line.status >= 500 || [401, 429].includes(line.status) || line.error?.outcome === "unknown" || isUnstored;
}

/**
 * @typedef {object} Options
 * @property {any} [body] a Json or plain value; a string or a Blob is sent unchanged
 * @property {string} [type] media type of the body
 * @property {Record<string, string>} [headers]
 * @property {AbortSignal | null} [signal]
 * @property {boolean} [once] apply the write exactly once, however often it has to be retried
 * @property {string} [key] the idempotency key, if the caller may send the same write again later
 * @property {(text: string) => boolean} [isPartial] with `once`: whether a retry may complete what this response reports as
 *   not done
 * @property {(why: Problem) => void} [onWait] called before a write is sent again
 * @property {string[]} [exact] response fields to keep as Json, which preserves the digits and field order of user data
 * @property {boolean} [noLogin] fail with 401 instead of asking for a login
 * @property {number} [silenceMs] report the node as unreachable after this long without a response; the request continues
 */

/** @type {() => Promise<void>} */
let logIn = () => Promise.reject(new Problem(401, { detail: "Log in first." }));

/** The node enforces the deadlines. The session is a cookie, so a login provides no token. */
const DEFAULTS = { headers: { "Raftdoc-Page": "1" }, timeoutMs: Infinity, retryMs: 0 };
const client = new Client("/", { ...DEFAULTS, token: async ({ rejection }) => void (rejection && (await logIn())) });
const clientWithoutLogin = new Client("/", DEFAULTS);

/**
 * Set the function that prompts for a login.
 *
 * @param {() => Promise<void>} prompt
 */
export function onLoginRequired(prompt) {
  logIn = prompt;
}

/**
 * Send a request and return the response. Throw a Problem if the status is 400 or above.
 *
 * @param {string} method
 * @param {string} path
 * @param {Options} [options]
 * @returns {Promise<Response>}
 */
export async function send(method, path, options = {}) {
  const { body, signal, once, isPartial } = options;
  /** The latest response to a write with `once`, and the error that made the client retry it. @type {[Response, Problem] | undefined} */
  let partial;
  /** Read the whole body inside the retry loop: a truncated response does not show what was written. @param {Response} response */
  const readWhole = async (response) => {
    const text = await readText(response.clone(), signal);
    if (!isPartial?.(text)) return response;
    partial = [response, new Problem(503, { detail: "Some lines are not written yet." })];
    throw partial[1];
  };
  const request = {
    body: body === undefined || typeof body === "string" || body instanceof Blob ? body : write(body),
    headers: { ...(options.type && { "Content-Type": options.type }), ...options.headers },
    signal,
    idempotencyKey: options.key ?? (once ? newIdempotencyKey() : null),
    retryMs: once ? RETRY_MS : 0,
    onRetry: options.onWait,
    fetch: (/** @type {string} */ url, /** @type {RequestInit} */ init) => fetchAndReport(url, init, options.silenceMs),
  };
  try {
    return await (options.noLogin ? clientWithoutLogin : client).request(method, path, request, once ? readWhole : (response) => response);
  } catch (error) {
    signal?.throwIfAborted();
    if (partial && error === partial[1]) return partial[0];
    // The page generates its keys, so an earlier attempt arrived before a different user logged in.
    if (error instanceof Problem && error.code === "key_reused") error.outcome = "unknown";
    throw error;
  }
}

/**
 * Make one attempt, and report to the page's banner whether the node responds.
 *
 * @param {string} url
 * @param {RequestInit} init
 * @param {number} [silenceMs]
 */
async function fetchAndReport(url, init, silenceMs) {
  const silence = silenceMs && setTimeout(() => setConnected(false), silenceMs);
  try {
    const response = await fetch(url, { ...init, cache: "no-store" });
    setConnected(!response.ok || response.headers.has("Raftdoc-Node"));
    return response;
  } catch {
    init.signal?.throwIfAborted();
    setConnected(false);
    throw new Problem(0, { code: "unreachable", detail: "This node does not answer." });
  } finally {
    clearTimeout(silence);
  }
}

/** @param {boolean} isConnected */
function setConnected(isConnected) {
  if (store.get().isConnected !== isConnected) store.set({ isConnected });
}

/**
 * Read the whole response body. Throw a Problem with status 0 if the connection breaks.
 *
 * @param {Response} response
 * @param {AbortSignal | null} [signal]
 */
export function readText(response, signal) {
  return readBody(response, { signal, timeoutMs: Infinity });
}

/**
 * GET metadata (not user documents), and return it as plain objects.
 *
 * @param {string} path
 * @param {Options} [options]
 * @returns {Promise<any>}
 */
export async function get(path, options = {}) {
  return call("GET", path, undefined, options);
}

/**
 * Send a request, and return the response body as plain objects, or null if it is empty.
 *
 * @param {string} method
 * @param {string} path
 * @param {any} [body]
 * @param {Options} [options]
 * @returns {Promise<any>}
 */
export async function call(method, path, body, options = {}) {
  const text = await readText(await send(method, path, { ...options, body }), options.signal);
  if (!text) return null;
  return options.exact ? plain(parse(text), options.exact) : JSON.parse(text);
}

/**
 * Change anything other than documents. Like `call`, but with an idempotency key: if the connection breaks before the
 * response, the browser resends the request on its own without notifying the page.
 *
 * @param {string} method
 * @param {string} path
 * @param {any} [body]
 * @param {Options} [options]
 * @returns {Promise<any>}
 */
export function change(method, path, body, options = {}) {
  return call(method, path, body, { ...options, key: newIdempotencyKey() });
}

/**
 * Like `call`, but return Json, which preserves every digit. Use this for user documents.
 *
 * @param {string} method
 * @param {string} path
 * @param {any} [body]
 * @param {Options} [options]
 * @returns {Promise<import("./json.js").JsonObject>}
 */
export async function callExact(method, path, body, options = {}) {
  return parse(await readText(await send(method, path, { ...options, body }), options.signal));
}

/**
 * Yield batches of response lines as they arrive. Throw a Problem with status 0 if the connection breaks.
 *
 * @param {string} path
 * @param {Options} [options]
 * @returns {AsyncGenerator<string[]>}
 */
export async function* streamLines(path, options = {}) {
  const headers = { Accept: "application/x-ndjson", ...options.headers };
  yield* readLines(await send("GET", path, { ...options, headers }), { signal: options.signal, timeoutMs: Infinity });
}

export function newIdempotencyKey() {
  return `page-${randomHex(16)}`;
}

/**
 * Call `load` now and then every `ms` until the signal aborts. Polling pauses while the page is hidden.
 *
 * @param {number} ms
 * @param {AbortSignal} signal
 * @param {() => Promise<void>} load responsible for displaying its own Problems, which are ignored here
 */
export async function poll(ms, signal, load) {
  while (!signal.aborted) {
    try {
      if (!document.hidden) await load();
      await sleep(ms, signal);
    } catch (error) {
      if (signal.aborted) return;
      if (!(error instanceof Problem)) throw error;
      // Retrying cannot fix a missing permission.
      if (error.status === 403) return;
      await sleep(ms, signal).catch(() => {});
    }
  }
}

/**
 * Call `load` once, then start polling it. The caller awaits only the first call and displays its error. Later errors appear
 * in the banner.
 *
 * @param {number} ms
 * @param {AbortSignal} signal
 * @param {() => Promise<void>} load
 */
export async function loadAndPoll(ms, signal, load) {
  await load();
  signal.addEventListener("abort", () => store.set({ staleReason: null }));
  const refresh = async () => {
    try {
      await load();
      store.set({ staleReason: null });
    } catch (error) {
      if (error instanceof Problem && error.status && !signal.aborted) store.set({ staleReason: error.message });
      throw error;
    }
  };
  sleep(ms, signal).then(
    () => poll(ms, signal, refresh),
    () => {},
  );
}

// Paths --------------------------------------------------------------------------------------------

/**
 * Build a path under /v1 from its segments.
 *
 * @param {...string} segments
 */
export function path(...segments) {
  return `/v1/${segments.map(encodeURIComponent).join("/")}`;
}

/**
 * @param {string} database
 * @param {string} collection
 * @param {...string} rest
 */
export function collectionPath(database, collection, ...rest) {
  return path("dbs", database, "collections", collection, ...rest);
}

/**
 * @param {string} database
 * @param {string} collection
 * @param {any} id any `_id`: most strings are used directly as the segment, and other values are written as JSON
 * @param {"docs" | "history"} [resource]
 */
export function documentPath(database, collection, id, resource = "docs") {
  if (isSegment(id)) return collectionPath(database, collection, resource, id);
  return `${collectionPath(database, collection, resource, write(id))}?id_type=json`;
}

/**
 * @param {string} database
 * @param {string} collection
 * @param {string} name
 */
export function indexPath(database, collection, name) {
  if (isSegment(name)) return collectionPath(database, collection, "indexes", name);
  return `${collectionPath(database, collection, "indexes", JSON.stringify(name))}?name_type=json`;
}

/**
 * Build a query string. Null, undefined and empty values are omitted.
 *
 * @param {Record<string, string | number | boolean | null | undefined>} parameters
 */
export function queryString(parameters) {
  const given = Object.entries(parameters).filter(([, value]) => value !== null && value !== undefined && value !== "");
  return given.length ? `?${given.map(([name, value]) => `${name}=${encodeURIComponent(String(value))}`).join("&")}` : "";
}

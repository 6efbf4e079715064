/**
 * Sends requests to the node that served this page, and to no other host.
 *
 * Errors are thrown as `Problem`s. A request that needs a login waits for the login and is then resent, so the user's input
 * is not lost. A write with the `once` option is retried until its outcome is known. The idempotency key makes that safe,
 * even during a leader election.
 */

import * as store from "./store.js";
import { parse, plain, write } from "./json.js";

const RETRY_MS = 60_000;
const BACKOFF_MS = 300;
const BACKOFF_MAX_MS = 3_000;
/** `Feature.ADMIN_KEYS` of the node. */
const ADMIN_KEYS_LEVEL = 5;
const STORED_STATUSES = [404, 409, 412, 422];
/** The page generates its own keys, so this code means that an earlier attempt arrived before a different user logged in. */
const KEY_REUSED = "key_reused";
const UNDECIDED_CODES = ["cancelled", "database_not_found", "upgrade_unfinished", KEY_REUSED];

/** An error response, or a request that got no response (`status` 0). */
export class Problem extends Error {
  /**
   * @param {number} status
   * @param {any} details the fields of application/problem+json
   * @param {number} [retryAfterMs]
   */
  constructor(status, details, retryAfterMs = 0) {
    super(details.detail || details.title || `the node answered ${status}`);
    this.status = status;
    /** @type {string} */
    this.code = details.code ?? "";
    /** @type {"applied" | "not_applied" | "unknown" | undefined} */
    this.outcome = details.outcome;
    this.isRetryable = Boolean(details.retryable);
    /** @type {{pointer?: string, line?: number, detail?: string}[]} */
    this.places = details.errors ?? [];
    this.details = details;
    this.retryAfterMs = retryAfterMs;
  }
}

/**
 * Return whether the cluster stores this error under the write's idempotency key. If so, it also applies to earlier
 * attempts.
 *
 * @param {Problem} problem
 */
export function isStoredError(problem) {
  return STORED_STATUSES.includes(problem.status) && !UNDECIDED_CODES.includes(problem.code);
}

/**
 * Return whether a line of a bulk request failed for a reason other than its document. An earlier attempt may have applied
 * the line, including an attempt that the browser retried without notifying the page.
 *
 * @param {any} line a line of the response
 */
export function isUndecided(line) {
  return line.status >= 500 || [401, 429].includes(line.status) || line.error?.outcome === "unknown" || UNDECIDED_CODES.includes(line.error?.code);
}

/**
 * @typedef {object} Options
 * @property {any} [body] a Json or plain value; a string or a Blob is sent unchanged
 * @property {string} [type] media type of the body
 * @property {Record<string, string>} [headers]
 * @property {AbortSignal | null} [signal]
 * @property {boolean} [once] apply the write exactly once, however often it has to be retried
 * @property {string} [key] with `once`: the idempotency key, if the caller may send the same write again later
 * @property {(text: string) => boolean} [isPartial] with `once`: whether a retry may complete what this response reports as
 *   not done
 * @property {(why: Problem) => void} [onWait] called before a write is sent again
 * @property {string[]} [exact] response fields to keep as Json, which preserves the digits and field order of user data
 * @property {boolean} [noLogin] fail with 401 instead of asking for a login
 * @property {number} [silenceMs] report the node as unreachable after this long without a response; the request continues
 */

/** @type {() => Promise<void>} */
let logIn = () => Promise.reject(new Problem(401, { detail: "Log in first." }));
/** Counts logins. A request sent before a login may get its 401 afterwards; it is then resent without prompting again. */
let loginCount = 0;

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
  // Request exact types, so that a document keeps its 64-bit integers when it is edited, exported or restored.
  const headers = /** @type {Record<string, string>} */ ({ "Raftdoc-Page": "1", Prefer: "types=exact", ...options.headers });
  let body = options.body;
  if (body !== undefined) {
    headers["Content-Type"] = options.type ?? "application/json";
    if (typeof body !== "string" && !(body instanceof Blob)) body = write(body);
  }
  if (!options.once) return sendAttempt(method, path, headers, body, options);
  headers["Idempotency-Key"] = options.key ?? newIdempotencyKey();
  let wasUnknown = false;
  const until = performance.now() + RETRY_MS;
  for (let backoff = BACKOFF_MS; ; backoff = Math.min(2 * backoff, BACKOFF_MAX_MS)) {
    try {
      const response = await sendAttempt(method, path, headers, body, options);
      // Read the whole body inside the retry loop: a truncated response does not show what was written.
      const text = await readText(response.clone(), options.signal);
      if (!options.isPartial?.(text) || performance.now() > until) return response;
      wasUnknown = true;
      await sleep(backoff, options.signal);
    } catch (error) {
      if (!(error instanceof Problem)) throw error;
      fillOutcome(error);
      const mayRetry = error.isRetryable || (error.outcome === "unknown" && error.code !== "cancelled");
      wasUnknown ||= error.outcome === "unknown" || error.code === KEY_REUSED;
      if (wasUnknown && error.outcome !== "applied" && !isStoredError(error)) error.outcome = "unknown";
      if (!mayRetry || error.code === "key_expired" || performance.now() > until) throw error;
      options.onWait?.(error);
      await sleep(Math.max(backoff, Math.min(error.retryAfterMs, BACKOFF_MAX_MS)), options.signal);
    }
  }
}

/**
 * @param {string} method
 * @param {string} path
 * @param {Record<string, string>} headers
 * @param {any} body
 * @param {Options} options
 * @returns {Promise<Response>}
 */
async function sendAttempt(method, path, headers, body, options) {
  const loginsBefore = loginCount;
  const silence = options.silenceMs && setTimeout(() => setConnected(false), options.silenceMs);
  let response;
  try {
    response = await fetch(path, { method, headers, body, signal: options.signal ?? null, cache: "no-store" });
  } catch (error) {
    if (options.signal?.aborted) throw error;
    setConnected(false);
    throw new Problem(0, { detail: "This node does not answer.", outcome: method === "GET" ? undefined : "unknown" });
  } finally {
    clearTimeout(silence);
  }
  // Safety: a proxy's login page also has status 200.
  if (response.ok && !response.headers.has("Raftdoc-Node")) {
    setConnected(false);
    const detail = "A proxy or another server answered, not this node. It may want a login.";
    throw new Problem(0, { detail, outcome: method === "GET" ? undefined : "unknown" });
  }
  setConnected(true);
  if (response.ok || response.status === 304) return response;
  const problem = await readProblem(response, options.signal);
  if (problem.status === 401 && problem.code === "login_required" && !options.noLogin) {
    if (loginsBefore === loginCount) {
      await logIn();
      loginCount++;
    }
    return sendAttempt(method, path, headers, body, options);
  }
  throw problem;
}

/**
 * Default the outcome to "unknown": neither a broken connection nor a proxy timeout reports one.
 *
 * @param {Problem} problem the error of a write
 */
function fillOutcome(problem) {
  if (problem.status === 0 || problem.status >= 500) problem.outcome ??= "unknown";
}

/** @param {boolean} isConnected */
function setConnected(isConnected) {
  if (store.get().isConnected !== isConnected) store.set({ isConnected });
}

/** @param {Response} response @param {AbortSignal | null} [signal] */
async function readProblem(response, signal) {
  const text = await readText(response, signal);
  const retryAfterMs = 1000 * Number(response.headers.get("Retry-After") ?? 0);
  try {
    return new Problem(response.status, JSON.parse(text), retryAfterMs);
  } catch {
    return new Problem(response.status, { detail: text.slice(0, 200) }, retryAfterMs);
  }
}

/**
 * Read the whole response body. Throw a Problem with status 0 if the connection breaks.
 *
 * @param {Response} response
 * @param {AbortSignal | null} [signal]
 */
export async function readText(response, signal) {
  try {
    return await response.text();
  } catch (error) {
    if (signal?.aborted) throw error;
    throw new Problem(0, { detail: "The connection to this node broke." });
  }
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
  let text;
  try {
    text = await readText(await send(method, path, { ...options, body }), options.signal);
  } catch (error) {
    if (error instanceof Problem && method !== "GET") fillOutcome(error);
    throw error;
  }
  if (!text) return null;
  return options.exact ? plain(parse(text), options.exact) : JSON.parse(text);
}

/**
 * Change a database, a collection or an index. Like `call`, but with an idempotency key: if the connection breaks before the
 * response, the browser resends the request on its own without notifying the page.
 *
 * @param {string} method
 * @param {string} path
 * @param {any} [body]
 * @param {Options} [options]
 * @returns {Promise<any>}
 */
export function change(method, path, body, options = {}) {
  return call(method, path, body, { ...options, headers: { ...options.headers, "Idempotency-Key": newIdempotencyKey() } });
}

/**
 * Like `change`, for users, roles, tokens, backup schedules and members. In an older cluster the request has no key: behind a
 * load balancer, it may reach a node that rejects one.
 *
 * @param {string} method
 * @param {string} path
 * @param {any} [body]
 * @param {Options} [options]
 * @returns {Promise<any>}
 */
export function administer(method, path, body, options) {
  return (takesAdminKeys() ? change : call)(method, path, body, options);
}

/** Return whether `administer` sends an idempotency key. */
export function takesAdminKeys() {
  return (store.get().cluster?.level ?? ADMIN_KEYS_LEVEL) >= ADMIN_KEYS_LEVEL;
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
  const response = await send("GET", path, { ...options, headers });
  if (!response.body) return;
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (;;) {
    const { done, value } = await reader.read().catch((error) => {
      if (options.signal?.aborted) throw error;
      throw new Problem(0, { detail: "The connection to this node broke." });
    });
    if (done) return;
    const parts = (rest + value).split("\n");
    rest = parts.pop() ?? "";
    const whole = parts.filter(Boolean);
    if (whole.length) yield whole;
  }
}

/** Generate an idempotency key. (`crypto.randomUUID` is unavailable on pages without TLS.) */
export function newIdempotencyKey() {
  return `page-${randomHex(16)}`;
}

/** @param {number} byteCount */
export function randomHex(byteCount) {
  return [...crypto.getRandomValues(new Uint8Array(byteCount))].map((byte) => byte.toString(16).padStart(2, "0")).join("");
}

/**
 * @param {number} ms
 * @param {AbortSignal | null} [signal]
 * @returns {Promise<void>}
 */
export function sleep(ms, signal) {
  return new Promise((resolve, reject) => {
    const timer = setTimeout(resolve, ms);
    signal?.addEventListener("abort", () => {
      clearTimeout(timer);
      reject(signal.reason);
    });
  });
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
 * Return the document revision from a response's ETag. Strip the suffix that a node adds when it compresses the body, and
 * the weak marker that a compressing proxy adds.
 *
 * @param {Response} response
 */
export function revisionOf(response) {
  return (response.headers.get("ETag") ?? "").replace(/^W\//, "").replace(/-(gzip|zstd)"$/, '"');
}

/**
 * @param {string} database
 * @param {string} collection
 * @param {any} id any `_id`: most strings are used directly as the segment, and other values are written as JSON
 */
export function documentPath(database, collection, id) {
  if (isSegment(id)) return collectionPath(database, collection, "docs", id);
  return `${collectionPath(database, collection, "docs", write(id))}?id_type=json`;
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
 * Return whether a value can be used directly as a path segment. Browsers resolve `.` and `..` even when they are escaped.
 *
 * @param {unknown} value
 */
export function isSegment(value) {
  return typeof value === "string" && !["", ".", ".."].includes(value);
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

/**
 * Requests to the node that served this page, and to no other host.
 *
 * Errors are `Problem`s. A request that needs a login waits for it and is then sent again, so that nothing typed is lost.
 * A write with `once` is sent until its outcome is known: the idempotency key makes that safe, also while a new leader
 * is elected.
 */

import * as store from "./store.js";
import { parse, plain, write } from "./json.js";

const RETRY_MS = 60_000;
const PAUSE_MS = 300;
const PAUSE_MAX_MS = 3_000;
const REMEMBERED_STATUSES = [404, 409, 412, 422];
/** The page makes its own keys. So this code means that an earlier attempt has arrived, before another user logged in. */
const KEY_REUSED = "key_reused";
const UNDECIDED_CODES = ["cancelled", "database_not_found", "upgrade_unfinished", KEY_REUSED];

/** An answer with an error, or none at all (`status` 0). */
export class Problem extends Error {
  /**
   * @param {number} status
   * @param {any} details the members of application/problem+json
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
 * Return whether the cluster keeps a refusal under the key of its write. It then holds for earlier attempts, too.
 *
 * @param {Problem} refusal
 */
export function isRemembered(refusal) {
  return REMEMBERED_STATUSES.includes(refusal.status) && !UNDECIDED_CODES.includes(refusal.code);
}

/**
 * Return whether a line of a bulk failed for another reason than its document. An earlier attempt may have done it,
 * also one that the browser has repeated without telling the page.
 *
 * @param {any} line of the answer
 */
export function isUndecided(line) {
  return line.status >= 500 || [401, 429].includes(line.status) || line.error?.outcome === "unknown" || UNDECIDED_CODES.includes(line.error?.code);
}

/**
 * @typedef {object} Options
 * @property {any} [body] a Json or plain value; a string or a Blob is sent as it is
 * @property {string} [type] media type of the body
 * @property {Record<string, string>} [headers]
 * @property {AbortSignal | null} [signal]
 * @property {boolean} [once] do the write exactly once, however often it has to be sent
 * @property {string} [key] with `once`: the idempotency key, if the caller may send the same write again later
 * @property {(text: string) => boolean} [isPartial] with `once`: whether another attempt may do what this answer has left
 * @property {(why: Problem) => void} [onWait] called before a write is sent again
 * @property {string[]} [exact] members of the answer that stay Json: what users wrote, with every digit and in its order
 * @property {boolean} [noLogin] fail with 401 instead of asking for a login
 * @property {number} [silenceMs] after this long without an answer, the page says that the node does not answer; the request continues
 */

/** @type {() => Promise<void>} */
let logIn = () => Promise.reject(new Problem(401, { detail: "Log in first." }));
/** A request that was sent before a login gets a 401 after it. It is sent again without a new login. */
let loginCount = 0;

/**
 * Say how a login is asked for.
 *
 * @param {() => Promise<void>} ask
 */
export function onLoginRequired(ask) {
  logIn = ask;
}

/**
 * Send a request; return the answer with its status below 400.
 *
 * @param {string} method
 * @param {string} path
 * @param {Options} [options]
 * @returns {Promise<Response>}
 */
export async function send(method, path, options = {}) {
  // With exact types, a document that is edited, exported or put back keeps its longs.
  const headers = /** @type {Record<string, string>} */ ({ "Raftdoc-Page": "1", Prefer: "types=exact", ...options.headers });
  let body = options.body;
  if (body !== undefined) {
    headers["Content-Type"] = options.type ?? "application/json";
    if (typeof body !== "string" && !(body instanceof Blob)) body = write(body);
  }
  if (!options.once) return attempt(method, path, headers, body, options);
  headers["Idempotency-Key"] = options.key ?? freshKey();
  let wasUnknown = false;
  const until = performance.now() + RETRY_MS;
  for (let pause = PAUSE_MS; ; pause = Math.min(2 * pause, PAUSE_MAX_MS)) {
    try {
      const answer = await attempt(method, path, headers, body, options);
      // An answer that breaks off does not tell what was written.
      const text = await textOf(answer.clone(), options.signal);
      if (!options.isPartial?.(text) || performance.now() > until) return answer;
      wasUnknown = true;
      await sleep(pause, options.signal);
    } catch (error) {
      if (!(error instanceof Problem)) throw error;
      fillOutcome(error);
      const mayRetry = error.isRetryable || (error.outcome === "unknown" && error.code !== "cancelled");
      wasUnknown ||= error.outcome === "unknown" || error.code === KEY_REUSED;
      if (wasUnknown && error.outcome !== "applied" && !isRemembered(error)) error.outcome = "unknown";
      if (!mayRetry || error.code === "key_expired" || performance.now() > until) throw error;
      options.onWait?.(error);
      await sleep(Math.max(pause, Math.min(error.retryAfterMs, PAUSE_MAX_MS)), options.signal);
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
async function attempt(method, path, headers, body, options) {
  const loginsBefore = loginCount;
  const silence = options.silenceMs && setTimeout(() => connected(false), options.silenceMs);
  let answer;
  try {
    answer = await fetch(path, { method, headers, body, signal: options.signal ?? null, cache: "no-store" });
  } catch (error) {
    if (options.signal?.aborted) throw error;
    connected(false);
    throw new Problem(0, { detail: "This node does not answer.", outcome: method === "GET" ? undefined : "unknown" });
  } finally {
    clearTimeout(silence);
  }
  // Safety: the login page of a proxy has the status 200 too.
  if (answer.ok && !answer.headers.has("Raftdoc-Node")) {
    connected(false);
    const detail = "A proxy or another server answered, not this node. It may want a login.";
    throw new Problem(0, { detail, outcome: method === "GET" ? undefined : "unknown" });
  }
  connected(true);
  if (answer.ok || answer.status === 304) return answer;
  const problem = await problemOf(answer, options.signal);
  if (problem.status === 401 && problem.code === "login_required" && !options.noLogin) {
    if (loginsBefore === loginCount) {
      await logIn();
      loginCount++;
    }
    return attempt(method, path, headers, body, options);
  }
  throw problem;
}

/** A broken connection and a proxy that gives up name no outcome. @param {Problem} problem of a write */
function fillOutcome(problem) {
  if (problem.status === 0 || problem.status >= 500) problem.outcome ??= "unknown";
}

/** @param {boolean} isConnected */
function connected(isConnected) {
  if (store.get().isConnected !== isConnected) store.set({ isConnected });
}

/** @param {Response} answer @param {AbortSignal | null} [signal] */
async function problemOf(answer, signal) {
  const text = await textOf(answer, signal);
  const retryAfterMs = 1000 * Number(answer.headers.get("Retry-After") ?? 0);
  try {
    return new Problem(answer.status, JSON.parse(text), retryAfterMs);
  } catch {
    return new Problem(answer.status, { detail: text.slice(0, 200) }, retryAfterMs);
  }
}

/**
 * Read an answer to its end. If the connection breaks, that is a Problem with the status 0.
 *
 * @param {Response} answer
 * @param {AbortSignal | null} [signal]
 */
export async function textOf(answer, signal) {
  try {
    return await answer.text();
  } catch (error) {
    if (signal?.aborted) throw error;
    throw new Problem(0, { detail: "The connection to this node broke." });
  }
}

/**
 * Get what raftdoc says about itself, as plain objects.
 *
 * @param {string} path
 * @param {Options} [options]
 * @returns {Promise<any>}
 */
export async function get(path, options = {}) {
  return call("GET", path, undefined, options);
}

/**
 * Send a body; return the answer as plain objects, null if it is empty.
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
    text = await textOf(await send(method, path, { ...options, body }), options.signal);
  } catch (error) {
    if (error instanceof Problem && method !== "GET") fillOutcome(error);
    throw error;
  }
  if (!text) return null;
  return options.exact ? plain(parse(text), options.exact) : JSON.parse(text);
}

/**
 * Change a database, a collection or an index: as `call`, with an idempotency key. If a connection breaks before the
 * answer, the browser sends the request again by itself, and does not tell the page.
 *
 * @param {string} method
 * @param {string} path
 * @param {any} [body]
 * @param {Options} [options]
 * @returns {Promise<any>}
 */
export function change(method, path, body, options = {}) {
  return call(method, path, body, { ...options, headers: { ...options.headers, "Idempotency-Key": freshKey() } });
}

/**
 * Ask for documents: as `call`, but the answer is Json that keeps every digit.
 *
 * @param {string} method
 * @param {string} path
 * @param {any} [body]
 * @param {Options} [options]
 * @returns {Promise<import("./json.js").JsonObject>}
 */
export async function callExact(method, path, body, options = {}) {
  return parse(await textOf(await send(method, path, { ...options, body }), options.signal));
}

/**
 * Yield the lines of an answer as they come. If the connection breaks, that is a Problem with the status 0.
 *
 * @param {string} path
 * @param {Options} [options]
 * @returns {AsyncGenerator<string[]>}
 */
export async function* lines(path, options = {}) {
  const headers = { Accept: "application/x-ndjson", ...options.headers };
  const answer = await send("GET", path, { ...options, headers });
  if (!answer.body) return;
  const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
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

/** Make an idempotency key. (`crypto.randomUUID` is missing on pages without TLS.) */
export function freshKey() {
  const bytes = crypto.getRandomValues(new Uint8Array(16));
  return `page-${[...bytes].map((byte) => byte.toString(16).padStart(2, "0")).join("")}`;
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
 * Call `look` now and again every `ms` until the signal ends it. A page that nobody sees asks nothing.
 *
 * @param {number} ms
 * @param {AbortSignal} signal
 * @param {() => Promise<void>} look its Problems are left to what it shows
 */
export async function poll(ms, signal, look) {
  while (!signal.aborted) {
    try {
      if (!document.hidden) await look();
      await sleep(ms, signal);
    } catch (error) {
      if (signal.aborted) return;
      if (!(error instanceof Problem)) throw error;
      // A retry does not help against a missing right.
      if (error.status === 403) return;
      await sleep(ms, signal).catch(() => {});
    }
  }
}

/**
 * Call `look` now, and again as `poll` does. The caller waits for the first time only, and shows its error.
 * The banner shows later errors.
 *
 * @param {number} ms
 * @param {AbortSignal} signal
 * @param {() => Promise<void>} look
 */
export async function lookAndPoll(ms, signal, look) {
  await look();
  signal.addEventListener("abort", () => store.set({ staleReason: null }));
  const refresh = async () => {
    try {
      await look();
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
 * Join a path below /v1 from its segments.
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
 * The revision of the document in an answer: the same whether a node compressed it, or a proxy, which makes the tag weak.
 *
 * @param {Response} answer
 */
export function revisionOf(answer) {
  return (answer.headers.get("ETag") ?? "").replace(/^W\//, "").replace(/-(gzip|zstd)"$/, '"');
}

/**
 * @param {string} database
 * @param {string} collection
 * @param {any} id any `_id`: most strings are their own segment, all else the text of its JSON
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
 * Whether a value can stand in a path as it is. A browser resolves `.` and `..`, also with escapes.
 *
 * @param {unknown} value
 */
export function isSegment(value) {
  return typeof value === "string" && !["", ".", ".."].includes(value);
}

/**
 * Write query parameters; null and undefined are left out.
 *
 * @param {Record<string, string | number | boolean | null | undefined>} parameters
 */
export function search(parameters) {
  const given = Object.entries(parameters).filter(([, value]) => value !== null && value !== undefined && value !== "");
  return given.length ? `?${given.map(([name, value]) => `${name}=${encodeURIComponent(String(value))}`).join("&")}` : "";
}

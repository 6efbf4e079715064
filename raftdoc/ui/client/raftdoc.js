/**
 * The raftdoc client for browsers and Node.js. It is one module without dependencies, so that a page can import it from a node.
 *
 * From top to bottom: errors, the conversion of values, reading responses, `Login` (one user's token and calls), `Transport` (nodes
 * and retries), `WriteQueue` (the order of writes, and their storage), `LiveStream` (the connection that the live queries of a
 * database share), and the public classes `Client`, `Database` and `Collection`.
 * TypeScript checks the types in the comments, and `npm pack` generates the declarations from them.
 */

/** The default deadline of a request on a node. */
const TIMEOUT_MS = 10_000;
/** How much longer than the node the client waits, so that the node's more informative error arrives first. */
const TIMEOUT_MARGIN_MS = 2_000;
/** `fetch` does not report the progress of a request body. So the timeout allows for a slow mobile uplink. */
const UPLOAD_BYTES_PER_MS = 32;
const RETRY_MS = 30_000;
/** Short, because a failover takes about a second. */
const BACKOFF_MS_MIN = 25;
const BACKOFF_MS_MAX = 2_000;
/** Enough retries for a failover, but not for an overload that lasts. Every call earns `RETRIES_PER_CALL` back. */
const RETRY_BUDGET_MAX = 32;
const RETRIES_PER_CALL = 0.2;
/** A node sends a heartbeat at least every 2 seconds for live queries, and every 5 for a change feed. */
const LIVE_SILENCE_MS = 3_500;
const FEED_SILENCE_MS = 15_000;
/** A rejected stream or token works again only after somebody has changed something, such as the user's rights. */
const REJECTED_BACKOFF_MS = 5_000;
/** A browser opens six HTTP/1.1 connections to a node, for all its tabs together. This leaves two for requests. */
const STREAM_SLOTS = 4;
/** A stream without a slot polls: it hangs up shortly after its first event, and reconnects after a pause. */
const POLL_READ_MS = 50;
const POLL_PAUSE_MS = 1_000;
/** The limits of a node. */
const LIVE_QUERIES_MAX = 256;
const SEQUENCE_WRITES_MAX = 100;
/** A sequence may be cut short and sent again, so it is kept small. */
const SEQUENCE_LENGTH_MAX = 256 * 1024;
/** How often a write may get no response from a node that has just responded. Even a poor network rarely fails so often in a row. */
const BLOCKED_ATTEMPTS_MAX = 20;
/** Another tab reports the result of a write immediately after deleting its record, unless that tab has crashed. */
const REPORT_MS_MAX = 5_000;
/** How long the holder of a lock has to respond to a probe. A false alarm costs only one repeated request. */
const LOCK_PROBE_MS = 2_000;
/** `setTimeout` fires immediately if its delay is longer. */
const TIMER_MS_MAX = 2 ** 31 - 1;
const PAGE_SIZE = 1_000;
const EVENT_STREAM = "text/event-stream";
const NDJSON = "application/x-ndjson";

/** @typedef {Record<string, any>} Fields A document, filter, update, projection or stage of a pipeline. */
/** @typedef {"applied" | "not_applied" | "unknown"} Outcome */
/** @typedef {Record<string, 1 | -1> | Map<string, 1 | -1>} Sort */
/** @typedef {string | null | undefined} Token Without a token, the client is an anonymous visitor. */
/** @typedef {(context: {rejection: RaftdocError | null}) => Token | Promise<Token>} TokenSource */

/**
 * @typedef {object} CallOptions The options of any call. The client's options are their defaults.
 * @property {AbortSignal | null} [signal]
 * @property {number} [timeoutMs] the deadline of each attempt; 10 seconds by default
 * @property {number} [retryMs] how long a call is retried after its first failure. By default that is 30 seconds, but a write in
 *   the queue has no limit.
 * @property {(error: RaftdocError) => void} [onRetry] called before each backoff
 * @property {Record<string, string>} [headers]
 * @property {(url: string, init: RequestInit) => Promise<Response>} [fetch] replaces the global `fetch`
 */

/**
 * @typedef {object} ClientFields
 * @property {Token | TokenSource} [token] a function is called before the first request, after `userChanged`, and with the
 *   `rejection` after a node has rejected its token
 * @property {boolean} [ordered] the default of writes: see `WriteOptions`
 * @property {(count: number) => void} [onPendingWrites] called when `Client.pendingWrites` changes
 * @property {string} [writeStore] the name of an IndexedDB database in which waiting writes survive a reload
 * @property {(error: RaftdocError, write: PendingWrite) => void} [onWriteError] called if a stored
 *   write fails after its page has gone; by default the error is logged
 */
/** @typedef {CallOptions & ClientFields} ClientOptions */

/** @typedef {{method: string, path: string, body?: string, context?: any}} PendingWrite */
/**
 * @typedef {CallOptions & {idempotencyKey?: string, ordered?: boolean, context?: unknown}} WriteOptions `ordered: false` bypasses the
 *   queue. `context` is the application's own description of the write: it is stored with the write, but not sent.
 */
/** @typedef {WriteOptions & {ifMatch?: string}} ConditionalOptions `ifMatch`: write only if this is the current ETag. */
/** @typedef {ConditionalOptions & {create?: boolean}} PutOptions `create`: fail instead of replacing. */
/** @typedef {WriteOptions & {upsert?: boolean, sort?: Sort, arrayFilters?: Fields[], collation?: Fields}} UpdateOptions */
/** @typedef {CallOptions & {collation?: Fields}} ReadOptions */
/** @typedef {ReadOptions & {sort?: Sort, projection?: Fields, skip?: number, limit?: number}} FindOptions */

/**
 * @typedef {object} RequestFields
 * @property {string | Blob} [body]
 * @property {boolean} [isWrite] by default, any method but GET and HEAD is a write
 * @property {string | null} [idempotencyKey] by default a write gets a new key; null sends none
 * @property {boolean} [isFile] the request writes a file
 * @property {unknown} [context] see `WriteOptions`
 * @property {(sent: number, total: number) => void} [onProgress] see `Database.upload`
 */
/** @typedef {CallOptions & RequestFields} RequestOptions */

/** @typedef {{_id: any, etag: string}} Written */
/** @typedef {{_id: any, status: number, etag?: string, modified?: boolean}} OperationResult */
/** @typedef {{matched: number, modified: number, upserted_id: any}} UpdateResult */
/** @typedef {{name: string, bytes: number, content_type: string, etag: string, sha256: string | null, uploaded_ms: number}} FileInfo */
/** @typedef {({filter?: Fields, sort?: Sort, skip?: number, limit?: number, projection?: Fields} | {pipeline: Fields[]}) & {collation?: Fields}} LiveQuery */

/**
 * @template T
 * @typedef {Omit<T, "_id"> & {_id?: unknown}} Draft A document that need not have its `_id` yet.
 */

/**
 * @template T
 * @typedef {{insert: Draft<T>}
 *   | {replace: {_id: unknown, document: Draft<T>, upsert?: boolean, if_match?: string}}
 *   | {update: {_id: unknown, update: Fields, filter?: Fields, upsert?: boolean, if_match?: string}}
 *   | {delete: {_id: unknown, if_match?: string}}} Operation
 */

/**
 * @template T
 * @typedef {{op: "insert" | "update" | "replace" | "enter", _id: any, document: T, token: string}
 *   | {op: "delete" | "leave", _id: any, token: string}
 *   | {op: "drop" | "rename" | "ready" | "token", token: string}} Change
 */

/**
 * @typedef {object} LiveOptions
 * @property {(error: RaftdocError) => void} [onError] called if the query is rejected; by default the error is logged. The query
 *   stays open, and gets a result again if the cause goes away.
 * @property {(isCurrent: boolean) => void} [onStatus] called when results begin to arrive, and when the connection fails
 */

/**
 * @template T
 * @typedef {{documents: T[] | undefined, error: RaftdocError | null, isCurrent: boolean}} LiveSnapshot There are no `documents`
 *   before the first result, and during an `error`.
 */

/**
 * @template [T=Fields]
 * @typedef {object} Live A live query. `subscribe` and `getSnapshot` are the arguments of React's `useSyncExternalStore`.
 * @property {(listener: () => void) => () => void} subscribe Call `listener` whenever the snapshot changes, until the returned
 *   function is called.
 * @property {() => LiveSnapshot<T>} getSnapshot Return the same object until something changes.
 * @property {() => Promise<void>} caughtUp Wait until the callback has had a result with all the writes that this client has
 *   finished. Fails if the query is rejected or closed first.
 * @property {() => void} close
 */

// Errors -------------------------------------------------------------------------------------------

/** An error response, or a request that got no response (`status` 0). */
export class RaftdocError extends Error {
  /**
   * @param {number} status
   * @param {Fields} problem the fields of application/problem+json; a proxy's response has none
   * @param {{retryAfterMs?: number, cause?: unknown}} [options]
   */
  constructor(status, problem, options = {}) {
    super(problem.detail || problem.title || `The response has status ${status}.`, options);
    const isIndefinite = status === 0 || status >= 500;
    this.name = "RaftdocError";
    this.status = status;
    /** @type {string} */
    this.code = problem.code ?? "";
    /** Whether the write was applied, by any of its attempts. @type {Outcome} */
    this.outcome = problem.outcome ?? (isIndefinite ? "unknown" : "not_applied");
    /** Whether repeating the call is safe, and may succeed. @type {boolean} */
    this.retryable = problem.retryable ?? (isIndefinite || status === 429);
    /** The locations in the request that caused the error. @type {{pointer?: string, line?: number, detail?: string}[]} */
    this.errors = problem.errors ?? [];
    this.problem = problem;
    this.retryAfterMs = options.retryAfterMs ?? 0;
    /** Repeat the write with this key to resolve an unknown outcome. @type {string | undefined} */
    this.idempotencyKey = undefined;
  }

  /** Whether the cluster stores this error under the write's idempotency key. If so, it also applies to earlier attempts. */
  get isStored() {
    const unstored = ["cancelled", "database_not_found", "path_not_found", "upgrade_unfinished", "key_reused"];
    return [404, 409, 412, 422].includes(this.status) && !unstored.includes(this.code);
  }
}

/** Return whether a rejection also holds for earlier attempts of its write. @param {RaftdocError} error @param {RequestOptions} request */
function coversEarlierAttempts(error, { body, isFile }) {
  // The cluster does not store the conflicts of files and upserts. If a document merely has such a field, the outcome stays unknown.
  const isUpsertConflict = error.code === "duplicate_key" && typeof body === "string" && /"upsert":\s*true/.test(body);
  return error.isStored && !isUpsertConflict && !(isFile && error.status !== 404);
}

/** @param {string} detail @param {any} [cause] */
function connectionError(detail, cause) {
  // Only Node.js reveals that a request was never sent.
  const outcome = cause?.cause?.code === "ECONNREFUSED" ? "not_applied" : "unknown";
  return new RaftdocError(0, { code: "unreachable", detail, outcome }, { cause });
}

/** Return an error that the client itself raises, and that a retry would not fix. @param {string} code @param {string} detail @param {Outcome} [outcome] */
function finalError(code, detail, outcome = "not_applied") {
  return new RaftdocError(0, { code, detail, outcome, retryable: false });
}

/** Convert a problem document inside a stream. @param {Fields} problem */
function streamError(problem) {
  return new RaftdocError(problem.status ?? 500, { outcome: "not_applied", ...problem });
}

/** Return a handler that turns the errors with these codes into null. @param {...string} codes */
function nullIf(...codes) {
  return (/** @type {unknown} */ error) => {
    if (error instanceof RaftdocError && codes.includes(error.code)) return null;
    throw error;
  };
}

// Values -------------------------------------------------------------------------------------------

/** A pattern for whole strings would overflow the stack on a long string with many escapes. */
const ESCAPE_QUOTE_OR_NUMBER = /\\.|"|-?\d[\d.eE+-]*/g;
/** The stored text of each parsed date. A `Date` cannot hold microseconds, but they must survive when it is written back. */
const DATE_TEXTS = /** @type {WeakMap<Date, string>} */ (new WeakMap());

/**
 * Parse the JSON of a node. An integer that a number would round becomes a BigInt. A type tag becomes a JavaScript value if
 * `stringify` can restore it, and otherwise stays as it is.
 *
 * @param {string} text
 * @returns {any}
 */
export function parse(text) {
  const tagged = /\d{16}/.test(text) ? tagUnsafeIntegers(text) : text;
  return tagged.includes('"$') ? JSON.parse(tagged, (_, value) => fromTag(value)) : JSON.parse(tagged);
}

/** @param {string} text */
function tagUnsafeIntegers(text) {
  let isInString = false;
  return text.replace(ESCAPE_QUOTE_OR_NUMBER, (token) => {
    if (token === '"') isInString = !isInString;
    return !isInString && /^-?\d+$/.test(token) && !Number.isSafeInteger(Number(token)) ? `{"$numberLong":"${token}"}` : token;
  });
}

/** @param {any} value */
function fromTag(value) {
  if (value === null || typeof value !== "object") return value;
  if (typeof value.$numberLong === "string") return BigInt(value.$numberLong);
  if (typeof value.$numberDouble === "string") return Number(value.$numberDouble);
  if (typeof value.$date === "string" && !Number.isNaN(Date.parse(value.$date))) {
    const date = new Date(value.$date);
    DATE_TEXTS.set(date, value.$date);
    return date;
  }
  if (value.$binary?.subType === "00") return Uint8Array.from(atob(value.$binary.base64), (byte) => byte.charCodeAt(0));
  return value;
}

/**
 * Write a value as JSON with type tags. Unlike `JSON.stringify`, throw a TypeError for a value that cannot be stored: a filter
 * that lost its undefined field would match other documents.
 *
 * @param {any} value
 * @param {string} [name] the field that holds the value, for the error
 * @returns {string}
 */
export function stringify(value, name = "the value") {
  if (value === null || typeof value === "string" || typeof value === "boolean") return JSON.stringify(value);
  if (typeof value === "number") return formatNumber(value);
  if (typeof value === "bigint") return `{"$numberLong":"${value}"}`;
  if (Array.isArray(value)) return `[${Array.from(value, (each) => stringify(each, `an element of ${name}`)).join(",")}]`;
  if (value instanceof Date) return stringify({ $date: formatDate(value) });
  if (value instanceof RegExp) return stringify({ $regularExpression: { pattern: value.source, options: value.flags.replace(/[dgu]/g, "") } });
  if (value instanceof Uint8Array) {
    const base64 = btoa(Array.from(value, (byte) => String.fromCharCode(byte)).join(""));
    return stringify({ $binary: { base64, subType: "00" } });
  }
  if (typeof value?.toJSON === "function") return stringify(value.toJSON(), name);
  const kind = Object.prototype.toString.call(value).slice("[object ".length, -1);
  if (kind !== "Object" && kind !== "Map") throw new TypeError(`${name} is of type ${kind}, which raftdoc cannot store`);
  const fields = kind === "Map" ? [...value] : Object.entries(value);
  return `{${fields.map(([field, each]) => `${JSON.stringify(String(field))}:${stringify(each, field)}`).join(",")}}`;
}

/** @param {Date} date */
function formatDate(date) {
  const stored = DATE_TEXTS.get(date);
  return stored && Date.parse(stored) === date.getTime() ? stored : date.toISOString();
}

/** @param {number} value */
function formatNumber(value) {
  if (!Number.isFinite(value)) return `{"$numberDouble":"${value}"}`;
  if (Object.is(value, -0)) return "-0.0";
  // Without an exponent, the node would take the rounded digits of a large double for an exact integer.
  return Math.abs(value) > Number.MAX_SAFE_INTEGER ? value.toExponential() : String(value);
}

/** Drop the options that the caller did not give. @template {object} T @param {T} options @returns {T} */
function defined(options) {
  return /** @type {T} */ (Object.fromEntries(Object.entries(options).filter(([, value]) => value !== undefined)));
}

/** Encode a name as a path segment. `fetch` resolves `.` and `..` even when they are escaped. @param {string} name */
function segment(name) {
  if (!isSegment(name)) throw new TypeError(`${JSON.stringify(name)} cannot be a name`);
  return encodeURIComponent(name);
}

/** Return whether a value can be used directly as a path segment. @param {unknown} value @returns {value is string} */
export function isSegment(value) {
  return typeof value === "string" && !["", ".", ".."].includes(value);
}

/** Return random bytes as hexadecimal digits. (`crypto.randomUUID` is unavailable on pages without TLS.) @param {number} byteCount */
export function randomHex(byteCount) {
  return Array.from(crypto.getRandomValues(new Uint8Array(byteCount)), (byte) => byte.toString(16).padStart(2, "0")).join("");
}

/** Generate a UUIDv7 (RFC 9562, 5.7). A busy database can evict such idempotency keys early, so it never runs out of space for them. */
function uuid7() {
  const [time, random] = [Date.now().toString(16).padStart(12, "0"), randomHex(9)];
  return `${time.slice(0, 8)}-${time.slice(8)}-7${random.slice(0, 3)}-8${random.slice(3, 6)}-${random.slice(6)}`;
}

// Responses ----------------------------------------------------------------------------------------

/**
 * @param {number} ms
 * @param {AbortSignal | null} [signal]
 * @returns {Promise<void>}
 */
export function sleep(ms, signal) {
  return new Promise((resolve, reject) => {
    signal?.throwIfAborted();
    const finish = () => {
      clearTimeout(timer);
      signal?.removeEventListener("abort", finish);
      if (signal?.aborted) reject(signal.reason);
      else resolve();
    };
    const timer = setTimeout(finish, ms);
    signal?.addEventListener("abort", finish);
  });
}

/**
 * Wait for a node, with a timeout: a frozen node or a lost network does not close the connection.
 *
 * @template T
 * @param {Promise<T>} waiting
 * @param {number} ms
 * @returns {Promise<T>}
 */
function withTimeout(waiting, ms) {
  if (ms > TIMER_MS_MAX) return waiting;
  return new Promise((resolve, reject) => {
    const timer = setTimeout(() => reject(new RaftdocError(0, { code: "timeout", detail: `The node sent nothing for ${Math.round(ms)} ms.` })), ms);
    waiting.then(resolve, reject).finally(() => clearTimeout(timer));
  });
}

/**
 * @template T
 * @param {Promise<T>} waiting
 * @param {AbortSignal | null} [signal]
 * @returns {Promise<T>}
 */
function unlessAborted(waiting, signal) {
  return new Promise((resolve, reject) => {
    const abort = () => reject(signal?.reason);
    if (signal?.aborted) abort();
    signal?.addEventListener("abort", abort);
    waiting.then(resolve, reject).finally(() => signal?.removeEventListener("abort", abort));
  });
}

/**
 * @param {Response} response
 * @param {CallOptions} options `timeoutMs` limits the wait for each chunk, and may change between chunks
 * @returns {AsyncGenerator<Uint8Array<ArrayBuffer>>}
 */
async function* readChunks(response, options) {
  const { signal } = options;
  const reader = response.body?.getReader();
  if (!reader) return;
  try {
    for (let chunk; !(chunk = await withTimeout(reader.read(), options.timeoutMs ?? TIMEOUT_MS)).done; ) {
      signal?.throwIfAborted();
      yield chunk.value;
    }
  } catch (error) {
    signal?.throwIfAborted();
    throw error instanceof RaftdocError ? error : connectionError("The connection to the node broke.", error);
  } finally {
    // Close the connection if the body is unfinished. This fails only with the error that `read` has already thrown.
    reader.cancel().catch(() => {});
  }
}

/** Read a whole response body. Throw a RaftdocError if the connection breaks. @param {Response} response @param {CallOptions} [options] */
export async function readText(response, options = {}) {
  const decoder = new TextDecoder();
  let text = "";
  for await (const chunk of readChunks(response, options)) text += decoder.decode(chunk, { stream: true });
  return text;
}

/**
 * Yield the complete, non-empty lines of a response in batches, as they arrive. Throw a RaftdocError if the connection breaks.
 *
 * @param {Response} response
 * @param {CallOptions} [options]
 * @returns {AsyncGenerator<string[]>}
 */
export async function* readLines(response, options = {}) {
  const decoder = new TextDecoder();
  let rest = "";
  for await (const chunk of readChunks(response, options)) {
    const parts = decoder.decode(chunk, { stream: true }).split("\n");
    parts[0] = rest + parts[0];
    rest = parts.pop() ?? "";
    const lines = parts.filter(Boolean);
    if (lines.length) yield lines;
  }
}

/** Yield the data of server-sent events. A node sends each on one line. @param {Response} response @param {CallOptions} options */
async function* readEvents(response, options) {
  let event = "";
  for await (const lines of readLines(response, options)) {
    for (const line of lines) {
      if (line.startsWith("event:")) event = line.slice("event:".length).trim();
      if (!line.startsWith("data:")) continue;
      const data = parse(line.slice("data:".length));
      if (event === "problem") throw streamError(data);
      yield data;
    }
  }
}

/** @param {Response} response @param {CallOptions} options @returns {Promise<any>} */
async function readJson(response, options) {
  const text = await readText(response, options);
  return text ? parse(text) : null;
}

/** @param {Response} response @param {CallOptions} options */
async function readError(response, options) {
  const text = await readText(response, options);
  const retryAfterMs = 1000 * (Number(response.headers.get("Retry-After")) || 0);
  try {
    return new RaftdocError(response.status, parse(text), { retryAfterMs });
  } catch {
    // The response of a proxy is not a problem document.
    return new RaftdocError(response.status, { detail: text.slice(0, 200) }, { retryAfterMs });
  }
}

/** Return the ETag of a response, without the marks that compression by a node or a proxy adds. @param {Response} response */
export function etagOf(response) {
  return (response.headers.get("ETag") ?? "").replace(/^W\//, "").replace(/-(gzip|zstd)"$/, '"');
}

// Users --------------------------------------------------------------------------------------------

/** Return the issuer and subject of a JWT, or null for any other token. The node verifies them. @param {Token} token */
function userOf(token) {
  try {
    const { iss, sub } = JSON.parse(atob(String(token).split(".")[1].replaceAll("-", "+").replaceAll("_", "/")));
    return JSON.stringify([iss, sub]);
  } catch {
    return null;
  }
}

/** One user's time with a client. Every call belongs to the login in which it was made, and only ever gets that login's token. */
class Login {
  #source;
  #onOtherUser;
  /** The cached token, which concurrent requests share. @type {Promise<Token> | null} */
  #token = null;
  /** The 401 that invalidated the previous token. @type {RaftdocError | null} */
  #rejection = null;
  /** @type {Set<AbortController>} */
  #calls = new Set();
  #isOver = false;
  /** See `userOf`. Null until the first token is known. @type {string | null} */
  user = null;

  /** @param {Token | TokenSource} source @param {(token: Token) => void} onOtherUser @param {Token} [firstToken] */
  constructor(source, onOtherUser, firstToken) {
    this.#source = source;
    this.#onOtherUser = onOtherUser;
    if (firstToken) [this.#token, this.user] = [Promise.resolve(firstToken), userOf(firstToken)];
  }

  get isOver() {
    return this.#isOver;
  }

  get canRefresh() {
    return typeof this.#source === "function";
  }

  /** @returns {Promise<Token>} */
  token() {
    if (!this.#token) {
      this.#token = this.#fetchToken();
      // Do not cache a failure, even if every request that waited for it has been aborted.
      this.#token.catch((error) => {
        this.#token = null;
        if (error?.retryable === false) this.#rejection = null;
      });
    }
    return this.#token;
  }

  async #fetchToken() {
    const source = this.#source;
    if (this.#isOver) return null;
    const token = typeof source === "function" ? await source({ rejection: this.#rejection }) : source;
    // Safety: a renewal can return the token of someone who has logged in through another tab.
    if (this.user !== null && userOf(token) !== this.user && !this.#isOver) this.#onOtherUser(token);
    if (this.#isOver) return null;
    this.user = userOf(token);
    return token;
  }

  /** Stop using a token, unless a concurrent request already has. @param {Promise<Token>} token @param {RaftdocError | null} rejection */
  discard(token, rejection) {
    if (token === this.#token) [this.#token, this.#rejection] = [null, rejection];
  }

  /** Return a signal that also aborts when the login ends, and a function to call when it is no longer needed. @param {AbortSignal | null} [signal] */
  bind(signal) {
    const call = new AbortController();
    this.#calls.add(call);
    return { signal: signal ? AbortSignal.any([call.signal, signal]) : call.signal, release: () => this.#calls.delete(call) };
  }

  static endedError() {
    return finalError("user_changed", "The user has changed since this call was made.");
  }

  end() {
    this.#isOver = true;
    for (const call of this.#calls) call.abort(Login.endedError());
  }
}

// Transport ----------------------------------------------------------------------------------------

/** The names of the slots that this page holds. @type {Set<string>} */
const HELD_SLOTS = new Set();

/**
 * Try to get one of the slots for lasting connections to a node, which the tabs of a browser share.
 *
 * @param {string} url
 * @param {AbortController} connection the slot is held until this is aborted, and losing the slot aborts it
 * @param {boolean} maySteal whether to take the slot of another tab if none is free
 * @returns {Promise<boolean>}
 */
async function takeSlot(url, connection, maySteal) {
  if (!("location" in globalThis)) return true;
  const { signal } = connection;
  const { document, navigator } = globalThis;
  if (!navigator?.locks) {
    // A page without TLS has no locks. Few tabs are visible at a time.
    document?.addEventListener("visibilitychange", () => connection.abort(), { signal });
    return !document?.hidden;
  }
  const hold = (/** @type {string} */ name, /** @type {LockOptions} */ options) =>
    new Promise((resolve) => {
      const onGranted = async (/** @type {Lock | null} */ lock) => {
        resolve(lock !== null);
        if (!lock || signal.aborted) return;
        HELD_SLOTS.add(name);
        await new Promise((release) => signal.addEventListener("abort", release));
        HELD_SLOTS.delete(name);
      };
      // The request fails if the lock is stolen, or before it is granted if the browser denies locks to this page.
      navigator.locks.request(name, options, onGranted).catch(() => (HELD_SLOTS.has(name) ? connection.abort() : resolve(true)));
    });
  const names = Array.from({ length: STREAM_SLOTS }, (_, slot) => `raftdoc stream ${slot} ${url}`).filter((name) => !HELD_SLOTS.has(name));
  for (const name of names) if (await hold(name, { ifAvailable: true })) return true;
  return maySteal && names.length > 0 && hold(names[Math.floor(Math.random() * names.length)], { steal: true });
}

/**
 * Return a replacement for `fetch` that reports the progress of the request's body. Only XMLHttpRequest can do that.
 *
 * @param {(sent: number, total: number) => void} onProgress
 * @returns {(url: string, init: RequestInit) => Promise<Response>}
 */
function fetchWithProgress(onProgress) {
  return (url, { method = "PUT", headers = {}, body, signal }) =>
    new Promise((resolve, reject) => {
      signal?.throwIfAborted();
      const request = new XMLHttpRequest();
      request.open(method, url);
      for (const [name, value] of Object.entries(headers)) request.setRequestHeader(name, value);
      request.upload.onprogress = ({ loaded, total }) => onProgress(loaded, total);
      request.onloadend = () => {
        // Safety: XMLHttpRequest follows a redirect, perhaps with a GET that succeeds without writing.
        if (!request.status || request.responseURL !== new URL(url, location.href).href) return reject(new TypeError("The upload failed."));
        const fields = [...request.getAllResponseHeaders().matchAll(/^(.+?): (.*)$/gm)].map(([, name, value]) => [name, value]);
        resolve(toResponse({ status: request.status, headers: Object.fromEntries(fields), body: request.responseText }));
      };
      signal?.addEventListener("abort", () => request.abort());
      request.send(/** @type {Blob} */ (body));
    });
}

/** @typedef {{url: string, login: Login, token: Promise<Token>}} Target The node and the credential of one attempt. */

/**
 * @typedef {object} Call A request, and what its attempts have shown so far.
 * @property {string} method
 * @property {string} path
 * @property {RequestOptions} options
 * @property {boolean} isWrite
 * @property {boolean} generatesKey
 * @property {string | null | undefined} key a generated key is undefined until the first attempt, so that it is fresh when it is used
 * @property {boolean} wasUnknown whether an attempt may have been applied
 * @property {boolean} hasRefreshed whether the token was replaced after the last response
 * @property {number} failures
 * @property {number} [retryUntil] set by the first failure, because a single attempt of an upload can take longer than `retryMs`
 */

/** Return the headers that are the same in each attempt of a call. @param {Call} call */
function headersOf({ options, key, generatesKey }) {
  return { ...options.headers, ...(key && { "Idempotency-Key": key }), ...(generatesKey && !options.isFile && { "Idempotency-Scope": "request" }) };
}

/** Return the error with which a call ends. @param {Call} call @param {any} cause */
function errorOf({ isWrite, options, key }, cause) {
  const isAborted = isWrite && options.signal?.aborted && !(cause instanceof RaftdocError);
  const error = isAborted ? new RaftdocError(0, { code: "aborted", detail: "The write was aborted." }, { cause }) : cause;
  if (error instanceof RaftdocError) {
    error.idempotencyKey = key ?? undefined;
    if (!isWrite) error.outcome = "not_applied";
    // A new call would have a new key, so it could apply the write twice.
    if (error.outcome !== "not_applied" && !options.idempotencyKey) error.retryable = false;
  }
  return error;
}

/** Return whether a node has rejected a token that can be replaced. @param {Target} target @param {RaftdocError} error */
function canRefresh({ login }, error) {
  return error.status === 401 && !["", "token_unavailable"].includes(error.code) && login.canRefresh;
}

/** A token function usually fails because the network is down, so that is retried unless its error says otherwise. @param {any} cause @returns {never} */
function throwTokenError(cause) {
  throw new RaftdocError(401, { code: "token_unavailable", detail: cause?.message ?? String(cause), retryable: cause?.retryable !== false }, { cause });
}

/** Sends requests to one node until that fails, then to the next. Makes all decisions about retries. */
class Transport {
  #urls;
  #node = 0;
  #defaults;
  #tokenSource;
  #retryBudget = RETRY_BUDGET_MAX;
  /** Whether nodes accept the timestamps in this machine's idempotency keys. A visitor's clock can be far off. */
  #isClockRight = true;
  /** Called after `login` was replaced. @type {(() => void)[]} */
  onUserChange = [];

  /** @param {string[]} urls @param {CallOptions & {token?: Token | TokenSource}} options */
  constructor(urls, { token, ...defaults }) {
    const isHttp = (/** @type {string} */ url) => /^https?:\/\/[^/]/i.test(url) || (url.startsWith("/") && "location" in globalThis);
    if (!urls.length || !urls.every(isHttp)) throw new TypeError(`expected URLs such as http://127.0.0.1:8101, not ${JSON.stringify(urls)}`);
    this.#urls = urls.map((url) => url.replace(/\/+$/, ""));
    this.#tokenSource = token;
    this.#defaults = defaults;
    this.login = this.#newLogin();
  }

  /** @param {Token} [token] the new user's token, if it is known */
  changeUser(token) {
    const previous = this.login;
    this.login = this.#newLogin(token);
    previous.end();
    for (const listener of this.onUserChange) listener();
  }

  /** @param {Token} [token] @returns {Login} */
  #newLogin(token) {
    return new Login(this.#tokenSource, (other) => this.changeUser(other), token);
  }

  /** The URL of the node in use. */
  get url() {
    return this.#urls[this.#node];
  }

  /**
   * @template T
   * @param {string} method
   * @param {string} path
   * @param {RequestOptions} given
   * @param {(response: Response, options: CallOptions) => T | Promise<T>} read
   * @returns {Promise<T>}
   */
  async request(method, path, given, read) {
    const [login, call] = [this.login, this.newCall(method, path, given)];
    const { signal, release } = login.bind(call.options.signal);
    const options = (call.options = { ...call.options, signal });
    try {
      for (;;) {
        const target = this.target(login);
        this.assignKey(call);
        try {
          const result = await read(await this.send(target, method, path, { ...options, headers: headersOf(call) }), options);
          if (login.isOver) signal.throwIfAborted();
          return result;
        } catch (error) {
          const backoffMs = this.backoffOrThrow(call, target, error);
          if (backoffMs) await sleep(backoffMs, signal);
        }
      }
    } catch (cause) {
      if (cause instanceof RaftdocError && cause.code === "user_changed") cause.outcome = "unknown";
      throw errorOf(call, cause);
    } finally {
      release();
    }
  }

  /** @param {string} method @param {string} path @param {RequestOptions} given @returns {Call} */
  newCall(method, path, given) {
    // Safety: the path is appended to a node's URL. Any other beginning could change the host, which gets the token.
    if (!/^\/\w/.test(path)) throw new TypeError(`expected a path such as /v1/me, not ${JSON.stringify(path)}`);
    const options = this.#withDefaults(given);
    const isWrite = options.isWrite ?? !["GET", "HEAD"].includes(method);
    const key = options.idempotencyKey;
    options.signal?.throwIfAborted();
    this.#retryBudget = Math.min(RETRY_BUDGET_MAX, this.#retryBudget + RETRIES_PER_CALL);
    return { method, path, options, isWrite, generatesKey: isWrite && key === undefined, key, wasUnknown: false, hasRefreshed: false, failures: 0 };
  }

  /**
   * Handle the failure of an attempt. Return how long to wait before the next one, or throw the error if the call has failed.
   *
   * @param {Call} call
   * @param {Target} target
   * @param {unknown} error
   * @param {boolean} [isQueued] only the first write of a queue is retried, so it needs neither a time limit nor the budget
   */
  backoffOrThrow(call, target, error, isQueued = false) {
    if (!(error instanceof RaftdocError)) throw error;
    const { isWrite, generatesKey, options } = call;
    this.#onFailure(target, error);
    // A generated key is reused only if an attempt was applied before another user logged in.
    call.wasUnknown ||= isWrite && (error.outcome !== "not_applied" || (generatesKey && error.code === "key_reused"));
    if (!isWrite) error.outcome = "not_applied";
    else if (call.wasUnknown && error.outcome !== "applied" && !coversEarlierAttempts(error, options)) error.outcome = "unknown";

    // A call that waits for long can outlast several tokens.
    if (error.status !== 401) call.hasRefreshed = false;
    if (canRefresh(target, error) && !call.hasRefreshed) call.hasRefreshed = true;
    else if (error.code === "key_ahead" && generatesKey && !call.wasUnknown) call.key = undefined;
    else {
      call.retryUntil ??= performance.now() + (options.retryMs ?? (isQueued ? Infinity : RETRY_MS));
      const backoffMs = this.#backoffMs(error, call.failures++);
      const mayRetry = error.retryable && (call.key || !call.wasUnknown) && performance.now() + backoffMs < call.retryUntil;
      if (!mayRetry || !(isQueued || this.#takeRetry(error))) throw error;
      options.onRetry?.(error);
      return backoffMs;
    }
    return 0;
  }

  /**
   * Yield the events of an endless stream, and reconnect whenever it ends. Yield the error before each reconnection: it is
   * `retryable` unless the stream was rejected. Throw if the user changes.
   *
   * @param {string} method
   * @param {() => {path: string, body?: string}} describe called for each connection
   * @param {RequestOptions} given
   * @param {number} silenceMs
   * @returns {AsyncGenerator<any>}
   */
  async *stream(method, describe, given, silenceMs) {
    const options = this.#withDefaults({ ...given, headers: { ...given.headers, Accept: EVENT_STREAM } });
    const login = this.login;
    const { signal, release } = login.bind(options.signal);
    try {
      for (let failures = 0, hasRefreshed = false, hadFocus = false; ; failures++) {
        const [target, connection] = [this.target(login), new AbortController()];
        let firstEventAt = Infinity;
        // If every node seems silent, then the network or the first result is slow. Wait longer in each round.
        const timeoutMs = silenceMs * Math.min(1 + Math.floor(failures / this.#urls.length), 4);
        const reading = { ...options, timeoutMs, signal: AbortSignal.any([signal, connection.signal]) };
        try {
          // Steal only once for each time that the user comes to this tab, so that two tabs cannot keep stealing from each other.
          const hasFocus = globalThis.document?.hasFocus() ?? false;
          const hasSlot = await takeSlot(target.url, connection, hasFocus && !hadFocus);
          hadFocus = hasFocus;
          const { path, body } = describe();
          const response = await this.send(target, method, path, { ...reading, body, timeoutMs: undefined }, timeoutMs);
          for await (const event of readEvents(response, reading)) {
            signal.throwIfAborted();
            if (!hasSlot && firstEventAt === Infinity) setTimeout(() => connection.abort(), POLL_READ_MS);
            hasRefreshed = false;
            reading.timeoutMs = silenceMs;
            firstEventAt = Math.min(firstEventAt, performance.now());
            yield event;
          }
          throw connectionError("The node ended the stream.");
        } catch (error) {
          signal.throwIfAborted();
          if (connection.signal.aborted) {
            failures = -1;
            await sleep(POLL_PAUSE_MS, signal);
            continue;
          }
          connection.abort();
          if (!(error instanceof RaftdocError)) throw error;
          // A stream that fails immediately after its first event must not reset the backoff.
          if (performance.now() - firstEventAt > BACKOFF_MS_MAX) failures = 0;
          this.#onFailure(target, error);
          if (error.status !== 401) hasRefreshed = false;
          if (canRefresh(target, error) && !hasRefreshed) error.retryable = hasRefreshed = true;
          yield error;
          await sleep(error.retryable ? this.#backoffMs(error, failures) : REJECTED_BACKOFF_MS * (1 + Math.random()), signal);
        } finally {
          connection.abort();
        }
      }
    } finally {
      release();
    }
  }

  /** @param {RequestOptions} options @returns {RequestOptions} */
  #withDefaults(options) {
    // Without exact types, a document that is read and written back would lose the type of its 64-bit integers.
    return { ...this.#defaults, ...defined(options), headers: { Prefer: "types=exact", ...this.#defaults.headers, ...options.headers } };
  }

  /** @param {Call} call @param {boolean} [isQueued] */
  assignKey(call, isQueued = false) {
    // A busy database evicts UUIDv7 keys early. A long upload could outlast such a key, and so could a page that is offline.
    const mayTakeLong = call.options.isFile || (isQueued && "location" in globalThis);
    if (call.generatesKey) call.key ??= this.#isClockRight && !mayTakeLong ? uuid7() : randomHex(16);
  }

  /** @param {Login} login @returns {Target} */
  target(login) {
    return { url: this.url, login, token: login.token() };
  }

  /**
   * Make one attempt, and return a successful response as soon as its headers have arrived.
   *
   * @param {Target} target
   * @param {string} method
   * @param {string} path
   * @param {RequestOptions} options
   * @param {number} [waitMs] how long to wait for the headers
   */
  async send(target, method, path, options, waitMs = (options.timeoutMs ?? TIMEOUT_MS) + TIMEOUT_MARGIN_MS) {
    const { body, signal, timeoutMs = Infinity } = options;
    const token = await unlessAborted(target.token.catch(throwTokenError), signal);
    if (target.login.isOver) throw Login.endedError();
    const headers = {
      ...(token && { Authorization: `Bearer ${token}` }),
      ...(typeof body === "string" && { "Content-Type": "application/json" }),
      ...(timeoutMs !== Infinity && { "Raftdoc-Timeout": `${Math.ceil(timeoutMs)}ms` }),
      ...options.headers,
    };
    // Throw the TypeError of an invalid header here. From `fetch`, it would look like a network error.
    new Headers(headers);
    const timeout = new AbortController();
    const abort = waitMs === Infinity ? signal : AbortSignal.any([timeout.signal, ...(signal ? [signal] : [])]);
    // Safety: `fetch` follows a proxy's redirect of a POST with a GET, which would succeed without writing.
    const init = /** @type {RequestInit} */ ({ method, headers, body, signal: abort, redirect: "error" });
    // A browser's cache makes the requests for one URL wait for each other, also those of other tabs.
    if (options.headers?.Accept === EVENT_STREAM) init.cache = "no-store";
    const uploadMs = (body instanceof Blob ? body.size : (body?.length ?? 0)) / UPLOAD_BYTES_PER_MS;
    const send = options.fetch ?? (options.onProgress && "XMLHttpRequest" in globalThis ? fetchWithProgress(options.onProgress) : fetch);
    let response;
    try {
      response = await withTimeout(send(target.url + path, init), waitMs + uploadMs);
      // Safety: the login page of a proxy also has status 200. A proxy that has lost its node may respond with 404.
      const isProxy = (response.ok || response.status === 404) && !response.headers.has("Raftdoc-Node");
      if (isProxy) throw connectionError("A proxy or another server responded, not a node. It may want a login.");
    } catch (error) {
      timeout.abort();
      signal?.throwIfAborted();
      if (error instanceof RaftdocError) throw error;
      // A browser does not reveal whether the network, a redirect or CORS made a request fail.
      const hint = "location" in globalThis ? ", redirects, or lacks this page's origin in its setting cors_origins" : ", or redirects";
      throw connectionError(`${target.url} does not respond${hint}.`, error);
    }
    if (response.ok || response.status === 304) return response;
    throw await readError(response, options);
  }

  /** Stop using the node, token or clock that caused an error, unless a concurrent request already has. @param {Target} target @param {RaftdocError} error */
  #onFailure(target, error) {
    if (error.code === "token_unavailable") return;
    // A rate quota is the same on every node.
    if (error.retryable && error.status !== 429 && target.url === this.url) this.#node = (this.#node + 1) % this.#urls.length;
    if (error.status === 401) target.login.discard(target.token, canRefresh(target, error) ? error : null);
    if (error.code === "key_ahead" || error.code === "key_expired") this.#isClockRight = false;
  }

  /** Return a backoff with jitter, so that clients that failed together do not retry together. @param {RaftdocError} error @param {number} failures */
  #backoffMs(error, failures) {
    // Retry-After does not delay the move to an untried node, unless the cause is load.
    const isFailover = failures + 1 < this.#urls.length && error.status !== 429 && error.code !== "over_budget";
    const atLeastMs = isFailover ? 0 : error.retryAfterMs;
    return atLeastMs + Math.random() * Math.max(atLeastMs / 2, Math.min(BACKOFF_MS_MIN * 2 ** failures, BACKOFF_MS_MAX));
  }

  /** Take a retry from the budget, which keeps retries from multiplying the load of a struggling cluster. @param {RaftdocError} error */
  #takeRetry(error) {
    // A dead node has no load, and a quota paces its retries with Retry-After.
    if (["unreachable", "token_unavailable"].includes(error.code) || error.status === 429) return true;
    if (this.#retryBudget < 1) return false;
    this.#retryBudget--;
    return true;
  }
}

// The queue of writes ------------------------------------------------------------------------------

/** @typedef {{status: number, headers: Record<string, string>, body: string}} PlainResponse */
/** @typedef {Omit<Call, "isWrite" | "failures" | "hasRefreshed"> & {id: string, createdMs: number, user: string, isAlone: boolean}} StoredWrite */
/** @typedef {{position: IDBValidKey, record: StoredWrite}} StoreEntry */

/**
 * @typedef {object} WriteFields
 * @property {string} id
 * @property {number} createdMs
 * @property {(result: PlainResponse | Error) => void} [settle] absent if another page has made the write
 * @property {boolean} isAlone whether the write must be sent as a request of its own
 * @property {boolean} [isInFlight]
 * @property {boolean} [isStored]
 * @property {StoreEntry} [entry] the write as it was last read from the store
 * @property {number} [blockedCount] see `BLOCKED_ATTEMPTS_MAX`
 * @property {any} [timer] runs while the write waits for the report of another tab
 */
/** @typedef {Call & WriteFields} Write */

/** @param {PlainResponse} response */
function toResponse({ status, headers, body }) {
  return new Response(body || null, { status, headers });
}

/** @param {Write} write @returns {PendingWrite} */
function describeWrite({ method, path, options: { body, context } }) {
  return defined({ method, path, body: typeof body === "string" ? body : undefined, context });
}

/**
 * Run a function under a lock that the tabs of an origin share. A suspended tab keeps its locks, so a waiting tab probes the holder,
 * and steals the lock if there is no response. A holder that merely waits for a slow network responds, and keeps the lock.
 *
 * @template T
 * @param {string} name
 * @param {(stolen: AbortSignal) => Promise<T>} act must call `holdsLock` before each step that only the holder may take
 * @returns {Promise<T>}
 */
async function withLock(name, act) {
  const [tabs, waiting, stolen] = [new BroadcastChannel(name), new AbortController(), new AbortController()];
  /** @type {Promise<T> | undefined} */
  let acting;
  let isHolderAlive = true;
  tabs.onmessage = ({ data }) => (data === "alive" ? (isHolderAlive = true) : acting && tabs.postMessage("alive"));
  const probing = setInterval(() => {
    if (!isHolderAlive) waiting.abort();
    isHolderAlive = false;
    tabs.postMessage("probe");
  }, LOCK_PROBE_MS);
  const onGranted = async () => {
    if (stolen.signal.aborted) return;
    clearInterval(probing);
    // Answer any probe that the previous holder left unanswered, so that no waiting tab steals the lock.
    tabs.postMessage("alive");
    await Promise.allSettled([(acting = act(stolen.signal))]);
  };
  try {
    await navigator.locks.request(name, { signal: waiting.signal }, onGranted).catch((error) => {
      if (acting || !waiting.signal.aborted) throw error;
      return navigator.locks.request(name, { steal: true }, onGranted);
    });
  } catch (/** @type {any} */ error) {
    if (error.name !== "AbortError") throw error;
    stolen.abort();
  } finally {
    clearInterval(probing);
    tabs.close();
  }
  // Try again if `act` never ran: a tab that is suspended while it waits can lose the lock before using it.
  return acting ?? withLock(name, act);
}

/** Return whether the lock of `withLock` is still held. @param {AbortSignal} stolen */
async function holdsLock(stolen) {
  // After a suspension, the notice that the lock was stolen can arrive late. It always precedes the result of a new
  // query, so await one.
  for (;;) {
    const startedMs = Date.now();
    await navigator.locks.query();
    if (stolen.aborted || Date.now() - startedMs < LOCK_PROBE_MS / 2) return !stolen.aborted;
  }
}

/**
 * The writes that wait in IndexedDB, for all users and tabs of an origin, in the order of their calls.
 *
 * An open transaction blocks those of all other tabs. So transactions are committed in the task that creates them, and a tab
 * cannot be suspended in the middle of one. Only `discard`, which is rare, has to read before it writes.
 */
class WriteStore {
  /** @type {IDBDatabase | null} */
  #database = null;
  /** Settles when the latest transaction has been created. @type {Promise<unknown>} */
  #lastStart = Promise.resolve();

  /** @param {string} name */
  constructor(name) {
    if (!globalThis.navigator?.locks || !globalThis.indexedDB) throw new TypeError("writeStore needs a browser, and a page on https or localhost");
    this.name = `raftdoc writes ${name}`;
  }

  /** @returns {Promise<IDBDatabase>} */
  #open() {
    return new Promise((resolve, reject) => {
      const opening = indexedDB.open(this.name);
      opening.onupgradeneeded = () => {
        const writes = opening.result.createObjectStore("writes", { autoIncrement: true });
        writes.createIndex("id", "id");
        writes.createIndex("user", "user");
        // Safety: advance the key generator, so that a position from a deleted store cannot refer to a write in this one.
        writes.add({}, Date.now());
        writes.clear();
      };
      opening.onsuccess = () => {
        const database = opening.result;
        // Close the connection on request, because it would block the page from deleting the database.
        database.onversionchange = () => database.close();
        resolve(database);
      };
      opening.onerror = () => reject(opening.error);
    });
  }

  /** @param {Write} write @param {string} user */
  add({ id, createdMs, method, path, generatesKey, key, wasUnknown, isAlone, options: { body, headers, timeoutMs, context } }, user) {
    const options = defined({ body, headers, timeoutMs, context });
    return this.#transact((writes) => writes.add({ id, createdMs, user, method, path, generatesKey, key, wasUnknown, isAlone, options }));
  }

  /** @param {string} user @returns {Promise<StoreEntry[]>} */
  async list(user) {
    const [positions, records] = await this.#transact((writes) => [writes.index("user").getAllKeys(user), writes.index("user").getAll(user)]);
    return records.result.map((record, at) => ({ position: positions.result[at], record }));
  }

  /** Change fields of listed writes, or delete those whose fields are null. Needs the user's lock. @param {[Write, Fields | null][]} changes */
  async update(changes) {
    if (!changes.length) return;
    await this.#transact((writes) => {
      for (const [{ entry }, fields] of changes) {
        const { position, record } = /** @type {StoreEntry} */ (entry);
        if (fields) writes.put({ ...record, ...fields }, position);
        else writes.delete(position);
      }
    });
  }

  /** Delete a write that may not have been listed yet. @param {string} id */
  discard(id) {
    return this.#transact((writes) => {
      const finding = writes.index("id").openCursor(id);
      finding.onsuccess = () => finding.result?.delete();
    }, { hasCallbacks: true });
  }

  /** Transactions run in the order of these calls. @template T @param {(writes: IDBObjectStore) => T} act @returns {Promise<T>} */
  #transact(act, { hasCallbacks = false } = {}) {
    return new Promise((resolve, reject) => {
      const start = async () => {
        const transaction = await this.#begin();
        const result = act(transaction.objectStore("writes"));
        transaction.oncomplete = () => resolve(result);
        transaction.onabort = () => {
          // Close the connection to force a reopen. If it has lost its storage process, it would abort every
          // transaction.
          transaction.db.close();
          reject(transaction.error);
        };
        if (!hasCallbacks) transaction.commit();
      };
      this.#lastStart = this.#lastStart.then(start).catch(reject);
    });
  }

  async #begin() {
    // Safety: use strict durability, so that a write that was sent cannot seem unsent after a power failure.
    const begin = (/** @type {IDBDatabase} */ database) => database.transaction("writes", "readwrite", { durability: "strict" });
    try {
      if (this.#database) return begin(this.#database);
    } catch {
      // Reopen the connection: not every browser reports a closed one with an event. Any other error is thrown again
      // below.
      this.#database?.close();
    }
    return begin((this.#database = await this.#open()));
  }
}

/**
 * Applies the writes of one login in the order of their calls. One request is in flight at a time, with the first write and those
 * that have queued up after it. The node applies them in order, and stops at the first that fails.
 *
 * With a store, the tabs of a user have one queue. Any tab may make the next attempt: it takes the user's lock, sends the first
 * stored writes, whichever tab has made them, and reports their results to the other tabs.
 *
 * A tab that is suspended during an attempt loses the lock, and another tab repeats that attempt before it sends anything later.
 * A write is stored with its idempotency key, so the node treats whichever request arrives second as a retry. When the suspended
 * tab wakes, it abandons its attempt, and gets the results from the reports.
 */
class WriteQueue {
  #transport;
  #login;
  #options;
  #store;
  #tabs;
  /** The unfinished writes, by id. @type {Map<string, Write>} */
  #writes = new Map();
  /** @type {Set<Write>} */
  #unstored = new Set();
  /** The results of other tabs' writes whose callers are still waiting, by id. @type {Map<string, Fields>} */
  #reports = new Map();
  #isDraining = false;
  #hasWork = false;

  /** @param {Transport} transport @param {{onChange: () => void, store?: WriteStore} & Pick<ClientFields, "onWriteError">} options */
  constructor(transport, options) {
    this.#transport = transport;
    this.#login = transport.login;
    this.#options = options;
    this.#store = options.store;
    if (!this.#store) return;
    const tabs = (this.#tabs = new BroadcastChannel(this.#store.name));
    tabs.onmessage = ({ data }) => this.#onReport(data);
    globalThis.addEventListener?.("pagehide", this.#wakeOtherTabs);
    // The token function may use variables that are set after the client.
    queueMicrotask(() => this.#drain());
  }

  get size() {
    return this.#writes.size;
  }

  get writes() {
    return [...this.#writes.values()];
  }

  /** @param {Call} call @param {boolean} isAlone @returns {Promise<Response>} */
  async add(call, isAlone) {
    // Throw the TypeError of an invalid header before the write is stored.
    new Headers(headersOf(call));
    const { signal, release } = this.#login.bind(call.options.signal);
    /** @type {Write} */
    const write = { ...call, options: { ...call.options, signal }, id: randomHex(16), createdMs: Date.now(), isAlone };
    const settled = new Promise((resolve) => (write.settle = resolve));
    const abort = () => this.#abandon(write, errorOf(write, signal.reason));
    signal.addEventListener("abort", abort);
    // This lock shows other tabs that a caller is waiting for the result.
    if (this.#store) navigator.locks.request(write.id, () => settled);
    this.#writes.set(write.id, write);
    if (this.#store) this.#unstored.add(write);
    this.#storeNewWrites();
    this.#options.onChange();
    this.#drain();
    const result = await settled;
    signal.removeEventListener("abort", abort);
    release();
    if (result instanceof Error) throw errorOf(write, result);
    return toResponse(result);
  }

  /** A write is stored under its user, so that waits for the first token. */
  #storeNewWrites() {
    const { user } = this.#login;
    if (user === null) return;
    for (const write of this.#unstored) {
      write.isStored = true;
      write.key ??= write.id;
      this.#store?.add(write, user).catch((cause) => this.#finish(write, finalError("storage_failed", `The write cannot be stored: ${cause}`)));
    }
    this.#unstored.clear();
  }

  /** End a write that has no response. If its user has left, a stored write waits for that user. @param {Write} write @param {RaftdocError} error */
  async #abandon(write, error) {
    error.outcome = write.wasUnknown || write.isInFlight || write.isStored ? "unknown" : "not_applied";
    const deleting = write.isStored && !this.#login.isOver && this.#store?.discard(write.id);
    // Notify the other tabs, so that a tab that is sending the write does not store it again.
    if (deleting) this.#tabs?.postMessage({ id: write.id, status: error.status, problem: error.problem });
    this.#finish(write, error);
    await deleting;
  }

  /** @param {Write} write @param {PlainResponse | Error | null} result null if nobody needs it */
  #finish(write, result) {
    if (!this.#writes.delete(write.id)) return;
    this.#unstored.delete(write);
    clearTimeout(write.timer);
    if (result) write.settle?.(result);
    this.#options.onChange();
  }

  /** Make the other tabs look for stored writes, which this tab may not be able to send any more. */
  #wakeOtherTabs = () => this.#tabs?.postMessage({});

  /** Stop listening to other tabs, after the login has ended. */
  close() {
    globalThis.removeEventListener?.("pagehide", this.#wakeOtherTabs);
    this.#wakeOtherTabs();
    this.#tabs?.close();
    this.#tabs = undefined;
  }

  async #drain() {
    this.#hasWork = true;
    if (this.#isDraining) return;
    this.#isDraining = true;
    while (this.#hasWork && !this.#login.isOver) {
      const backoffMs = await this.#attempt().catch((cause) => {
        const error = () => finalError("storage_failed", `The stored writes are unavailable: ${cause}`, "unknown");
        for (const write of this.#writes.values()) this.#finish(write, error());
        this.#hasWork = false;
      });
      if (backoffMs) await sleep(backoffMs);
    }
    this.#isDraining = false;
  }

  /** Make one attempt, and return the backoff before the next. Only the store can make this fail. @returns {Promise<number>} */
  async #attempt() {
    this.#hasWork = false;
    if (!this.size && !this.#store) return 0;
    const target = this.#transport.target(this.#login);
    // Wait outside the lock, because a renewal can wait for the user. `send` reports a failure.
    const hasToken = await target.token.then(() => true, () => false);
    const [store, { user }] = [this.#store, this.#login];
    if (store && user !== null) {
      this.#storeNewWrites();
      return withLock(`${store.name} ${user}`, async (stolen) => this.#send(await this.#load(store, user), target, stolen));
    }
    if (!store || hasToken || this.size) return this.#send(this.writes, target);
    // Whose stored writes to send is not known yet.
    this.#hasWork = true;
    return BACKOFF_MS_MAX;
  }

  /** Return the user's stored writes, with what other tabs have learned about them. @param {WriteStore} store @param {string} user */
  async #load(store, user) {
    const known = new Map(this.#writes);
    const entries = await store.list(user);
    if (this.#login.isOver) return [];
    const writes = entries.flatMap((entry) => {
      const { record } = entry;
      // A record from release 0.6 has no key until its first attempt, so use its id.
      record.key ??= record.id;
      const write = known.get(record.id) ?? this.#adopt(record);
      known.delete(record.id);
      // A write may have been aborted during `list`.
      return this.#writes.has(record.id) ? [Object.assign(write, { entry, key: record.key, wasUnknown: record.wasUnknown })] : [];
    });
    for (const write of known.values()) {
      const giveUp = () => this.#finish(write, finalError("storage_failed", "The write has left the store without a result.", "unknown"));
      if (write.settle) {
        write.timer ??= setTimeout(giveUp, REPORT_MS_MAX);
        this.#tabs?.postMessage({ missedId: write.id });
      } else this.#finish(write, null);
    }
    return writes;
  }

  /** Take over a write of another page. The limits of this client's calls do not apply to it. @param {StoredWrite} record */
  #adopt(record) {
    const { options } = this.#transport.newCall(record.method, record.path, { ...record.options, signal: null, retryMs: Infinity });
    /** @type {Write} */
    const write = { ...record, options, isWrite: true, hasRefreshed: false, failures: 0, isStored: true };
    this.#writes.set(write.id, write);
    this.#options.onChange();
    return write;
  }

  /**
   * Send the first writes, record what became of them, and return the backoff.
   *
   * @param {Write[]} writes
   * @param {Target} target
   * @param {AbortSignal} [stolen] given if the writes are stored: see `withLock`
   */
  async #send(writes, target, stolen) {
    if (!writes.length || this.#login.isOver) return 0;
    this.#hasWork = true;
    const batch = takeBatch(writes);
    const isStored = batch[0].isStored;
    const unapplied = () => batch.filter(({ id, wasUnknown }) => !wasUnknown && this.#writes.has(id));
    for (const write of batch) this.#transport.assignKey(write, true);
    if (stolen && !(await holdsLock(stolen))) return 0;
    if (isStored) await this.#store?.update(unapplied().map((write) => [write, { wasUnknown: true }]));
    const { responses, failure } = await this.#exchange(batch, target, stolen);
    // Safety: discard the results if another tab has stolen the lock. Its attempt may have applied a write that was
    // rejected here.
    if (stolen && !(await holdsLock(stolen))) return 0;
    /** @type {Map<Write, PlainResponse | Error>} */
    const results = new Map(responses.map((response, at) => [batch[at], response]));
    const failed = batch[responses.length];
    let backoffMs = 0;
    // The caller of an aborted write has its error. If the user has changed instead, a stored write must stay.
    if (failure && this.#writes.has(failed.id) && !this.#login.isOver) {
      try {
        // A stored write waits for a token that works, because it may be the only copy of what the user has entered.
        if (isStored && failure.status === 401 && !failure.retryable) Object.assign(failure, { retryable: true, retryAfterMs: REJECTED_BACKOFF_MS });
        backoffMs = this.#transport.backoffOrThrow(failed, target, failure, true);
        this.#expireFollowers(writes.slice(responses.length + 1), failure);
      } catch (/** @type {any} */ error) {
        results.set(failed, error);
      }
    } else if (failure) failed.wasUnknown = true;
    if (isStored) {
      const changed = new Set([...results.keys(), ...unapplied()]);
      const updating = this.#store?.update([...changed].map((write) => [write, results.has(write) ? null : { wasUnknown: false }]));
      // Report successes first, in case this tab is suspended now. A failure is final only once the write has left the store.
      responses.forEach((response, at) => this.#report(batch[at], { response }));
      await updating;
    }
    for (const [write, result] of results) {
      if (isStored && result instanceof Error) this.#reportFailure(write, result);
      this.#finish(write, result);
    }
    // During an outage, this tab may be discarded without a `pagehide` event.
    if (backoffMs) this.#wakeOtherTabs();
    return backoffMs;
  }

  /**
   * Return the responses of the writes that were applied, and the error of the next one if it has failed.
   *
   * @param {Write[]} batch
   * @param {Target} target
   * @param {AbortSignal} [stolen]
   * @returns {Promise<{responses: PlainResponse[], failure?: any}>}
   */
  async #exchange(batch, target, stolen) {
    const [first] = batch;
    const options = { ...first.options, signal: AbortSignal.any([first.options.signal, stolen].flatMap((signal) => signal ?? [])) };
    /** @type {PlainResponse[]} */
    let responses;
    let isNodeUp = false;
    try {
      let ageMsMax = RETRY_MS;
      if (Date.now() - first.createdMs >= ageMsMax) {
        // Subtract RETRY_MS, so that the key is still retained when this attempt reaches the cluster.
        ageMsMax = (await this.#fetchKeyRetentionMs(target)) - RETRY_MS;
        isNodeUp = true;
      }
      // Safety: never await between these checks and the request, because a tab can be suspended for days in any wait.
      if (stolen && !(await holdsLock(stolen))) return { responses: [] };
      if (Date.now() - first.createdMs >= ageMsMax) {
        if (!isNodeUp) return { responses: [] };
        throw finalError("key_expired", "The write has waited for longer than the cluster keeps idempotency keys.");
      }
      if (!batch.every(({ id }) => this.#writes.has(id))) return { responses: [] };
      for (const write of batch) write.isInFlight = true;
      if (batch.length === 1) {
        const response = await this.#transport.send(target, first.method, first.path, { ...options, headers: headersOf(first) });
        return { responses: [{ status: response.status, headers: Object.fromEntries(response.headers), body: await readText(response, options) }] };
      }
      const shared = this.#transport.newCall("POST", "/v1/sequence", { body: JSON.stringify({ writes: batch.map(toSequenceEntry) }), signal: stolen ?? null });
      responses = JSON.parse(await readText(await this.#transport.send(target, shared.method, shared.path, shared.options), shared.options)).responses;
    } catch (/** @type {any} */ failure) {
      // To a page, a request that CORS or a proxy's limit rejects looks like an outage. It must not block the queue forever.
      if (isNodeUp && batch.length === 1 && failure.code === "unreachable" && (first.blockedCount = (first.blockedCount ?? 0) + 1) > BLOCKED_ATTEMPTS_MAX) {
        const detail = `${target.url} responds, but not to this write. Check its size, the length of its id, and its headers.`;
        return { responses: [], failure: finalError("unreachable", detail, "unknown") };
      }
      if (batch.length === 1 || !first.isInFlight) return { responses: [], failure };
      // The error of a sequence says nothing about its first write: a proxy may have a size limit.
      for (const write of batch) write.wasUnknown ||= failure.outcome !== "not_applied" || failure.code === "cancelled";
      first.isAlone = true;
      return { responses: [], failure: failure.retryable ? failure : undefined };
    } finally {
      for (const write of batch) write.isInFlight = false;
    }
    const last = responses[responses.length - 1];
    return last.status < 300 ? { responses } : { responses: responses.slice(0, -1), failure: await readError(toResponse(last), {}) };
  }

  /** Return how long the cluster keeps idempotency keys. It could apply an older write again. @param {Target} target @returns {Promise<number>} */
  async #fetchKeyRetentionMs(target) {
    const { method, path, options } = this.#transport.newCall("GET", "/v1/cluster", { signal: null });
    const cluster = await this.#transport.send(target, method, path, options).then((response) => readJson(response, options)).catch((error) => {
      throw Object.assign(error, { outcome: "not_applied" });
    });
    return cluster.limits.idempotency_retention_ms;
  }

  /** End the writes whose own `retryMs` has passed while an earlier write was retried. @param {Write[]} writes @param {RaftdocError} error */
  #expireFollowers(writes, error) {
    for (const write of writes) {
      write.retryUntil ??= performance.now() + (write.options.retryMs ?? Infinity);
      if (write.retryUntil <= performance.now()) this.#abandon(write, new RaftdocError(error.status, { ...error.problem, detail: error.message }));
    }
  }

  /** Pass the result of a stored write to the other tabs. @param {Write} write @param {Fields} result */
  #report({ id, key, settle }, result) {
    const report = { id, key, ...result };
    this.#tabs?.postMessage(report);
    if (settle) return;
    // A suspended tab can miss messages. Keep the report until the caller has its result, or the caller's tab has gone.
    this.#reports.set(id, report);
    navigator.locks.request(id, () => this.#reports.delete(id));
  }

  /** Pass the error of a stored write to the tab that has made it, or report it here if no caller waits. @param {Write} write @param {Error} result */
  async #reportFailure(write, result) {
    const error = result instanceof RaftdocError ? errorOf(write, result) : finalError("aborted", String(result), "unknown");
    const { status, message: detail, outcome, retryable } = error;
    const isAwaited = write.settle || (await navigator.locks.request(write.id, { ifAvailable: true }, (lock) => lock === null));
    this.#report(write, { status, problem: { ...error.problem, detail, outcome, retryable } });
    if (!isAwaited && !this.#login.isOver) notify(() => (this.#options.onWriteError ?? console.error)(error, describeWrite(write)));
  }

  /** @param {{id?: string, missedId?: string, key?: string, response?: PlainResponse, status: number, problem: Fields}} report */
  #onReport({ id, missedId, key, response, status, problem }) {
    if (missedId) return this.#reports.has(missedId) && this.#tabs?.postMessage(this.#reports.get(missedId));
    const write = id && this.#writes.get(id);
    if (write) this.#finish(Object.assign(write, { key }), response ?? new RaftdocError(status, problem));
    else if (!id) this.#drain();
  }
}

/** Return the writes of the next request. After a failure that is only the first, until the node responds again. @param {Write[]} writes */
function takeBatch(writes) {
  const candidates = writes.slice(0, writes[0].failures ? 1 : SEQUENCE_WRITES_MAX);
  let length = 0;
  const stop = candidates.findIndex(({ isAlone, options }) => isAlone || (length += String(options.body).length) > SEQUENCE_LENGTH_MAX);
  return stop < 0 ? candidates : candidates.slice(0, Math.max(stop, 1));
}

/** Describe a write exactly as it would be sent alone, so that a retry in either form is the same request. @param {Write} write */
function toSequenceEntry(write) {
  const { method, path, options } = write;
  const headers = Object.entries({ ...(options.body !== undefined && { "Content-Type": "application/json" }), ...headersOf(write) });
  return { method, path, body: options.body, headers: Object.fromEntries(headers.filter(([name]) => /^(Content-Type|Idempotency-|If-)/.test(name))) };
}

// Live queries -------------------------------------------------------------------------------------

/**
 * @typedef {object} Subscription
 * @property {string} query as JSON
 * @property {((documents: any[]) => void) | undefined} onResult
 * @property {LiveOptions} options
 * @property {Live<any>} live
 * @property {Set<{listener: () => void}>} listeners
 * @property {LiveSnapshot<any>} snapshot
 * @property {any[] | RaftdocError | null} latest what the callbacks got last
 * @property {boolean | null} isCurrent null until the first connection has succeeded or failed
 * @property {{writeCount: number, resolve: () => void, reject: (error: Error) => void}[]} waiters the calls of `caughtUp`
 */

/** @type {LiveSnapshot<any>} */
const NO_SNAPSHOT = Object.freeze({ documents: undefined, error: null, isCurrent: false });

/** Parse a `Raftdoc-Index` into the log index of each Raft group. @param {string} text */
function parseIndex(text) {
  return new Map(text.split(",").filter(Boolean).map((pair) => pair.split(":")).map(([group, index]) => [Number(group), Number(index)]));
}

/** Call an application's callback. Its exception is reported as uncaught, and does not affect other callbacks. @param {() => void} callback */
function notify(callback) {
  try {
    callback();
  } catch (error) {
    queueMicrotask(() => {
      throw error;
    });
  }
}

/**
 * Runs all live queries of a database in one stream, so that they move from one consistent state to the next together, and use
 * only one connection. The stream is reopened when the set of queries changes, with the tags of the results that the client has,
 * which the node then does not send again.
 */
class LiveStream {
  #transport;
  #path;
  /** @type {Set<Subscription>} */
  #subscriptions = new Set();
  #connection = new AbortController();
  #isReopening = false;
  /** The latest result of each query that a node has accepted. @type {Map<string, {result: any[] | RaftdocError, tag?: string}>} */
  #results = new Map();
  /** The queries that fail without being sent, because they would make the node reject the whole stream. @type {Map<string, RaftdocError>} */
  #excluded = new Map();
  #writeCount = 0;
  /** The client's writes that no state has included yet, oldest first. @type {{number: number, index: Map<number, number>}[]} */
  #unseenWrites = [];
  /** The index of the latest state. @type {Map<number, number>} */
  #stateIndex = new Map();

  /** @param {Transport} transport @param {string} path */
  constructor(transport, path) {
    this.#transport = transport;
    this.#path = path;
    transport.onUserChange.push(() => this.#onUserChange());
  }

  /**
   * Without `onResult`, the query is open only while it has listeners.
   *
   * @param {string} query
   * @param {Subscription["onResult"]} onResult
   * @param {LiveOptions} [options]
   * @returns {Live<any>}
   */
  subscribe(query, onResult, options) {
    // A component may call this whenever it renders. A new object would make it subscribe anew, and so render again.
    const isShared = (/** @type {Subscription} */ each) => each.query === query && !each.onResult && !Object.keys(each.options).length;
    const shared = !onResult && !options && [...this.#subscriptions].find(isShared);
    if (shared) return shared.live;
    const open = () => {
      Object.assign(subscription, { latest: null, isCurrent: null });
      this.#subscriptions.add(subscription);
      this.#reopenSoon();
    };
    const close = () => {
      if (this.#subscriptions.delete(subscription)) this.#reopenSoon();
      subscription.latest = finalError("closed", "The live query is closed.");
      publish(subscription, NO_SNAPSHOT);
      this.#settleWaiters(subscription);
    };
    const subscribe = (/** @type {() => void} */ listener) => {
      const entry = { listener };
      subscription.listeners.add(entry);
      if (!onResult && !this.#subscriptions.has(subscription)) open();
      return () => {
        if (subscription.listeners.delete(entry) && !subscription.listeners.size && !onResult) close();
      };
    };
    const caughtUp = () =>
      new Promise((/** @type {(value: void) => void} */ resolve, reject) => {
        subscription.waiters.push({ writeCount: this.#writeCount, resolve, reject });
        this.#settleWaiters(subscription);
      });
    const live = { subscribe, getSnapshot: () => subscription.snapshot, caughtUp, close };
    /** @type {Subscription} */
    const subscription = { query, onResult, options: options ?? {}, live, listeners: new Set(), snapshot: NO_SNAPSHOT, latest: null, isCurrent: null, waiters: [] };
    if (onResult) open();
    else close();
    return live;
  }

  /** Take the previous user's documents off the page immediately, even if no node can be reached, and run the queries again. */
  #onUserChange() {
    this.#connection.abort();
    this.#results.clear();
    this.#unseenWrites = [];
    for (const subscription of [...this.#subscriptions]) {
      const { latest, isCurrent, onResult, options } = subscription;
      subscription.latest = null;
      subscription.isCurrent &&= false;
      if (Array.isArray(latest) && latest.length) notify(() => onResult?.([]));
      if (isCurrent) notify(() => options.onStatus?.(false));
      publish(subscription, NO_SNAPSHOT);
    }
    this.#reopenSoon();
  }

  /** @param {Response} response the response to a write */
  onWrite(response) {
    if (!this.#subscriptions.size) return;
    const index = parseIndex(response.headers.get("Raftdoc-Index") ?? "");
    // The state with the write can arrive before the response. If the database is then idle, no other state follows.
    if (!this.#isInState(index)) this.#unseenWrites.push({ number: ++this.#writeCount, index });
  }

  /** Reopen the stream once for all the changes of the current task. @param {number} [newCountMax] how many new queries to add at a time */
  #reopenSoon(newCountMax = Infinity) {
    if (this.#isReopening) return;
    this.#isReopening = true;
    setTimeout(() => {
      this.#isReopening = false;
      this.#connection.abort();
      this.#connection = new AbortController();
      const { signal } = this.#connection;
      this.#run([...this.#subscriptions], newCountMax, signal).catch((error) => {
        if (!signal.aborted) throw error;
      });
    });
  }

  /** @param {Subscription[]} subscriptions @param {number} newCountMax @param {AbortSignal} signal */
  async #run(subscriptions, newCountMax, signal) {
    const results = this.#results;
    // Equal queries are sent once. A query's name is its position.
    const wanted = new Set(subscriptions.map(({ query }) => query));
    for (const known of [results, this.#excluded]) for (const query of known.keys()) if (!wanted.has(query)) known.delete(query);
    const allNew = [...wanted].filter((query) => !results.has(query) && !this.#excluded.has(query));
    const excess = new Set(allNew.splice(LIVE_QUERIES_MAX - results.size));
    const newQueries = allNew.slice(0, newCountMax);
    const queries = [...results.keys(), ...newQueries];
    const tooMany = streamError({ status: 413, code: "too_large", detail: `A database can have ${LIVE_QUERIES_MAX} different live queries in one client.` });
    const errorOfQuery = (/** @type {string} */ query) => (excess.has(query) ? tooMany : this.#excluded.get(query));
    for (const subscription of subscriptions) if (errorOfQuery(subscription.query)) this.#deliver(subscription, errorOfQuery(subscription.query), false);
    if (!queries.length) return;

    let writeCountAtOpen = 0;
    const describe = () => {
      writeCountAtOpen = this.#writeCount;
      const tags = defined(Object.fromEntries(queries.map((query, name) => [name, results.get(query)?.tag])));
      const hasTags = Object.keys(tags).length > 0;
      const body = `{"queries":{${queries.map((query, name) => `"${name}":${query}`).join(",")}}${hasTags ? `,"tags":${JSON.stringify(tags)}` : ""}}`;
      return { path: this.#path, body };
    };
    for await (const event of this.#transport.stream("POST", describe, { headers: { Prefer: "types=exact, tags" }, signal }, LIVE_SILENCE_MS)) {
      signal.throwIfAborted();
      const isState = !(event instanceof RaftdocError);
      const suspects = newQueries.filter((query) => !results.has(query));
      if (isState) {
        for (const [name, edits] of Object.entries(event.results)) {
          results.set(queries[+name], { result: applyEdits(results.get(queries[+name])?.result, edits), tag: event.tags?.[name] });
        }
        for (const [name, problem] of Object.entries(event.errors ?? {})) results.set(queries[+name], { result: streamError(problem) });
        this.#stateIndex = parseIndex(event.index);
        // The first state of a stream is linearizable, so it includes the writes that had finished when the stream was opened.
        this.#unseenWrites = this.#unseenWrites.filter(({ number, index }) => number > writeCountAtOpen && !this.#isInState(index));
        if (newQueries.length < allNew.length) this.#reopenSoon();
      } else if ([400, 413].includes(event.status) && suspects.length) {
        // The node cannot parse the request. Find the query that causes this by adding the new ones one at a time.
        if (suspects.length === 1) this.#excluded.set(suspects[0], event);
        return this.#reopenSoon(suspects.length === 1 ? Infinity : 1);
      }
      // No `await` in this loop: a page is never painted between the callbacks of one state.
      for (const subscription of subscriptions) {
        const result = isState ? results.get(subscription.query)?.result : event.retryable ? undefined : event;
        // A callback may have changed the user.
        if (!signal.aborted && !errorOfQuery(subscription.query) && (result || !isState)) this.#deliver(subscription, result, isState);
      }
    }
  }

  /** Return whether the latest state includes a write. @param {Map<number, number>} writeIndex */
  #isInState(writeIndex) {
    // A split replaces a group by groups with higher ids, which have all of its writes.
    const newestGroup = Math.max(...this.#stateIndex.keys());
    return [...writeIndex].every(([group, logIndex]) => (this.#stateIndex.get(group) ?? (group < newestGroup ? Infinity : 0)) >= logIndex);
  }

  /** @param {Subscription} subscription @param {any[] | RaftdocError | undefined} result @param {boolean} isCurrent */
  #deliver(subscription, result, isCurrent) {
    if (!this.#subscriptions.has(subscription)) return;
    const { latest, snapshot, isCurrent: wasCurrent, onResult, options: { onError = onResult && console.error, onStatus } } = subscription;
    const isNew = result && !isSameResult(result, latest);
    Object.assign(subscription, { latest: result ?? latest, isCurrent });
    // The page gets copies, because the next edits refer to positions in this array.
    const shown = !isNew ? snapshot : result instanceof RaftdocError ? { documents: undefined, error: result } : { documents: [...result], error: null };
    if (isNew || snapshot.isCurrent !== isCurrent) publish(subscription, { ...shown, isCurrent });
    // A listener may have closed the query, or changed the user.
    if (isNew && subscription.latest === result) notify(() => (result instanceof RaftdocError ? onError?.(result) : onResult?.([...result])));
    if (wasCurrent !== isCurrent && subscription.isCurrent === isCurrent) notify(() => onStatus?.(isCurrent));
    this.#settleWaiters(subscription);
  }

  /** @param {Subscription} subscription */
  #settleWaiters(subscription) {
    const { latest, waiters } = subscription;
    const firstUnseen = this.#unseenWrites[0]?.number ?? Infinity;
    if (latest instanceof RaftdocError) for (const waiter of waiters.splice(0)) waiter.reject(latest);
    else while (latest && waiters.length && waiters[0].writeCount < firstUnseen) waiters.shift()?.resolve();
  }
}

/** @param {Subscription} subscription @param {LiveSnapshot<any>} snapshot */
function publish(subscription, snapshot) {
  subscription.snapshot = snapshot;
  for (const { listener } of [...subscription.listeners]) notify(listener);
}

/** Build a new result. An edit is a document, or a half-open slice of the previous result. @param {any} previous @param {any[]} edits */
function applyEdits(previous, edits) {
  return edits.flatMap((edit) => (Array.isArray(edit) ? previous.slice(edit[0], edit[1]) : [edit]));
}

/** A new stream repeats all results and errors, but callbacks get only changes. @param {any[] | RaftdocError} one @param {any[] | RaftdocError | null} other */
function isSameResult(one, other) {
  if (one === other) return true;
  if (one instanceof RaftdocError) return other instanceof RaftdocError && one.code === other.code;
  return Array.isArray(other) && one.length === other.length && one.every((each, at) => each === other[at] || stringify(each) === stringify(other[at]));
}

// The public classes -------------------------------------------------------------------------------

/** Passes a client's writes to the queues of its current user. Each file has its own queue, so that an upload delays no other write. */
class Writer {
  #transport;
  #options;
  #store;
  /** The queues by the path of their file. The queue of documents has the empty path. @type {Map<string, WriteQueue>} */
  #queues = new Map();
  count = 0;

  /** @param {Transport} transport @param {Omit<ClientFields, "token">} options */
  constructor(transport, options) {
    this.#transport = transport;
    this.#options = options;
    this.#store = options.writeStore === undefined ? undefined : new WriteStore(options.writeStore);
    transport.onUserChange.push(() => this.#startLogin());
    this.#startLogin();
  }

  #startLogin() {
    for (const queue of this.#queues.values()) queue.close();
    this.#queues.clear();
    this.#queues.set("", new WriteQueue(this.#transport, { onChange: () => this.#recount(), store: this.#store, onWriteError: this.#options.onWriteError }));
    this.#recount();
  }

  list() {
    const writes = [...this.#queues.values()].flatMap((queue) => queue.writes);
    // Sort by age, because a queue can discover the stored writes of other tabs after its own.
    return writes.sort((one, other) => one.createdMs - other.createdMs).map(describeWrite);
  }

  #recount() {
    let count = 0;
    for (const [path, queue] of this.#queues) {
      count += queue.size;
      if (path && !queue.size) this.#queues.delete(path);
    }
    if (count === this.count) return;
    this.count = count;
    // Not from within a queue, because the callback may write.
    queueMicrotask(() => this.#options.onPendingWrites?.(count));
  }

  /**
   * @param {string} method
   * @param {string} path
   * @param {RequestOptions & {ordered?: boolean}} options
   * @param {boolean} isAlone whether the call has options that the other writes of a sequence cannot share
   * @param {(response: Response, options: CallOptions) => Promise<any>} read
   */
  async write(method, path, { ordered = this.#options.ordered, ...options }, isAlone, read) {
    if (ordered === false) return this.#transport.request(method, path, options, read);
    // Safety: a write without a key could not be sent again.
    const call = this.#transport.newCall(method, path, { ...options, idempotencyKey: options.idempotencyKey || undefined });
    const name = options.isFile ? path : "";
    const queue = this.#queues.get(name) ?? new WriteQueue(this.#transport, { onChange: () => this.#recount() });
    this.#queues.set(name, queue);
    return read(await queue.add(call, isAlone || name !== ""), {});
  }
}

/** Sends the requests of one database, and reports its writes to its live queries. */
class Session {
  /** @param {Transport} transport @param {Writer} writer @param {string} name */
  constructor(transport, writer, name) {
    this.transport = transport;
    this.writer = writer;
    this.path = `/v1/dbs/${segment(name)}`;
    this.live = new LiveStream(transport, `${this.path}/live`);
  }

  /** Send a POST that only reads. @param {string} path @param {Fields} body @param {CallOptions} options @returns {Promise<any>} */
  query(path, body, options) {
    return this.transport.request("POST", this.path + path, { ...options, body: stringify(defined(body)), isWrite: false }, readJson);
  }

  /**
   * @param {string} method
   * @param {string} path
   * @param {string | Blob | undefined} body
   * @param {PutOptions & {contentType?: string, isFile?: boolean}} options
   * @param {(response: Response, options: CallOptions) => Promise<any>} [read]
   * @returns {Promise<any>}
   */
  write(method, path, body, { ifMatch, create, contentType, ...options }, read = readJson) {
    const conditions = { ...(ifMatch !== undefined && { "If-Match": ifMatch }), ...(create && { "If-None-Match": "*" }) };
    const headers = { ...conditions, ...(contentType && { "Content-Type": contentType }), ...options.headers };
    const isAlone = [options.headers, options.timeoutMs, options.fetch].some((option) => option !== undefined);
    return this.writer.write(method, this.path + path, { ...options, body, headers }, isAlone, (response, attempt) => {
      this.live.onWrite(response);
      return read(response, attempt);
    });
  }
}

/**
 * The results of a query, which are fetched a page at a time.
 *
 * @template T
 */
export class Cursor {
  #fetchPage;
  #limit;
  #login;

  /**
   * @param {{isOver: boolean}} login
   * @param {(cursor: string | undefined, size: number) => Promise<{documents: T[], cursor: string | null}>} fetchPage
   * @param {number} [limit]
   */
  constructor(login, fetchPage, limit = Infinity) {
    this.#login = login;
    this.#fetchPage = fetchPage;
    this.#limit = limit;
  }

  /** @returns {AsyncGenerator<T>} */
  async *[Symbol.asyncIterator]() {
    /** @type {string | null | undefined} */
    let cursor;
    for (let left = this.#limit; cursor !== null && left !== 0; ) {
      if (this.#login.isOver) throw Login.endedError();
      const page = await this.#fetchPage(cursor, Math.min(left, PAGE_SIZE));
      for (const document of page.documents) {
        if (this.#login.isOver) throw Login.endedError();
        yield document;
      }
      left -= page.documents.length;
      cursor = page.cursor;
    }
  }

  async toArray() {
    const all = [];
    for await (const each of this) all.push(each);
    return all;
  }
}

/** A cluster. Create one client, and share it. It acts for one user at a time. */
export class Client {
  #transport;
  #writer;
  /** @type {Map<string, Database>} */
  #databases = new Map();

  /**
   * @param {string | string[]} urls the nodes, in order of preference
   * @param {ClientOptions} [options]
   */
  constructor(urls, { ordered, onPendingWrites, writeStore, onWriteError, ...options } = {}) {
    this.#transport = new Transport([urls].flat(), options);
    this.#writer = new Writer(this.#transport, { ordered, onPendingWrites, writeStore, onWriteError });
  }

  /** The number of writes that wait or are being sent, including the user's stored writes that this tab has found. */
  get pendingWrites() {
    return this.#writer.count;
  }

  /** Return the writes that `pendingWrites` counts, oldest first, for example to show them as unsaved. @returns {PendingWrite[]} */
  listPendingWrites() {
    return this.#writer.list();
  }

  /**
   * Report a login or a logout, as soon as the `token` function returns the new user's token. Unfinished calls fail with
   * `user_changed`. Live queries are emptied, and run again for the new user.
   */
  userChanged() {
    this.#transport.changeUser();
  }

  /** @param {string} name */
  database(name) {
    const database = this.#databases.get(name) ?? new Database(new Session(this.#transport, this.#writer, name));
    this.#databases.set(name, database);
    return database;
  }

  /**
   * Send any request of the HTTP API, with failover, retries and an idempotency key, but outside the queue of writes. Return the
   * parsed response.
   *
   * @template [T=any]
   * @param {string} method
   * @param {string} path such as `/v1/me`
   * @param {RequestOptions} [options]
   * @param {(response: Response, options: CallOptions) => T | Promise<T>} [read] reads a successful response instead. If it throws
   *   a retryable RaftdocError, the request is retried.
   * @returns {Promise<T>}
   */
  request(method, path, options = {}, read = readJson) {
    return this.#transport.request(method, path, options, read);
  }
}

/** A database, from `Client.database`. */
export class Database {
  #session;

  /** @param {Session} session */
  constructor(session) {
    this.#session = session;
  }

  /**
   * @template {object} [T=Fields]
   * @param {string} name
   * @returns {Collection<T>}
   */
  collection(name) {
    return new Collection(this.#session, name);
  }

  /**
   * Apply writes to several collections atomically, if all checks hold.
   *
   * @param {{checks?: ({collection: string} & Fields)[], writes: ({collection: string} & Operation<Fields>)[]}} transaction
   * @param {WriteOptions} [options]
   * @returns {Promise<OperationResult[]>}
   */
  async commit(transaction, options = {}) {
    return (await this.#session.write("POST", "/txn", stringify(defined(transaction)), options)).results;
  }

  /**
   * Store a file. Its media type is `contentType`, or the type of the Blob, or is guessed from the name.
   *
   * @param {string} name
   * @param {Blob | BufferSource | string} content
   * @param {PutOptions & {contentType?: string, onProgress?: (sent: number, total: number) => void}} [options] `onProgress` gets the
   *   bytes that the current attempt has sent. It needs a browser, and no `fetch` option.
   * @returns {Promise<FileInfo>}
   */
  async upload(name, content, options = {}) {
    const isBytes = typeof content === "string" || content instanceof ArrayBuffer || ArrayBuffer.isView(content);
    if (!isBytes && !(content instanceof Blob)) throw new TypeError("the content of a file must be a Blob, bytes or a string, so that a retry can read it again");
    return this.#session.write("PUT", `/files/${segment(name)}`, isBytes ? new Blob([content]) : content, { ...options, isFile: true });
  }

  /** Return the content of a file, or null if it does not exist. @param {string} name @param {CallOptions} [options] @returns {Promise<Blob | null>} */
  async download(name, options = {}) {
    const { transport, path } = this.#session;
    const downloading = transport.request("GET", `${path}/files/${segment(name)}`, options, async (response, attempt) => {
      const chunks = [];
      for await (const chunk of readChunks(response, attempt)) chunks.push(chunk);
      return new Blob(chunks, { type: response.headers.get("Content-Type") ?? "" });
    });
    return downloading.catch(nullIf("file_not_found"));
  }

  /** Delete a file, and return whether it existed. @param {string} name @param {ConditionalOptions} [options] @returns {Promise<boolean>} */
  async deleteFile(name, options = {}) {
    const deleting = this.#session.write("DELETE", `/files/${segment(name)}`, undefined, { ...options, isFile: true });
    return (await deleting.then(() => true, nullIf("file_not_found"))) ?? false;
  }

  /**
   * Return a URL that downloads or uploads one file without credentials, for example in an `<img>`. It names the node in use;
   * its `path` works on any node. It expires with the client's token, unless the issuer has `signed_urls_for`.
   *
   * @param {string} name
   * @param {CallOptions & {method?: "GET" | "PUT", expiresIn?: string, bytesMax?: number, contentType?: string}} [options]
   * @returns {Promise<{url: string, path: string, expires_ms: number}>}
   */
  async signUrl(name, { method, expiresIn, bytesMax, contentType, ...options } = {}) {
    const terms = { name, method, expires_in: expiresIn, bytes_max: bytesMax, content_type: contentType };
    const signed = await this.#session.query("/signed-urls", terms, options);
    return { ...signed, url: this.#session.transport.url + signed.path };
  }

  /**
   * Return a URL for the download of each file, from one request. A URL stays the same for a while, so the browser can cache the file.
   *
   * @param {string[]} names
   * @param {CallOptions & {expiresIn?: string}} [options]
   * @returns {Promise<string[]>}
   */
  async signUrls(names, { expiresIn, ...options } = {}) {
    const { paths } = await this.#session.query("/signed-urls", { names, expires_in: expiresIn }, options);
    return paths.map((/** @type {string} */ path) => this.#session.transport.url + path);
  }

  /** List the files whose names begin with a prefix. @param {string} [prefix] @param {CallOptions} [options] @returns {Cursor<FileInfo>} */
  files(prefix = "", options = {}) {
    const { transport, path } = this.#session;
    return new Cursor(transport.login, async (cursor, size) => {
      const parameters = new URLSearchParams({ limit: String(size), ...(prefix && { prefix }), ...(cursor && { cursor }) });
      const page = await transport.request("GET", `${path}/files?${parameters}`, options, readJson);
      return { documents: page.files, cursor: page.cursor };
    });
  }
}

/**
 * A collection, from `Database.collection`.
 *
 * @template {object} [T=Fields] the type of the documents
 */
export class Collection {
  #session;
  #name;
  #path;

  /** @param {Session} session @param {string} name */
  constructor(session, name) {
    this.#session = session;
    this.#name = name;
    this.#path = `/collections/${segment(name)}`;
  }

  /** Return a document, or null if it does not exist. @param {unknown} id @param {CallOptions} [options] @returns {Promise<T | null>} */
  async get(id, options) {
    return (await this.getWithEtag(id, options))?.document ?? null;
  }

  /** Like `get`, with the ETag for `ifMatch`. @param {unknown} id @param {CallOptions} [options] @returns {Promise<{document: T, etag: string} | null>} */
  async getWithEtag(id, options = {}) {
    const { transport, path } = this.#session;
    const getting = transport.request("GET", path + this.#documentPath(id), options, async (response, attempt) => {
      return { document: await readJson(response, attempt), etag: etagOf(response) };
    });
    return getting.catch(nullIf("document_not_found", "collection_not_found"));
  }

  /** Insert a document. It gets an `_id` if it has none. @param {Draft<T>} document @param {WriteOptions} [options] @returns {Promise<Written>} */
  async insert(document, options = {}) {
    return this.#session.write("POST", `${this.#path}/docs`, stringify(document), options);
  }

  /** Create or replace a document. @param {unknown} id @param {Draft<T>} document @param {PutOptions} [options] @returns {Promise<Written>} */
  async put(id, document, options = {}) {
    return this.#session.write("PUT", this.#documentPath(id), stringify(document), options);
  }

  /** Apply update operators to a document that exists. @param {unknown} id @param {Fields} update @param {ConditionalOptions} [options] @returns {Promise<Written>} */
  async update(id, update, options = {}) {
    return this.#session.write("PATCH", this.#documentPath(id), stringify(update), { ...options, contentType: "application/vnd.raftdoc.update+json" });
  }

  /** Delete a document, and return whether it existed. @param {unknown} id @param {ConditionalOptions} [options] @returns {Promise<boolean>} */
  async delete(id, options = {}) {
    const deleting = this.#session.write("DELETE", this.#documentPath(id), undefined, options);
    return (await deleting.then(() => true, nullIf("document_not_found", "collection_not_found"))) ?? false;
  }

  /** Apply all operations, or none. @param {Operation<T>[]} operations @param {WriteOptions} [options] @returns {Promise<OperationResult[]>} */
  async bulk(operations, options = {}) {
    if (!operations.length) return [];
    const body = operations.map((operation) => stringify(operation)).join("\n");
    return this.#session.write("POST", `${this.#path}/bulk?atomic=true`, body, { ...options, contentType: NDJSON }, async (response, attempt) => {
      return (await readText(response, attempt)).split("\n").filter(Boolean).map(parse);
    });
  }

  /** @param {Fields} [filter] @param {FindOptions} [options] @returns {Cursor<T>} */
  find(filter = {}, options = {}) {
    return new Cursor(this.#session.transport.login, (cursor, limit) => this.findPage(filter, { ...options, cursor, limit }), options.limit);
  }

  /**
   * Return one page of up to `limit` documents, 100 by default. Pass its `cursor` to get the next page; null marks the end.
   *
   * @param {Fields} [filter]
   * @param {FindOptions & {cursor?: string}} [options]
   * @returns {Promise<{documents: T[], cursor: string | null}>}
   */
  async findPage(filter = {}, { sort, projection, skip, limit, collation, cursor, ...options } = {}) {
    const page = await this.#query("query", { filter, sort, projection, skip, limit, collation, cursor }, options);
    return { documents: page?.documents ?? [], cursor: page?.cursor ?? null };
  }

  /** @param {Fields} [filter] @param {FindOptions} [options] @returns {Promise<T | null>} */
  async findOne(filter, options) {
    return (await this.find(filter, { ...options, limit: 1 }).toArray())[0] ?? null;
  }

  /** @param {Fields} [filter] @param {ReadOptions} [options] @returns {Promise<number>} */
  async count(filter = {}, { collation, ...options } = {}) {
    return (await this.#query("count", { filter, collation }, options))?.count ?? 0;
  }

  /** @param {string} field @param {Fields} [filter] @param {ReadOptions} [options] @returns {Promise<any[]>} */
  async distinct(field, filter = {}, { collation, ...options } = {}) {
    return (await this.#query("distinct", { field, filter, collation }, options))?.values ?? [];
  }

  /**
   * Run a pipeline that only reads.
   *
   * @template [R=Fields]
   * @param {Fields[]} pipeline
   * @param {ReadOptions} [options]
   * @returns {Cursor<R>}
   */
  aggregate(pipeline, { collation, ...options } = {}) {
    // A read is retried without an idempotency key.
    if (pipeline.some((stage) => "$out" in stage || "$merge" in stage)) throw new TypeError("$out and $merge write: send them with client.request");
    return new Cursor(this.#session.transport.login, async (cursor, limit) => {
      return (await this.#query("aggregate", { pipeline, collation, limit, cursor }, options)) ?? { documents: [], cursor: null };
    });
  }

  /** @param {Fields} filter @param {Fields | Fields[]} update @param {UpdateOptions} [options] @returns {Promise<UpdateResult>} */
  async updateOne(filter, update, options = {}) {
    return this.#change("update", filter, { update }, options);
  }

  /**
   * Update all documents that match. Each one changes atomically, but not all together.
   *
   * @param {Fields} filter
   * @param {Fields | Fields[]} update
   * @param {UpdateOptions} [options]
   * @returns {Promise<UpdateResult>}
   */
  async updateMany(filter, update, options = {}) {
    const result = await this.#change("update", filter, { update, multi: true }, options);
    if (!result.refused) return result;
    const detail = `${result.refused} documents rejected the update, and ${result.modified} others were changed.`;
    throw new RaftdocError(207, { ...result, code: "update_refused", detail, outcome: "applied" });
  }

  /**
   * Update the first document that matches, and return it as it is afterwards.
   *
   * @param {Fields} filter
   * @param {Fields | Fields[]} update
   * @param {UpdateOptions & {projection?: Fields, return?: "before" | "after"}} [options]
   * @returns {Promise<T | null>}
   */
  async findOneAndUpdate(filter, update, { projection, return: version = "after", ...options } = {}) {
    return (await this.#change("find-and-modify", filter, { update, projection, return: version }, options)).document ?? null;
  }

  /** Delete all documents that match, and return their number. @param {Fields} filter @param {WriteOptions} [options] @returns {Promise<number>} */
  async deleteMany(filter, options = {}) {
    return (await this.#change("delete", filter, { multi: true }, options)).deleted ?? 0;
  }

  /**
   * Call `onResult` with the result of a query, and again whenever it changes. Unchanged documents are shared between results, so
   * do not modify them. Without `onResult`, the query is open while it has subscribers.
   *
   * @template [R=T]
   * @param {LiveQuery} query
   * @param {(documents: R[]) => void} [onResult]
   * @param {LiveOptions} [options]
   * @returns {Live<R>}
   */
  live(query, onResult, options) {
    return this.#session.live.subscribe(stringify({ ...defined(query), collection: this.#name }), onResult, options);
  }

  /**
   * Yield every change, and resume on another node after a failure. With `snapshot`, begin with the existing documents.
   *
   * @param {CallOptions & {since?: string, snapshot?: boolean, filter?: Fields}} [options] `since`: the token of the last change that
   *   was handled
   * @returns {AsyncGenerator<Change<T>>}
   */
  async *changes({ since, snapshot, filter, ...options } = {}) {
    const start = () => (since ? `since=${encodeURIComponent(since)}` : snapshot ? "snapshot=true" : "since=now");
    const path = () => `${this.#session.path}${this.#path}/changes?${start()}${filter ? `&filter=${encodeURIComponent(stringify(filter))}` : ""}`;
    for await (const event of this.#session.transport.stream("GET", () => ({ path: path() }), options, FEED_SILENCE_MS)) {
      if (!(event instanceof RaftdocError)) {
        since = event.token;
        yield event;
      } else if (!event.retryable) throw event;
    }
  }

  /** @param {unknown} id */
  #documentPath(id) {
    return `${this.#path}/docs/${isSegment(id) ? segment(id) : `${segment(stringify(id, "the id"))}?id_type=json`}`;
  }

  /** Return null if the collection does not exist yet. @param {string} endpoint @param {Fields} body @param {CallOptions} options */
  #query(endpoint, body, options) {
    const querying = this.#session.query(`${this.#path}/${endpoint}`, body, options);
    return body.cursor ? querying : querying.catch(nullIf("collection_not_found"));
  }

  /** @param {string} endpoint @param {Fields} filter @param {Fields} fields @param {UpdateOptions} options */
  async #change(endpoint, filter, fields, { upsert, sort, arrayFilters, collation, ...options }) {
    const body = stringify({ filter, ...defined({ ...fields, upsert, sort, array_filters: arrayFilters, collation }) });
    const result = await this.#session.write("POST", `${this.#path}/${endpoint}`, body, options).catch(nullIf("collection_not_found"));
    return result ?? { matched: 0, modified: 0, upserted_id: null };
  }
}

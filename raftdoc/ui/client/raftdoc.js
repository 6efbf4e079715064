/**
 * The raftdoc client for browsers and Node.js. It is one module without dependencies, so that a page can import it from a node.
 *
 * From top to bottom: errors, the conversion of values, reading responses, `Transport` (nodes, tokens and retries), `LiveStream`
 * (the connection that the live queries of a database share), and the public classes `Client`, `Database` and `Collection`.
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
/** A rejected stream works again only after somebody has changed something, such as the user's rights. */
const REJECTED_STREAM_BACKOFF_MS = 5_000;
/** `setTimeout` fires immediately if its delay is longer. */
const TIMER_MS_MAX = 2 ** 31 - 1;
const PAGE_SIZE = 1_000;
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
 * @property {number} [retryMs] how long a call is retried after its first failure; 30 seconds by default
 * @property {(error: RaftdocError) => void} [onRetry] called before each backoff
 * @property {Record<string, string>} [headers]
 * @property {(url: string, init: RequestInit) => Promise<Response>} [fetch] replaces the global `fetch`
 */

/** @typedef {CallOptions & {idempotencyKey?: string}} WriteOptions */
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
 * @typedef {object} Live An open live query.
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

// Transport ----------------------------------------------------------------------------------------

/** @typedef {{url: string, token: Promise<Token>}} Target The node and the credential of one attempt. */

/** Sends requests to one node until that fails, then to the next. Holds the token, and makes all decisions about retries. */
class Transport {
  #urls;
  #node = 0;
  #defaults;
  #tokenSource;
  /** The cached token, which concurrent requests share. @type {Promise<Token> | null} */
  #token = null;
  /** The 401 that invalidated the previous token. @type {RaftdocError | null} */
  #rejection = null;
  #retryBudget = RETRY_BUDGET_MAX;
  /** Whether nodes accept the timestamps in this machine's idempotency keys. A visitor's clock can be far off. */
  #isClockRight = true;

  /** @param {string[]} urls @param {CallOptions & {token?: Token | TokenSource}} options */
  constructor(urls, { token, ...defaults }) {
    const isHttp = (/** @type {string} */ url) => /^https?:\/\/[^/]/i.test(url) || (url.startsWith("/") && "location" in globalThis);
    if (!urls.length || !urls.every(isHttp)) throw new TypeError(`expected URLs such as http://127.0.0.1:8101, not ${JSON.stringify(urls)}`);
    this.#urls = urls.map((url) => url.replace(/\/+$/, ""));
    this.#tokenSource = token;
    this.#defaults = defaults;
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
    // Safety: the path is appended to a node's URL. Any other beginning could change the host, which gets the token.
    if (!/^\/\w/.test(path)) throw new TypeError(`expected a path such as /v1/me, not ${JSON.stringify(path)}`);
    const options = this.#withDefaults(given);
    const isWrite = options.isWrite ?? !["GET", "HEAD"].includes(method);
    const generatesKey = isWrite && options.idempotencyKey === undefined;
    // Only set by the first failure, because a single attempt of an upload can take longer than `retryMs`.
    let retryUntil;
    let key = generatesKey ? this.#newKey(options) : options.idempotencyKey;
    let [wasUnknown, hasRefreshed, failures] = [false, false, 0];
    options.signal?.throwIfAborted();
    this.#retryBudget = Math.min(RETRY_BUDGET_MAX, this.#retryBudget + RETRIES_PER_CALL);
    try {
      for (;;) {
        const target = this.#target();
        const headers = { ...options.headers, ...(key && { "Idempotency-Key": key }), ...(generatesKey && !options.isFile && { "Idempotency-Scope": "request" }) };
        try {
          return await read(await this.#send(target, method, path, { ...options, headers }), options);
        } catch (error) {
          if (!(error instanceof RaftdocError)) throw error;
          this.#onFailure(target, error);
          // A generated key is reused only if an attempt was applied before another user logged in.
          wasUnknown ||= isWrite && (error.outcome !== "not_applied" || (generatesKey && error.code === "key_reused"));
          if (!isWrite) error.outcome = "not_applied";
          else if (wasUnknown && error.outcome !== "applied" && !coversEarlierAttempts(error, options)) error.outcome = "unknown";

          if (this.#canRefresh(error) && !hasRefreshed) hasRefreshed = true;
          else if (error.code === "key_ahead" && generatesKey && !wasUnknown) key = this.#newKey(options);
          else {
            retryUntil ??= performance.now() + (options.retryMs ?? RETRY_MS);
            const backoffMs = this.#backoffMs(error, failures++);
            const mayRetry = error.retryable && (key || !wasUnknown) && performance.now() + backoffMs < retryUntil;
            if (!mayRetry || !this.#takeRetry(error)) throw error;
            options.onRetry?.(error);
            await sleep(backoffMs, options.signal);
          }
        }
      }
    } catch (cause) {
      const isAborted = isWrite && options.signal?.aborted && !(cause instanceof RaftdocError);
      const error = isAborted ? new RaftdocError(0, { code: "aborted", detail: "The write was aborted." }, { cause }) : cause;
      if (error instanceof RaftdocError) {
        error.idempotencyKey = key ?? undefined;
        // A new call would have a new key, so it could apply the write twice.
        if (error.outcome !== "not_applied" && !options.idempotencyKey) error.retryable = false;
      }
      throw error;
    }
  }

  /**
   * Yield the events of an endless stream, and reconnect whenever it ends. Yield the error before each reconnection: it is
   * `retryable` unless the stream was rejected.
   *
   * @param {string} method
   * @param {() => string} path called for each connection
   * @param {RequestOptions} given
   * @param {number} silenceMs
   * @returns {AsyncGenerator<any>}
   */
  async *stream(method, path, given, silenceMs) {
    const options = this.#withDefaults({ ...given, headers: { ...given.headers, Accept: "text/event-stream" } });
    for (let failures = 0, hasRefreshed = false; ; failures++) {
      const target = this.#target();
      let firstEventAt = Infinity;
      // If every node seems silent, then the network or the first result is slow. Wait longer in each round.
      const timeoutMs = silenceMs * Math.min(1 + Math.floor(failures / this.#urls.length), 4);
      try {
        const response = await this.#send(target, method, path(), { ...options, timeoutMs: undefined }, timeoutMs);
        const reading = { ...options, timeoutMs };
        for await (const event of readEvents(response, reading)) {
          hasRefreshed = false;
          reading.timeoutMs = silenceMs;
          firstEventAt = Math.min(firstEventAt, performance.now());
          yield event;
        }
        throw connectionError("The node ended the stream.");
      } catch (error) {
        if (!(error instanceof RaftdocError)) throw error;
        // A stream that fails immediately after its first event must not reset the backoff.
        if (performance.now() - firstEventAt > BACKOFF_MS_MAX) failures = 0;
        this.#onFailure(target, error);
        if (this.#canRefresh(error) && !hasRefreshed) error.retryable = hasRefreshed = true;
        yield error;
        await sleep(error.retryable ? this.#backoffMs(error, failures) : REJECTED_STREAM_BACKOFF_MS * (1 + Math.random()), options.signal);
      }
    }
  }

  /** @param {RequestOptions} options @returns {RequestOptions} */
  #withDefaults(options) {
    // Without exact types, a document that is read and written back would lose the type of its 64-bit integers.
    return { ...this.#defaults, ...defined(options), headers: { Prefer: "types=exact", ...this.#defaults.headers, ...options.headers } };
  }

  /** @param {RequestOptions} options */
  #newKey({ isFile }) {
    // A long upload could outlast a UUIDv7 key, which a busy database evicts early.
    return this.#isClockRight && !isFile ? uuid7() : randomHex(16);
  }

  /** @returns {Target} */
  #target() {
    return { url: this.url, token: (this.#token ??= this.#fetchToken()) };
  }

  async #fetchToken() {
    const source = this.#tokenSource;
    try {
      return typeof source === "function" ? await source({ rejection: this.#rejection }) : source;
    } catch (/** @type {any} */ cause) {
      // Do not cache the failure, even if every request that waited for it has been aborted.
      this.#token = this.#rejection = null;
      throw new RaftdocError(401, { code: "token_unavailable", detail: cause?.message ?? String(cause) }, { cause });
    }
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
  async #send(target, method, path, options, waitMs = (options.timeoutMs ?? TIMEOUT_MS) + TIMEOUT_MARGIN_MS) {
    const { body, signal, timeoutMs = Infinity } = options;
    const token = await unlessAborted(target.token, signal);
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
    const init = /** @type {const} */ ({ method, headers, body, signal: abort, redirect: "error" });
    const uploadMs = (body instanceof Blob ? body.size : (body?.length ?? 0)) / UPLOAD_BYTES_PER_MS;
    let response;
    try {
      response = await withTimeout((options.fetch ?? fetch)(target.url + path, init), waitMs + uploadMs);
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
    // A rate quota is the same on every node.
    if (error.retryable && error.status !== 429 && target.url === this.url) this.#node = (this.#node + 1) % this.#urls.length;
    if (error.status === 401 && target.token === this.#token) {
      this.#token = null;
      this.#rejection = this.#canRefresh(error) ? error : null;
    }
    if (error.code === "key_ahead" || error.code === "key_expired") this.#isClockRight = false;
  }

  /** Return whether a node has rejected a token that can be replaced. @param {RaftdocError} error */
  #canRefresh(error) {
    return error.status === 401 && !["", "token_unavailable"].includes(error.code) && typeof this.#tokenSource === "function";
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
    if (error.code === "unreachable" || error.status === 429) return true;
    if (this.#retryBudget < 1) return false;
    this.#retryBudget--;
    return true;
  }
}

// Live queries -------------------------------------------------------------------------------------

/**
 * @typedef {object} Subscription
 * @property {string} query as JSON
 * @property {(documents: any[]) => void} onResult
 * @property {LiveOptions} options
 * @property {any[] | RaftdocError | null} latest what the callbacks got last
 * @property {boolean | null} isCurrent null until the first connection has succeeded or failed
 * @property {{writeCount: number, resolve: () => void, reject: (error: Error) => void}[]} waiters the calls of `caughtUp`
 */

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
 * only one of a page's six connections. The stream is reopened when the set of queries changes.
 */
class LiveStream {
  #transport;
  #path;
  /** @type {Set<Subscription>} */
  #subscriptions = new Set();
  #connection = new AbortController();
  #isReopening = false;
  #writeCount = 0;
  /** The client's writes that no state has included yet, oldest first. @type {{number: number, index: Map<number, number>}[]} */
  #unseenWrites = [];
  /** The index of the latest state. @type {Map<number, number>} */
  #stateIndex = new Map();

  /** @param {Transport} transport @param {string} path */
  constructor(transport, path) {
    this.#transport = transport;
    this.#path = path;
  }

  /** @param {string} query @param {(documents: any[]) => void} onResult @param {LiveOptions} options @returns {Live} */
  subscribe(query, onResult, options) {
    /** @type {Subscription} */
    const subscription = { query, onResult, options, latest: null, isCurrent: null, waiters: [] };
    this.#subscriptions.add(subscription);
    this.#reopenSoon();
    const caughtUp = () =>
      new Promise((/** @type {(value: void) => void} */ resolve, reject) => {
        subscription.waiters.push({ writeCount: this.#writeCount, resolve, reject });
        this.#settleWaiters(subscription);
      });
    const close = () => {
      if (this.#subscriptions.delete(subscription)) this.#reopenSoon();
      subscription.latest = new RaftdocError(0, { code: "closed", detail: "The live query is closed.", outcome: "not_applied", retryable: false });
      this.#settleWaiters(subscription);
    };
    return { caughtUp, close };
  }

  /** @param {Response} response the response to a write */
  onWrite(response) {
    if (!this.#subscriptions.size) return;
    const index = parseIndex(response.headers.get("Raftdoc-Index") ?? "");
    // The state with the write can arrive before the response. If the database is then idle, no other state follows.
    if (!this.#isInState(index)) this.#unseenWrites.push({ number: ++this.#writeCount, index });
  }

  /** Reopen the stream once for all the changes of the current task. */
  #reopenSoon() {
    if (this.#isReopening) return;
    this.#isReopening = true;
    setTimeout(() => {
      this.#isReopening = false;
      this.#connection.abort();
      this.#connection = new AbortController();
      const { signal } = this.#connection;
      if (!this.#subscriptions.size) return;
      this.#run([...this.#subscriptions], signal).catch((error) => {
        if (!signal.aborted) throw error;
      });
    });
  }

  /** @param {Subscription[]} subscriptions @param {AbortSignal} signal */
  async #run(subscriptions, signal) {
    // Equal queries are sent once. A query's name is its position.
    const queries = [...new Set(subscriptions.map(({ query }) => query))];
    const body = `{"queries":{${queries.map((query, name) => `"${name}":${query}`).join(",")}}}`;
    /** @type {Map<string, any[] | RaftdocError>} */
    const results = new Map();
    let writeCountAtOpen = 0;
    const onOpen = () => {
      writeCountAtOpen = this.#writeCount;
      return this.#path;
    };
    for await (const event of this.#transport.stream("POST", onOpen, { body, signal }, LIVE_SILENCE_MS)) {
      signal.throwIfAborted();
      const isState = !(event instanceof RaftdocError);
      if (isState) {
        for (const [name, edits] of Object.entries(event.results)) results.set(queries[+name], applyEdits(results.get(queries[+name]), edits));
        for (const [name, problem] of Object.entries(event.errors ?? {})) results.set(queries[+name], streamError(problem));
        this.#stateIndex = parseIndex(event.index);
        // The first state of a stream is linearizable, so it includes the writes that had finished when the stream was opened.
        this.#unseenWrites = this.#unseenWrites.filter(({ number, index }) => number > writeCountAtOpen && !this.#isInState(index));
      } else if (!event.retryable) {
        for (const query of queries) results.set(query, event);
      }
      // No `await` in this loop: a page is never painted between the callbacks of one state.
      for (const subscription of subscriptions) this.#deliver(subscription, results.get(subscription.query), isState);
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
    const { latest, onResult, options: { onError = console.error, onStatus } } = subscription;
    subscription.latest = result ?? latest;
    // The callback gets a copy, because the next edits refer to positions in this array.
    if (result && !isSameResult(result, latest)) notify(() => (result instanceof RaftdocError ? onError(result) : onResult([...result])));
    if (subscription.isCurrent !== isCurrent) notify(() => onStatus?.(isCurrent));
    subscription.isCurrent = isCurrent;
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

/** Sends the requests of one database, and reports its writes to its live queries. */
class Session {
  /** @param {Transport} transport @param {string} name */
  constructor(transport, name) {
    this.transport = transport;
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
    return this.transport.request(method, this.path + path, { ...options, body, headers }, (response, attempt) => {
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

  /** @param {(cursor: string | undefined, size: number) => Promise<{documents: T[], cursor: string | null}>} fetchPage @param {number} [limit] */
  constructor(fetchPage, limit = Infinity) {
    this.#fetchPage = fetchPage;
    this.#limit = limit;
  }

  /** @returns {AsyncGenerator<T>} */
  async *[Symbol.asyncIterator]() {
    /** @type {string | null | undefined} */
    let cursor;
    for (let left = this.#limit; cursor !== null && left !== 0; ) {
      const page = await this.#fetchPage(cursor, Math.min(left, PAGE_SIZE));
      yield* page.documents;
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

/** A cluster. Create one client for each user, and share it. */
export class Client {
  #transport;
  /** @type {Map<string, Database>} */
  #databases = new Map();

  /**
   * @param {string | string[]} urls the nodes, in order of preference
   * @param {CallOptions & {token?: Token | TokenSource}} [options] a `token` function is called before the first request, and
   *   again with the `rejection` after a node has rejected its token
   */
  constructor(urls, options = {}) {
    this.#transport = new Transport([urls].flat(), options);
  }

  /** @param {string} name */
  database(name) {
    const database = this.#databases.get(name) ?? new Database(new Session(this.#transport, name));
    this.#databases.set(name, database);
    return database;
  }

  /**
   * Send any request of the HTTP API, with failover, retries and an idempotency key. Return the parsed response.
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
   * @param {PutOptions & {contentType?: string}} [options]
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
   * its `path` works on any node. It expires with the client's token at the latest.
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

  /** List the files whose names begin with a prefix. @param {string} [prefix] @param {CallOptions} [options] @returns {Cursor<FileInfo>} */
  files(prefix = "", options = {}) {
    const { transport, path } = this.#session;
    return new Cursor(async (cursor, size) => {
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
    return new Cursor((cursor, limit) => this.findPage(filter, { ...options, cursor, limit }), options.limit);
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
    return new Cursor(async (cursor, limit) => (await this.#query("aggregate", { pipeline, collation, limit, cursor }, options)) ?? { documents: [], cursor: null });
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
   * do not modify them.
   *
   * @template [R=T]
   * @param {LiveQuery} query
   * @param {(documents: R[]) => void} onResult
   * @param {LiveOptions} [options]
   * @returns {Live}
   */
  live(query, onResult, options = {}) {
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
    for await (const event of this.#session.transport.stream("GET", path, options, FEED_SILENCE_MS)) {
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

/** Tests the client against scripted responses, in virtual time. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { Client, sleep } from "../../raftdoc/ui/client/raftdoc.js";

// The clock jumps to the next timer whenever nothing else is ready to run.
let nowMs = 0;
const timers = new Set();
performance.now = () => nowMs;
Date.now = () => 1_800_000_000_000 + Math.floor(nowMs);
globalThis.clearTimeout = (timer) => timers.delete(timer);
globalThis.setTimeout = (callback, ms = 0) => {
  const timer = { callback, atMs: nowMs + ms };
  timers.add(timer);
  setImmediate(() => {
    const [next] = [...timers].sort((one, other) => one.atMs - other.atMs);
    if (!timers.delete(next)) return;
    nowMs = next.atMs;
    next.callback();
  });
  return timer;
};

const RETENTION_MS = 600_000;
const NODE = { "Raftdoc-Node": "n" };
const ok = (body = {}, headers = {}) => () => Response.json(body, { headers: { ...NODE, ...headers } });
const problem = (status, code, fields = {}, headers = {}) => () => Response.json({ code, outcome: "not_applied", retryable: status >= 429, ...fields }, { status, headers: { ...NODE, ...headers } });
const lost = () => Promise.reject(new TypeError("fetch failed"));
const refused = () => Promise.reject(new TypeError("fetch failed", { cause: { code: "ECONNREFUSED" } }));
const frozen = () => new Promise(() => {});
const truncated = () => new Response(new ReadableStream({ pull: (body) => body.error(new TypeError("terminated")) }), { headers: NODE });
const proxyPage = () => new Response("<html>Log in</html>");
const proxyTimeout = () => new Response("Gateway Time-out", { status: 504 });
const proxyNotFound = () => new Response("404 page not found", { status: 404 });
/** Like `fetch`, follow a 301 with a GET, which succeeds and writes nothing. */
const proxyRedirect = ({ redirect }) => (redirect === "error" ? lost() : ok({ documents: [] })());

/** Return a collection whose requests get these responses in turn, the last one repeatedly, its requests and its client. */
function scripted(responses, { onlineAtMs = 0, ...options } = {}) {
  const requests = [];
  const fetch = async (url, init) => {
    const { host, pathname } = new URL(url);
    if (nowMs < onlineAtMs) return lost();
    if (pathname === "/v1/cluster") return ok({ limits: { idempotency_retention_ms: RETENTION_MS } })();
    requests.push({ node: host, path: pathname, atMs: nowMs, ...init });
    return responses[Math.min(requests.length, responses.length) - 1](init, pathname);
  };
  const client = new Client(["http://a", "http://b", "http://c"], { fetch, ...options });
  return [client.database("shop").collection("stock"), requests, client];
}

const headerValues = (requests, name) => requests.map(({ headers }) => headers[name]);

for (const failure of [lost, refused, frozen, truncated, proxyPage, proxyTimeout, proxyNotFound, proxyRedirect]) {
  test(`a write moves to the next node with the same key: ${failure.name}`, async () => {
    const [stock, requests] = scripted([failure, ok({ _id: 1 })]);
    assert.deepEqual([await stock.insert({}), await stock.insert({})], [{ _id: 1 }, { _id: 1 }]);
    const [first, retry, next] = headerValues(requests, "Idempotency-Key");
    assert.deepEqual([requests.map(({ node }) => node), first === retry, retry === next], [["a", "b", "b"], true, false]);
  });
}

test("an error has the outcome of all attempts", async () => {
  const cases = [
    [[refused], "not_applied"],
    [[lost], "unknown"],
    [[lost, refused], "unknown"],
    [[refused, problem(403, "access_denied")], "not_applied"],
    [[lost, problem(403, "access_denied")], "unknown"],
    [[lost, problem(404, "database_not_found")], "unknown"],
    [[lost, proxyNotFound], "unknown"],
    [[lost, problem(404, "path_not_found")], "unknown"],
    [[problem(507, "keys_full", { outcome: "applied" }), refused], "unknown"],
    [[lost, problem(409, "duplicate_key")], "not_applied"],
    [[lost, problem(410, "answer_forgotten", { outcome: "applied" })], "applied"],
  ];
  for (const [responses, outcome] of cases) {
    const [stock] = scripted(responses, { retryMs: 30_000 });
    const error = await stock.insert({}).catch((error) => error);
    assert.deepEqual([error.outcome, typeof error.idempotencyKey], [outcome, "string"]);
  }
});

test("a rejection that the cluster does not remember leaves an earlier attempt unknown", async () => {
  const [stock] = scripted([lost, problem(409, "duplicate_key")]);
  await assert.rejects(stock.updateOne({}, { $set: { a: 1 } }, { upsert: true }), { outcome: "unknown" });
  const [, , client] = scripted([lost, problem(412, "precondition_failed")]);
  await assert.rejects(client.database("shop").upload("a", "text", { create: true }), { outcome: "unknown" });
});

test("an attempt that lasts longer than retryMs is still retried", async () => {
  const [, requests, client] = scripted([frozen, ok()]);
  await client.database("shop").upload("a", new Uint8Array(2_000_000));
  const [first, retry] = headerValues(requests, "Idempotency-Key");
  assert.deepEqual([retry, first.includes("-")], [first, false]);
});

test("a call with an unknown outcome is retryable only under the caller's key", async () => {
  const [stock, , client] = scripted([lost], { retryMs: 30_000 });
  await assert.rejects(client.database("shop").upload("a", "text"), { retryable: false });
  await assert.rejects(stock.insert({}), { retryable: false });
  await assert.rejects(stock.insert({}, { idempotencyKey: "k" }), { retryable: true, idempotencyKey: "k" });
  await assert.rejects(stock.count(), { retryable: true, outcome: "not_applied" });
});

test("an aborted write has an unknown outcome", async () => {
  const stop = new AbortController();
  const [stock] = scripted([lost], { signal: stop.signal, onRetry: () => stop.abort() });
  await assert.rejects(stock.insert({}), { code: "aborted", outcome: "unknown" });
});

test("retries wait for Retry-After, with jitter", async () => {
  const [stock, requests] = scripted([problem(429, "rate_limited", {}, { "Retry-After": "2" })]);
  await assert.rejects(stock.count(), { code: "rate_limited" });
  const waits = requests.slice(1).map(({ atMs }, at) => atMs - requests[at].atMs);
  assert.ok(Math.min(...waits) >= 2000 && new Set(waits).size > 5, String(waits));
});

test("the calls to an overloaded cluster share a budget of retries", async () => {
  const [stock, requests] = scripted([problem(503, "over_budget")]);
  await Promise.allSettled(Array.from({ length: 100 }, () => stock.count()));
  assert.equal(requests.length, 100 + 32);
});

test("a clock that is ahead does not keep the client from writing", async () => {
  const [stock, requests] = scripted([problem(400, "key_ahead"), ok()]);
  await stock.insert({});
  assert.deepEqual(headerValues(requests, "Idempotency-Key").map((key) => key.includes("-7")), [true, false]);
});

test("concurrent requests share one refresh of the token, and a second rejection is final", async () => {
  const calls = [];
  const token = async ({ rejection }) => `t${calls.push(Boolean(rejection))}`;
  let valid = "Bearer t2";
  const [stock] = scripted([({ headers }) => (headers.Authorization === valid ? ok({ count: 1 }) : problem(401, "login_required"))()], { token });
  assert.deepEqual([await Promise.all([stock.count(), stock.count()]), calls], [[1, 1], [false, true]]);
  valid = "none";
  await assert.rejects(stock.count(), { status: 401, code: "login_required" });
  assert.deepEqual(calls, [false, true, true]);
});

test("a token function that fails does not hide an unknown outcome", async () => {
  const token = ({ rejection }) => (rejection ? Promise.reject(new Error("The provider is down.")) : "t");
  const [stock] = scripted([lost, problem(401, "login_required")], { token, retryMs: 30_000 });
  await assert.rejects(stock.insert({}), { code: "token_unavailable", message: "The provider is down.", outcome: "unknown" });
});

test("a call can be aborted while it waits for a token", async () => {
  const stop = new AbortController();
  const sources = [() => sleep(1000).then(lost), () => "t"];
  const [stock] = scripted([ok({ count: 1 })], { token: () => sources.shift()() });
  const counting = stock.count({}, { signal: stop.signal }).catch((error) => error.name);
  stop.abort();
  assert.equal(await Promise.race([counting, sleep(1)]), "AbortError");
  // The failure that nobody has waited for does not fail the next call.
  await sleep(2000);
  assert.equal(await stock.count(), 1);
});

test("a path cannot send the token to another host", async () => {
  const [, requests, client] = scripted([ok()], { token: "t" });
  for (const path of ["v1/me", ".b/v1/me", "//b/v1/me", "/\\b/v1/me"]) await assert.rejects(client.request("GET", path), TypeError);
  assert.deepEqual(requests, []);
});

test("input that would change its meaning is rejected before it is sent", async () => {
  const [stock, requests] = scripted([ok()]);
  for (const value of [undefined, [undefined], new Set([1]), Promise.resolve(), () => {}]) await assert.rejects(stock.deleteMany({ value }), TypeError);
  await assert.rejects(stock.deleteMany(undefined), TypeError);
  await assert.rejects(stock.delete(undefined), TypeError);
  await assert.rejects(stock.insert({}, { idempotencyKey: "a\nb" }), TypeError);
  assert.throws(() => stock.aggregate([{ $out: "copy" }]), TypeError);
  assert.throws(() => new Client("localhost:8101"), TypeError);
  assert.throws(() => new Client("http://a").database(".."), TypeError);
  assert.deepEqual(requests, []);
});

/** Return a response that sends a state or a problem every second, a byte at a time, and then goes silent. */
function stream(...events) {
  return ({ signal }) => {
    const left = [...events];
    const pull = async (body) => {
      if (!left.length) return new Promise((_, reject) => signal.addEventListener("abort", () => reject(signal.reason)));
      await sleep(1000, signal);
      const event = left.shift();
      const text = `event: ${event.code ? "problem" : "state"}\ndata: ${JSON.stringify({ index: "7:1", results: {}, ...event })}\n\n`;
      for (const byte of new TextEncoder().encode(text)) body.enqueue(Uint8Array.of(byte));
    };
    return new Response(new ReadableStream({ pull }, { highWaterMark: 0 }), { headers: NODE });
  };
}

/** Open a live query until the end of the test, and record its callbacks in `seen`. */
function watch(context, stock, query, seen) {
  const onResult = (documents) => seen.push(documents.splice(0).map(({ _id }) => _id).join(""));
  const live = stock.live(query, onResult, { onError: (error) => seen.push(error.code) });
  context.after(live.close);
  return live;
}

const [A, B, C] = ["a", "é", "c"].map((_id) => ({ _id }));

test("live queries share a stream, apply its edits, and are rejected one by one", async (context) => {
  const states = [{ results: { 0: [A, B], 1: [] } }, { results: { 0: [[1, 2], C, [0, 1]] }, errors: { 1: { code: "too_large" } } }, {}, { results: { 1: [C] } }];
  const [stock, requests] = scripted([stream(...states)]);
  const seen = [[], [], []];
  [{ limit: 3 }, { pipeline: [] }, { limit: 3 }].forEach((query, at) => watch(context, stock, query, seen[at]));
  await sleep(5000);
  assert.deepEqual(seen, [["aé", "éca"], ["", "too_large", "c"], ["aé", "éca"]]);
  assert.deepEqual(requests.map(({ body }) => JSON.parse(body).queries), [{ 0: { limit: 3, collection: "stock" }, 1: { pipeline: [], collection: "stock" } }]);
});

test("a live stream is reopened when its queries change, and closed with the last one", async (context) => {
  const [stock, requests] = scripted([stream({ results: { 0: [A] } }), stream({ results: { 0: [A], 1: [B] } })]);
  const seen = [];
  const first = watch(context, stock, {}, seen);
  await first.caughtUp();
  const second = watch(context, stock, { limit: 1 }, seen);
  await second.caughtUp();
  first.close();
  second.close();
  await sleep(60_000);
  assert.deepEqual([seen, requests.map(({ signal }) => signal.aborted)], [["a", "é"], [true, true]]);
  await assert.rejects(first.caughtUp(), { code: "closed" });
});

test("a live stream survives silence, a dead node, an expired token and a rejection", async (context) => {
  let tokens = 0;
  const expiring = stream({ results: { 0: [A] } }, { status: 401, code: "login_required", retryable: false });
  const responses = [stream({ results: { 0: [A] } }), refused, expiring, problem(403, "access_denied"), stream({ results: { 0: [B] } })];
  const [stock, requests] = scripted(responses, { token: () => `t${++tokens}` });
  const seen = [];
  await new Promise((resolve) => {
    const options = { onError: (error) => seen.push(error.code), onStatus: (isCurrent) => seen.push(isCurrent) };
    context.after(stock.live({}, ([{ _id }]) => seen.push(_id) && _id === B._id && resolve(), options).close);
  });
  assert.deepEqual(seen, ["a", true, false, true, false, "access_denied", "é", true]);
  assert.deepEqual(requests.map(({ node, headers }) => node + headers.Authorization.slice(-1)), ["a1", "b1", "c1", "c2", "c2"]);
  assert.ok(requests[2].atMs - requests[0].atMs < 1000 + 3500 + 100);
});

test("caughtUp waits for the state that has the client's write in every group", async (context) => {
  const states = [{ index: "7:1,9:1", results: { 0: [] } }, { index: "7:5,9:4", results: { 0: [A] } }, { index: "7:5,9:5", results: { 0: [B] } }, { results: { 0: [C] } }];
  const [stock] = scripted([stream(...states), ok({}, { "Raftdoc-Index": "0:99,7:5,9:5" })]);
  const seen = [];
  const live = watch(context, stock, {}, seen);
  await live.caughtUp();
  await stock.insert({});
  await live.caughtUp();
  assert.deepEqual(seen, ["", "a", "é"]);
});

test("caughtUp waits until the stream has followed a split, and counts the writes from before it", async (context) => {
  const states = [{ results: { 0: [] } }, { index: "7:9", results: { 0: [A] } }, { index: "10:3,11:1", results: { 0: [B] } }, { results: { 0: [C] } }];
  const [stock] = scripted([stream(...states), ok({}, { "Raftdoc-Index": "7:20" }), ok({}, { "Raftdoc-Index": "10:3" })]);
  const seen = [];
  const live = watch(context, stock, {}, seen);
  await live.caughtUp();
  await stock.insert({});
  await stock.insert({});
  await live.caughtUp();
  assert.deepEqual(seen, ["", "a", "é"]);
});

test("caughtUp does not wait for another state if the write's state arrived before its response", async (context) => {
  const [stock] = scripted([stream({ index: "7:5", results: { 0: [A] } }), ok({}, { "Raftdoc-Index": "7:5" })]);
  const live = watch(context, stock, {}, []);
  await live.caughtUp();
  await stock.insert({});
  assert.equal(await Promise.race([live.caughtUp(), sleep(1).then(() => "waiting")]), undefined);
});

test("earlier outages do not slow the failover of a quiet live stream", async (context) => {
  const outage = Array(12).fill(refused);
  const [stock, requests] = scripted([...outage, stream({ results: { 0: [A] } }), stream({ results: { 0: [B] } })]);
  await new Promise((resolve) => context.after(stock.live({}, ([{ _id }]) => _id === B._id && resolve()).close));
  assert.ok(requests.at(-1).atMs - requests.at(-2).atMs < 1000 + 3500 + 100);
});

test("a live query reports that its first connection has failed", async (context) => {
  const [stock] = scripted([refused, refused, stream({ results: { 0: [] } })]);
  const seen = [];
  const live = stock.live({}, () => {}, { onStatus: (isCurrent) => seen.push(isCurrent) });
  context.after(live.close);
  await live.caughtUp();
  assert.deepEqual(seen, [false, true]);
});

// The queue of writes ------------------------------------------------------------------------------

/** A node that applies each key once, and lists what it has applied. `before` and `after` may fail a request, `rejects` a write. */
function modelNode({ before = () => {}, after = () => {}, rejects = () => false, hasSequences = true } = {}) {
  const [applied, keys] = [[], new Set()];
  const write = ({ headers, body }) => {
    const { n } = JSON.parse(body);
    if (!keys.has(headers["Idempotency-Key"])) {
      if (rejects(n, applied)) return { status: 403, headers: {}, body: '{"code":"access_denied"}' };
      applied.push(n);
      keys.add(headers["Idempotency-Key"]);
    }
    return { status: 201, headers: {}, body: `{"_id":${n}}` };
  };
  const respond = async (init, path) => {
    await before(init);
    if (path === "/v1/sequence" && !hasSequences) return problem(404, "path_not_found")();
    const responses = [];
    for (const each of path === "/v1/sequence" ? JSON.parse(init.body).writes : [init]) {
      if (responses[responses.push(write(each)) - 1].status >= 400) break;
    }
    await after(init);
    return path === "/v1/sequence" ? ok({ responses })() : new Response(responses[0].body, { status: responses[0].status, headers: NODE });
  };
  return [respond, applied];
}

const range = (count) => Array.from({ length: count }, (_, n) => n);
const outcomeOf = (writing) => writing.then(() => "applied", (error) => `${error.code} ${error.outcome}`);
const jwt = (sub, more = {}) => `e30.${btoa(JSON.stringify({ iss: "i", sub, ...more }))}.s`;

test("writes are applied once and in order, whichever requests and responses are lost", async () => {
  for (let seed = 1; seed <= 40; seed++) {
    let state = seed * 7919;
    const chance = (share) => (state = (state * 48271) % 2147483647) / 2147483647 < share;
    const fail = () => (chance(0.25) ? lost() : chance(0.05) ? frozen() : sleep(10));
    // A rejection is not remembered, and the next write would lift it.
    const [respond, applied] = modelNode({ before: fail, after: fail, rejects: (n, done) => n % 7 === 3 && !done.includes(n + 1), hasSequences: seed % 5 > 0 });
    const [stock] = scripted([respond]);
    const writes = [];
    for (const n of range(20)) {
      writes.push(stock.insert({ n }).then(({ _id }) => _id, (error) => error.code));
      if (chance(0.3)) await sleep(15);
    }
    assert.deepEqual(await Promise.all(writes), range(20).map((n) => (n % 7 === 3 ? "access_denied" : n)), `seed ${seed}`);
    assert.deepEqual(applied, range(20).filter((n) => n % 7 !== 3), `seed ${seed}`);
  }
});

test("writes wait for the network, are counted, and then share requests", async () => {
  const [onlineAtMs, counts] = [nowMs + 120_000, []];
  const [respond, applied] = modelNode();
  const [stock, requests, client] = scripted([respond], { onlineAtMs, onPendingWrites: (count) => counts.push(count) });
  const writes = range(150).map((n) => stock.insert({ n }));
  await sleep(100_000);
  assert.equal(client.pendingWrites, 150);
  await Promise.all(writes);
  assert.deepEqual([applied, Math.max(...counts), counts.at(-1)], [range(150), 150, 0]);
  assert.equal(requests.filter(({ atMs }) => atMs >= onlineAtMs).length, 3);
});

test("a page's write survives an outage during which a busy database has evicted its UUIDv7 keys", async (context) => {
  globalThis.location = {};
  context.after(() => delete globalThis.location);
  const isEvicted = (key) => key.includes("-") && parseInt(key.replace("-", "").slice(0, 12), 16) < Date.now() - 60_000;
  const respond = ({ headers }) => (isEvicted(headers["Idempotency-Key"]) ? problem(422, "key_expired", { outcome: "unknown" }) : ok())();
  const [stock] = scripted([respond], { onlineAtMs: nowMs + 120_000 });
  assert.equal(await outcomeOf(stock.insert({})), "applied");
});

test("a write that never reaches a node that is up fails, and does not block later writes", async () => {
  const [respond, applied] = modelNode({ before: ({ body }) => body.includes("blocked") && lost() });
  const [stock] = scripted([respond], { onlineAtMs: nowMs + 120_000 });
  const writes = [stock.insert({ n: 0 }), stock.insert({ n: "blocked" }), stock.insert({ n: 2 })];
  assert.deepEqual([await Promise.all(writes.map(outcomeOf)), applied], [["applied", "unreachable unknown", "applied"], [0, 2]]);
});

test("a write that has waited for longer than keys are kept is reported, and not sent again", async () => {
  const [stock, requests] = scripted([lost, problem(503, "no_leader")]);
  const startMs = nowMs;
  const writes = [outcomeOf(stock.insert({}, { idempotencyKey: "order-17" }))];
  await sleep(1);
  writes.push(outcomeOf(stock.insert({})));
  assert.deepEqual(await Promise.all(writes), ["key_expired unknown", "key_expired not_applied"]);
  assert.ok(requests.at(-1).atMs < startMs + RETENTION_MS);
});

test("a waiting write can be aborted or time out without being sent", async () => {
  const [onlineAtMs, stop] = [nowMs + 20_000, new AbortController()];
  const [respond, applied] = modelNode({ before: () => nowMs < onlineAtMs && lost() });
  const [stock] = scripted([respond]);
  const writes = [outcomeOf(stock.insert({ n: 0 }))];
  await sleep(1);
  writes.push(...[{ signal: stop.signal }, { retryMs: 5000 }, {}].map((options, at) => outcomeOf(stock.insert({ n: at + 1 }, options))));
  stop.abort();
  assert.deepEqual([await Promise.all(writes), applied], [["applied", "aborted not_applied", "unreachable not_applied", "applied"], [0, 3]]);
});

test("an upload delays only the writes of its file, and an unordered write waits for nothing", async () => {
  const [stock, requests, client] = scripted([(init) => sleep(init.body instanceof Blob || init.body === "{}" ? 1000 : 1).then(ok())]);
  const [shop, done] = [client.database("shop"), []];
  const writes = { upload: shop.upload("a", "x"), deleteA: shop.deleteFile("a"), deleteB: shop.deleteFile("b"), insert: stock.insert({}) };
  await Promise.all(Object.entries({ ...writes, unordered: stock.insert({ n: 1 }, { ordered: false }) }).map(([name, each]) => each.then(() => done.push(name))));
  assert.deepEqual([done.slice(0, 2).sort(), done.at(-1), requests.length], [["deleteB", "unordered"], "deleteA", 5]);
});

// Changes of the user ------------------------------------------------------------------------------

test("nothing of the previous user continues after userChanged", async () => {
  let user = "ada";
  const page = ok({ documents: [A, B], cursor: "next" });
  const [stock, requests, client] = scripted([page, frozen], { token: () => jwt(user) });
  const cursor = stock.find()[Symbol.asyncIterator]();
  await cursor.next();
  const calls = [stock.count(), stock.changes().next(), stock.insert({}), stock.insert({}, { ordered: false })].map(outcomeOf);
  await sleep(1);
  calls.push(outcomeOf(stock.insert({})));
  const unread = stock.find();
  user = "bob";
  client.userChanged();
  calls.push(outcomeOf(cursor.next()), outcomeOf(unread.toArray()));
  const outcomes = ["not_applied", "not_applied", "unknown", "unknown", "not_applied", "not_applied", "not_applied"];
  assert.deepEqual(await Promise.all(calls), outcomes.map((outcome) => `user_changed ${outcome}`));
  await sleep(60_000);
  assert.deepEqual([headerValues(requests, "Authorization"), client.pendingWrites], [Array(5).fill(`Bearer ${jwt("ada")}`), 0]);
});

test("a late token of the previous user is not used for the new one", async () => {
  const sources = [() => sleep(1000).then(() => jwt("ada")), () => jwt("bob")];
  const [stock, requests, client] = scripted([ok()], { token: () => sources.shift()() });
  const early = outcomeOf(stock.insert({}));
  client.userChanged();
  await stock.insert({});
  await sleep(2000);
  await stock.insert({});
  assert.deepEqual([await early, headerValues(requests, "Authorization")], ["user_changed not_applied", Array(2).fill(`Bearer ${jwt("bob")}`)]);
});

test("a renewal that returns another user's token, or none, changes the user", async () => {
  for (const [renewed, outcome] of [[jwt("ada", { exp: 2 }), "applied"], [jwt("bob"), "user_changed not_applied"], [null, "user_changed not_applied"]]) {
    const [stock, requests] = scripted([problem(401, "login_required"), ok()], { token: ({ rejection }) => (rejection ? renewed : jwt("ada")) });
    assert.deepEqual([await outcomeOf(stock.insert({})), requests.length], [outcome, outcome === "applied" ? 2 : 1]);
  }
});

test("a renewal that fails is retried with its rejection, unless its error is final", async (context) => {
  const open = (error, response) => {
    const errors = [error];
    const token = ({ rejection }) => (!rejection ? "old" : errors.length ? Promise.reject(errors.pop()) : "new");
    return scripted([(init) => (init.headers.Authorization === "Bearer new" ? response : problem(401, "login_required"))(init)], { token })[0];
  };
  assert.equal(await outcomeOf(open(new TypeError("offline"), ok()).insert({})), "applied");
  assert.equal(await outcomeOf(open({ retryable: false }, ok()).insert({})), "token_unavailable not_applied");
  const seen = [];
  await watch(context, open(new TypeError("offline"), stream({ results: { 0: [A] } })), {}, seen).caughtUp();
  assert.deepEqual(seen, ["a"]);
});

test("a live query is emptied when the user changes, and runs again for the new one", async (context) => {
  let user = "ada";
  const [stock, requests, client] = scripted([stream({ results: { 0: [A] }, tags: { 0: "t" } }, { results: { 0: [C] } }), stream({ results: { 0: [B] } })], { token: () => user });
  const seen = [];
  const live = watch(context, stock, {}, seen);
  await live.caughtUp();
  user = "bob";
  client.userChanged();
  assert.deepEqual([seen, live.getSnapshot().documents], [["a", ""], undefined]);
  await live.caughtUp();
  assert.deepEqual([seen, requests[1].headers.Authorization, JSON.parse(requests[1].body).tags], [["a", "", "é"], "Bearer bob", undefined]);
});

// Many live queries --------------------------------------------------------------------------------

/** Give each query of a stream one document, unless `isInvalid` finds fault with the request. */
const everyQuery = (isInvalid = () => false) => (init) => {
  const body = JSON.parse(init.body);
  const results = Object.fromEntries(Object.keys(body.queries).map((name) => [name, [A]]));
  return isInvalid(body) ? problem(400, "invalid_request")() : stream({ results })(init);
};

test("a reopened stream sends the tags of its results", async (context) => {
  const second = stream({ results: { 0: [[0, 1]], 1: [B] }, tags: { 0: "t", 1: "u" } });
  const [stock, requests] = scripted([stream({ results: { 0: [A] }, tags: { 0: "t" } }), second, everyQuery()]);
  const seen = [];
  for (const limit of [1, 2, 3]) await watch(context, stock, { limit }, seen).caughtUp();
  assert.deepEqual(requests.map(({ body }) => JSON.parse(body).tags), [undefined, { 0: "t" }, { 0: "t", 1: "u" }]);
  assert.deepEqual(seen, ["a", "é", "a", "a"]);
});

test("one live query too many fails alone, until another is closed", async (context) => {
  const [stock] = scripted([everyQuery()]);
  const seen = range(257).map(() => []);
  const lives = seen.map((each, skip) => watch(context, stock, { skip }, each));
  await lives[0].caughtUp();
  assert.deepEqual(seen, [...Array(256).fill(["a"]), ["too_large"]]);
  lives[0].close();
  await sleep(2000);
  assert.deepEqual(seen[256], ["too_large", "a"]);
});

test("a live query that makes the node reject the request fails alone", async (context) => {
  const [stock] = scripted([everyQuery(({ queries }) => Object.values(queries).some(({ skip }) => skip === 1))]);
  const seen = range(3).map(() => []);
  await seen.map((each, skip) => watch(context, stock, { skip }, each))[2].caughtUp();
  assert.deepEqual(seen, [["a"], ["invalid_request"], ["a"]]);
});

test("a live query without a callback is an external store for React", async () => {
  const [stock, requests] = scripted([stream({ results: { 0: [A] } }, {}, { results: { 0: [[0, 1], B] } })]);
  const { subscribe, getSnapshot, caughtUp } = stock.live({});
  await sleep(10);
  assert.deepEqual([requests.length, getSnapshot() === getSnapshot()], [0, true]);
  // Strict mode subscribes twice.
  subscribe(assert.fail)();
  const snapshots = [];
  const unsubscribe = subscribe(() => snapshots.push(getSnapshot()));
  assert.equal(stock.live({}).subscribe, subscribe);
  await caughtUp();
  await sleep(2500);
  assert.deepEqual(snapshots, [[A], [A, B]].map((documents) => ({ documents, error: null, isCurrent: true })));
  assert.equal(getSnapshot(), snapshots[1]);
  unsubscribe();
  await sleep(10);
  assert.deepEqual([requests.map(({ signal }) => signal.aborted), getSnapshot().documents], [[true], undefined]);
});

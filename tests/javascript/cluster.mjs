/** Uses the installed package against the cluster in the environment variable URLS. */

import assert from "node:assert/strict";
import { after, test } from "node:test";
import { Client } from "raftdoc";

const client = new Client(process.env.URLS.split(" "));
const created = [];
after(() => Promise.all(created.map((name) => client.request("DELETE", `/v1/dbs/${name}`))));

async function createDatabase(options = {}) {
  const name = `js-${crypto.randomUUID()}`;
  created.push(name);
  await client.request("PUT", `/v1/dbs/${name}`, { body: JSON.stringify(options) });
  return client.database(name);
}

const database = await createDatabase();
const documentText = (collection, id) => client.request("GET", `/v1/dbs/${created[0]}/collections/${collection}/docs/${id}`, {}, (response) => response.text());

test("a document that is read and written back keeps its values and types", async () => {
  const body = `{"big":9007199254740993,"least":-9223372036854775808,"long":{"$numberLong":"5"},"double":1.152921504606847e18,"zero":-0.0,
    "nan":{"$numberDouble":"NaN"},"at":{"$date":"2026-01-02T03:04:05.678Z"},"zoned":{"$date":"2026-01-02T03:04:05+02:00"},
    "micros":{"$date":"2026-01-02T03:04:05.678901Z"},"far":{"$date":{"$numberLong":"-9007199254740993"}},"price":{"$numberDecimal":"19.90"},
    "bytes":{"$binary":{"base64":"AP8=","subType":"00"}},"uuid":{"$binary":{"base64":"AAAAAAAAAAAAAAAAAAAAAA==","subType":"04"}},
    "oid":{"$oid":"65f0c0ffee0ddba11ad00001"},"digits":"\\" 12345678901234567890","__proto__":{"a":[0.1234567890123456]}}`;
  await client.request("PUT", `/v1/dbs/${created[0]}/collections/values/docs/a`, { body });
  const before = await documentText("values", "a");
  const values = database.collection("values");
  const read = await values.get("a");
  assert.deepEqual([read.big, read.long, read.nan, read.bytes], [9007199254740993n, 5n, NaN, Uint8Array.of(0, 255)]);
  assert.deepEqual([read.at, read.micros], [new Date("2026-01-02T03:04:05.678Z"), new Date("2026-01-02T03:04:05.678Z")]);
  await values.put("a", read);
  assert.equal(await documentText("values", "a"), before);
  assert.equal(await values.count({ big: 9007199254740993n, at: read.at, digits: /^" 1/ }), 1);
  read.micros.setTime(0);
  await values.put("a", read);
  assert.deepEqual((await values.get("a")).micros, new Date(0));
});

test("any id names its own document", async () => {
  const ids = ["a/b ?#%", "", ".", "..", "7", 7, 2n ** 60n + 1n, null, { city: "Ulm" }, new Date(0)];
  const things = database.collection("ids");
  for (const id of ids) await things.put(id, {});
  for (const id of ids) assert.deepEqual(await things.get(id), { _id: id });
});

test("a collection that does not exist is empty, but a database that does not exist is an error", async () => {
  const none = database.collection("none");
  const reads = [none.get("a"), none.findOne(), none.count(), none.distinct("a"), none.aggregate([]).toArray()];
  const writes = [none.delete("a"), none.deleteMany({}), none.findOneAndUpdate({}, { $set: { a: 1 } }), none.updateOne({}, { $set: { a: 1 } })];
  assert.deepEqual(await Promise.all([...reads, ...writes]), [null, null, 0, [], [], false, 0, null, { matched: 0, modified: 0, upserted_id: null }]);
  await assert.rejects(client.database("none").collection("none").get("a"), { code: "database_not_found" });
});

test("a conditional write fails if the document has changed", async () => {
  const notes = database.collection("notes");
  const { _id } = await notes.insert({ text: "x".repeat(5000), n: 1 });
  const { etag } = await notes.getWithEtag(_id);
  await notes.update(_id, { $inc: { n: 1 } }, { ifMatch: etag });
  const rejection = { code: "precondition_failed", outcome: "not_applied" };
  await assert.rejects(notes.delete(_id, { ifMatch: etag }), rejection);
  await assert.rejects(notes.put(_id, {}, { create: true }), rejection);
  assert.deepEqual([(await notes.get(_id)).n, await notes.delete(_id), await notes.get(_id)], [2, true, null]);
});

test("queries and pipelines continue over pages", async () => {
  const numbers = database.collection("numbers");
  const all = Array.from({ length: 1200 }, (_, n) => ({ _id: n }));
  for (const part of [all.slice(0, 600), all.slice(600)]) await numbers.bulk(part.map((insert) => ({ insert })));
  assert.deepEqual(await numbers.find({}, { skip: 5, limit: 1100 }).toArray(), all.slice(5, 1105));
  assert.deepEqual(await numbers.aggregate([{ $sort: { _id: -1 } }]).toArray(), all.toReversed());
  const { cursor } = await numbers.findPage({}, { limit: 2 });
  assert.deepEqual((await numbers.findPage({}, { limit: 2, cursor })).documents, all.slice(2, 4));
});

test("a bulk or transaction that fails writes nothing, and an update that some documents reject is an error", async () => {
  const stock = database.collection("stock");
  await database.commit({ writes: [{ collection: "stock", insert: { _id: "ink", qty: 1 } }, { collection: "stock", insert: { _id: "pen", qty: "many" } }] });
  await assert.rejects(stock.bulk([{ delete: { _id: "pen" } }, { insert: { _id: "ink" } }]), { code: "duplicate_key", outcome: "not_applied" });
  const checks = [{ collection: "stock", id: "ink", absent: true }];
  await assert.rejects(database.commit({ checks, writes: [{ collection: "stock", delete: { _id: "pen" } }] }), { code: "transaction_conflict" });
  await assert.rejects(stock.updateMany({}, { $inc: { qty: 1 } }), { code: "update_refused", outcome: "applied" });
  assert.deepEqual(await stock.distinct("qty"), [2, "many"]);
});

test("writes of every kind are applied in the order of their calls, in few requests", async () => {
  let requestCount = 0;
  const counting = new Client(process.env.URLS.split(" "), { fetch: (...request) => (requestCount++, fetch(...request)) }).database(created[0]);
  const [drafts, _id, push] = [counting.collection("drafts"), "a/'é' |", (n) => ({ $push: { order: n } })];
  const results = await Promise.allSettled([
    drafts.put(_id, { order: [], long: 5n }, { create: true }),
    drafts.update(_id, push(1)),
    drafts.updateMany({}, push(2)),
    drafts.bulk([{ update: { _id, update: push(3) } }, { insert: { _id: 7 } }]),
    drafts.insert({ _id }),
    counting.commit({ writes: [{ collection: "drafts", update: { _id, update: push(4) } }] }),
    drafts.delete(7),
    drafts.findOneAndUpdate({}, push(5)),
  ]);
  assert.deepEqual(results.map(({ reason }) => reason?.code).filter(Boolean), ["duplicate_key"]);
  assert.deepEqual([results[6].value, results[7].value], [true, { _id, order: [1, 2, 3, 4, 5], long: 5n }]);
  assert.ok(requestCount < results.length, String(requestCount));
});

test("every kind of read takes a collation", async () => {
  const [names, filter, options] = [database.collection("names"), { name: "ada" }, { collation: { locale: "en", strength: 1 } }];
  await names.insert({ _id: 1, name: "ADA" });
  const reads = [names.count(filter, options), names.distinct("_id", filter, options), names.aggregate([{ $match: filter }, { $count: "n" }], options).toArray()];
  assert.deepEqual(await Promise.all(reads), [1, [1], [{ n: 1 }]]);
});

test("files are stored, listed, and transferred through signed URLs", async () => {
  const name = "a/b 100% #1?.txt";
  assert.equal((await database.upload(name, "Keep dry.")).content_type, "text/plain");
  await database.upload("a/empty", new Blob([], { type: "image/png" }));
  assert.equal(await (await fetch((await database.signUrl(name)).url)).text(), "Keep dry.");
  assert.equal(await (await fetch((await database.signUrls(["x", name]))[1])).text(), "Keep dry.");
  await fetch((await database.signUrl("c", { method: "PUT", bytesMax: 2, expiresIn: "1m" })).url, { method: "PUT", body: "up" });
  assert.equal(await (await database.download("c")).text(), "up");
  assert.deepEqual((await database.files("a/").toArray()).map((file) => [file.name, file.content_type]), [[name, "text/plain"], ["a/empty", "image/png"]]);
  assert.deepEqual([await database.deleteFile("c"), await database.deleteFile("c"), await database.download("c")], [true, false, null]);
});

for (const options of [{}, { parts: 2 }]) {
  test(`live queries have each kind of write once they have caught up: ${JSON.stringify(options)}`, async (context) => {
    const shop = await createDatabase(options);
    const stock = shop.collection("stock");
    const results = {};
    const open = (name, collection, query) => {
      const live = collection.live(query, (documents) => (results[name] = documents), { onError: (error) => (results[name] = error.code) });
      context.after(live.close);
      return live;
    };
    const live = open("stock", stock, { sort: { _id: 1 }, limit: 3 });
    open("files", shop.collection("fs.files"), { pipeline: [{ $count: "n" }] });
    await assert.rejects(open("invalid", stock, { filter: { $nope: 1 } }).caughtUp(), { code: "invalid_query" });
    const writes = [
      () => stock.insert({ _id: "b", long: 5n, at: new Date(0) }),
      () => stock.bulk(["a", "c", "d"].map((_id) => ({ insert: { _id } }))),
      () => stock.updateMany({}, { $inc: { qty: 1 } }),
      () => shop.commit({ writes: [{ collection: "stock", delete: { _id: "a" } }] }),
      () => stock.deleteMany({}),
      () => shop.upload("a", "text"),
      () => shop.deleteFile("a"),
    ];
    for (const write of writes) {
      await write();
      await live.caughtUp();
      const seen = [results.stock, results.files[0]?.n ?? 0];
      assert.deepEqual(seen, [await stock.find({}, { limit: 3 }).toArray(), (await shop.files().toArray()).length], String(write));
    }
  });
}

/**
 * Takes deliveries into stock, queries the stock, and follows its changes. It needs Node.js 20 and a database `shop`:
 *
 *     npm install "$(npm pack --silent ../../raftdoc/ui/client)"
 *     curl -X PUT http://127.0.0.1:8101/v1/dbs/shop
 *     node stock.mjs http://127.0.0.1:8101 http://127.0.0.1:8102 http://127.0.0.1:8103
 */

import { Client } from "raftdoc";

/** @typedef {{_id: string, qty: number}} Item */

// With `Reflect.get`, the example does not need the package @types/node.
const urls = /** @type {string[]} */ (Reflect.get(globalThis, "process").argv.slice(2));
const client = new Client(urls.length ? urls : "http://127.0.0.1:8101");
/** @type {import("raftdoc").Collection<Item>} */
const stock = client.database("shop").collection("stock");

// The second delivery is reported twice. It has the same key, so it counts once.
for (const [delivery, item, qty] of /** @type {const} */ ([["d1", "ink", 10], ["d2", "pen", 3], ["d2", "pen", 3], ["d3", "pad", 5]])) {
  const after = await stock.findOneAndUpdate({ _id: item }, { $inc: { qty } }, { upsert: true, idempotencyKey: `delivery-${delivery}` });
  console.log(`${delivery}: ${after?._id} ${after?.qty}`);
}

for await (const item of stock.find({ qty: { $lt: 10 } }, { sort: { qty: 1 } })) {
  console.log(`low: ${item._id} ${item.qty}`);
}

for await (const change of stock.changes({ snapshot: true })) {
  if (change.op === "ready") console.log("following; delete an item to end");
  if ("document" in change) console.log(`${change.op}: ${change.document._id} ${change.document.qty}`);
  if (change.op === "delete") break;
}

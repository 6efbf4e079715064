"""The shop's web page: browse, search, order, and watch the stock."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

from aiohttp import web
from aiohttp.typedefs import Handler
from model import VISITOR, Line, Shop, picture_of

from raftdoc import RaftdocError

PAGE = """<!doctype html>
<html lang="en"><meta charset="utf-8"><meta name="viewport" content="width=device-width"><title>raftdoc shop</title>
<style>
 body { font: 16px/1.4 system-ui, sans-serif; margin: 0 auto; padding: 1.5rem; max-width: 60rem }
 body { color: #223; background: #f6f5f1 }
 header { display: flex; flex-wrap: wrap; gap: .5rem 1.5rem; align-items: baseline }
 h1 { font-size: 1.6rem; margin: 0 1rem 0 0 } #figures { color: #556; margin-left: auto }
 .node { display: inline-block; border-radius: 1rem; padding: .05rem .7rem; margin-right: .3rem; background: #d6ecd9 }
 .node.dead { background: #f3d0cb; text-decoration: line-through }
 #said { min-height: 1.5em; margin: .7rem 0; color: #06543c } #said.bad { color: #a3261b }
 table { border-collapse: collapse; width: 100%; background: white; border: 1px solid #ddd }
 th, td { text-align: left; padding: .25rem .8rem; border-bottom: 1px solid #eee } th { color: #556; font-weight: 600 }
 .number { text-align: right; font-variant-numeric: tabular-nums } tr.out td { color: #999 } td.level { width: 20% }
 td.picture { width: 1.6rem; padding-right: 0 } .picture img { display: block; width: 1.6rem; height: 1.6rem }
 .level div { background: #3d7ea6; height: .55rem; border-radius: .3rem; transition: width .5s }
 .level .low { background: #d08a2e }
 button { font: inherit; padding: .1rem .8rem; border: 1px solid #bbb; border-radius: .3rem; background: #fff }
 button { cursor: pointer } td button + button { margin-left: .4rem }
 input { font: inherit; padding: .2rem .6rem; width: 16rem; margin: .8rem .6rem 0 0 }
 #facets button { margin: .8rem .4rem 0 0; border-radius: 1rem } button[aria-pressed=true] { background: #d6e6f2 }
 button:hover:enabled { background: #eef4f8 } button:disabled { color: #999; cursor: default }
</style>
<header><h1>Ink and paper</h1><span id="nodes"></span><span id="figures"></span></header>
<input id="search" type="search" placeholder="Search: cobalt ink" aria-label="Search">
<button id="all" hidden></button><span id="facets"></span>
<p id="said" role="status"></p>
<table><thead><tr><th><th>Goods<th>Merchant<th class="number">Price<th class="number">Stock<th><th></tr></thead>
<tbody id="goods"></tbody></table>
<script>
 const goods = document.getElementById("goods"), said = document.getElementById("said");
 function say(text, kind = "") { said.textContent = text; said.className = kind; }
 async function ask(path, options) {
   const answer = await fetch(path, options), body = await answer.json();
   if (!answer.ok) throw new Error(body.detail);
   return body;
 }
 // An order without an answer may have been placed. The next click sends it again, under the same id.
 const unanswered = new Map();
 async function order(product, button) {
   if (!unanswered.has(product._id)) unanswered.set(product._id, crypto.randomUUID());
   button.disabled = true;
   const sent = {method: "POST", body: JSON.stringify({product: product._id, order: unanswered.get(product._id)})};
   try {
     const body = await ask("/order", sent);
     unanswered.delete(product._id);
     say(`${product.name}: your order ${body.order} is ${body.state}`, body.state == "confirmed" ? "" : "bad");
   } catch (error) { say(`Not confirmed, please order again: ${error.message}`, "bad"); }
   button.disabled = false;
 }
 // What the list shows: all goods, those with some words, or those like one product.
 const search = document.getElementById("search"), all = document.getElementById("all");
 let wanted = {};
 function choose(asked, product) {
   wanted = asked; search.value = asked.search || "";
   all.hidden = !product; all.textContent = product ? `Similar to ${product.name}: show all` : "";
   show().catch(error => say(error.message, "bad"));
 }
 search.oninput = () => choose({search: search.value});
 all.onclick = () => choose({});
 // A click on a facet narrows the search to its value, and a second click undoes that.
 function facet({name, value, label, count}) {
   const button = document.createElement("button"), {[name]: chosen, ...others} = wanted;
   button.textContent = `${label} (${count})`; button.setAttribute("aria-pressed", chosen === value);
   button.onclick = () => choose(chosen === value ? others : {...others, [name]: value});
   return button;
 }
 function cell(content, kind) {
   const made = document.createElement("td"); made.className = kind; made.append(content); return made;
 }
 function row(product) {
   const line = document.createElement("tr"), level = document.createElement("div");
   const button = document.createElement("button"), offered = product.stock + (product.sold || 0);
   const share = product.stock / (offered || 1);
   line.className = product.stock ? "" : "out";
   level.style.width = `${100 * share}%`; level.className = share < 0.25 ? "low" : "";
   button.textContent = product.stock ? "Order one" : "Sold out"; button.disabled = !product.stock;
   button.onclick = () => order(product, button);
   const similar = document.createElement("button"), buttons = new DocumentFragment();
   similar.textContent = "Similar"; similar.onclick = () => choose({like: product._id}, product);
   buttons.append(button, similar);
   const picture = document.createElement("img"); picture.src = `/picture/${product._id}`; picture.alt = "";
   line.append(cell(picture, "picture"), cell(product.name, ""), cell(product.merchant, ""),
               cell((product.price_cents / 100).toFixed(2), "number"), cell(product.stock, "number"),
               cell(level, "level"), cell(buttons, ""));
   return line;
 }
 function node(member) {
   const pill = document.createElement("span");
   pill.className = member.alive ? "node" : "node dead";
   pill.textContent = member.leads ? `${member.id} leads` : member.id;
   pill.title = member.alive ? "alive" : "does not answer";
   return pill;
 }
 async function show() {
   const asked = wanted, state = await ask(`/state?${new URLSearchParams(asked)}`);
   if (asked !== wanted) return;
   goods.replaceChildren(...state.products.map(row));
   document.getElementById("facets").replaceChildren(...state.facets.map(facet));
   document.getElementById("nodes").replaceChildren(...state.members.map(node));
   if (state.products.length == 0) goods.insertRow().append(cell("", ""), cell("Nothing found", ""));
   document.getElementById("figures").textContent = `${state.orders} orders, ${state.sold} goods sold`;
 }
 async function watch() {
   try { await show(); if (said.dataset.lost) { delete said.dataset.lost; say(""); } }
   catch (error) { said.dataset.lost = "1"; say(`What you see is old: ${error.message}`, "bad"); }
   setTimeout(watch, 1000);
 }
 watch();
</script></html>
"""


@web.middleware
async def with_reasons(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Turn database errors and timeouts into messages for the page."""
    try:
        return await handler(request)
    except RaftdocError as error:
        return web.json_response({"detail": error.detail}, status=503)


def make_app(shop: Shop) -> web.Application:
    """Return the page's server: `/`, `/state`, `/order`, `/picture/...`."""

    async def page(request: web.Request) -> web.Response:
        return web.Response(text=PAGE, content_type="text/html")

    async def listing(query: Mapping[str, str]) -> dict[str, Any]:
        like, words, price = query.get("like"), query.get("search", "").strip(), query.get("price", "")
        if like or not words:
            return {"products": await (shop.similar(like) if like else shop.browse()), "facets": []}
        products, facets = await shop.search(
            words, merchant=query.get("merchant"), price=int(price) if price.isdecimal() else None
        )
        return {"products": products, "facets": facets}

    async def state(request: web.Request) -> web.Response:
        listed, members, orders, sold = await asyncio.gather(
            listing(request.query), shop.nodes(), shop.order_count(), shop.sold_count()
        )
        return web.json_response({**listed, "members": members, "orders": orders, "sold": sold})

    async def order(request: web.Request) -> web.Response:
        body = await request.json()
        product, id = body.get("product"), body.get("order")
        if not isinstance(id, str):
            return web.json_response({"detail": "an order must have an id"}, status=400)
        if not isinstance(product, str) or not (found := await shop.products.get(product)):
            return web.json_response({"detail": "there is no such product"}, status=400)
        name = f"{VISITOR}-{id}"
        state = await shop.place(found["merchant"], name, VISITOR, [Line(product, 1)])
        return web.json_response({"order": name, "state": state})

    async def picture(request: web.Request) -> web.StreamResponse:
        """Stream a picture from the database in chunks."""
        answer = web.StreamResponse(headers={"Content-Type": "image/svg+xml", "Cache-Control": "max-age=3600"})
        async for piece in shop.database.download(picture_of(request.match_info["product"])):
            if not answer.prepared:
                await answer.prepare(request)
            await answer.write(piece)
        return answer

    app = web.Application(middlewares=[with_reasons])
    app.add_routes([web.get("/", page), web.get("/state", state), web.post("/order", order)])
    app.add_routes([web.get("/picture/{product}", picture)])
    return app

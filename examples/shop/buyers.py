"""Buyers under load, and the audit of their purchases."""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Any

from model import VISITOR, Line, Order, Shop, scoped_id

from raftdoc import RaftdocError

INKS = ("Amber", "Bone black", "Cobalt", "Indigo", "Iron gall", "Moss", "Oxblood", "Sepia", "Slate", "Violet")
PAPERS = ("Bristol", "Cartridge", "Cotton", "Japan", "Kraft", "Laid", "Linen", "Onionskin", "Tracing", "Vellum")
PRODUCTS = len(INKS) + len(PAPERS)
MERCHANTS = ("bob", "ada")
"""They have the products with even and with odd numbers."""
STOCK = 400
"""The stock of each product. A long run orders more than this, so that selling out is tested too."""
SLOW_S = 0.5
CARTS = 50
"""The number of abandoned carts, which must expire."""
SETTLE_S_MAX = 60.0
"""The time limit for expired carts to be deleted, and for the last jobs to be done."""


@dataclass
class Tally:
    """The results that the buyers observed."""

    confirmed: dict[str, dict[str, int]] = field(default_factory=dict)
    """Orders by id, with the bought goods."""
    sold_out: int = 0
    interrupted: int = 0
    """The number of attempts that ended in an error and were repeated."""
    slowest_s: float = 0.0


async def stock_up(shop: Shop, users: int) -> None:
    """Fill the shelves and register the users."""
    await shop.open_stall("ada", "Ada's inks")
    await shop.open_stall("bob", "Bob's papers")
    async with asyncio.TaskGroup() as tasks:
        for number in range(PRODUCTS):
            ink, paper = f"{INKS[number // 2]} ink", f"{PAPERS[number // 2]} paper"
            merchant, name = ("ada", ink) if number % 2 else ("bob", paper)
            price = 100 + 10 * number
            picture = draw(number, is_ink=merchant == "ada")
            look = look_of(number, is_ink=merchant == "ada")
            offer = shop.offer(
                f"p{number}", merchant=merchant, name=name, price_cents=price, stock=STOCK, picture=picture, look=look
            )
            tasks.create_task(offer)
        for number in range(users):
            tasks.create_task(shop.register(f"u{number}", f"u{number}@example.org"))


def look_of(number: int, *, is_ink: bool) -> list[float]:
    """Return a product's image embedding: its position on the colour wheel, and its shape."""
    hue = math.radians(number * 18)
    return [math.cos(hue), math.sin(hue), float(is_ink)]


def draw(number: int, *, is_ink: bool) -> bytes:
    """Return the picture of a product: a drop of ink, or a sheet of paper."""
    shape = "M16 4C20 12 25 16 25 21a9 9 0 0 1-18 0C7 16 12 12 16 4Z" if is_ink else "M8 4h11l6 6v18H8Z"
    color = f"hsl({number * 18} 55% {40 if is_ink else 80}%)"
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 32 32"><path fill="{color}" d="{shape}"/></svg>'.encode()
    )


async def buy(shop: Shop, user: str, until_s: float, random: Random, tally: Tally) -> None:
    """Place orders until the time is up. Retry an interrupted order with the same id."""
    number = 0
    while time.monotonic() < until_s:
        number += 1
        order = f"{user}-{number}"
        first = random.randrange(len(MERCHANTS))
        merchant, chosen = MERCHANTS[first], random.sample(range(first, PRODUCTS, len(MERCHANTS)), random.randint(1, 3))
        lines = [Line(f"p{product}", random.randint(1, 2)) for product in chosen]
        started_s = time.monotonic()
        state = await _insist(shop, merchant, order, user, lines, tally)
        tally.slowest_s = max(tally.slowest_s, time.monotonic() - started_s)
        if state == "confirmed":
            tally.confirmed[scoped_id(merchant, order)] = {line.product: line.count for line in lines}
        else:
            tally.sold_out += 1


async def _insist(shop: Shop, merchant: str, order: str, user: str, lines: list[Line], tally: Tally) -> str:
    while True:
        try:
            return await shop.place(merchant, order, user, lines)
        except RaftdocError as error:
            # The order may or may not have been placed. Retrying with the same id cannot duplicate it.
            tally.interrupted += 1
            if not error.retryable and error.outcome != "unknown":
                raise
            await asyncio.sleep(SLOW_S)


async def leave_carts(shop: Shop) -> None:
    """Fill carts without checking out."""
    async with asyncio.TaskGroup() as tasks:
        for number in range(CARTS):
            tasks.create_task(shop.put_in_cart(MERCHANTS[0], f"idler{number}", Line("p0", 1)))


async def settle(left: Callable[[], Awaitable[int]]) -> int:
    """Wait until all work is done. On timeout, return the amount of remaining work."""
    for _ in range(int(SETTLE_S_MAX / SLOW_S)):
        if await left() <= 0:
            return 0
        await asyncio.sleep(SLOW_S)
    return await left()


async def audit(shop: Shop, tally: Tally, mail: Path) -> list[str]:
    """Compare the database with the results that the buyers observed, and return the differences."""
    left = await settle(lambda: shop.carts.count_documents({}))
    faults = [f"{left} carts were never forgotten"] if left else []
    products = {product["_id"]: product async for product in shop.products.find()}
    orders = {order.id: order async for order in shop.orders.find()}
    for product in products.values():
        faults += _product_faults(product, orders)
    confirmed = set(orders)
    faults += [
        f"order {id} was confirmed to its buyer and is not in the books" for id in tally.confirmed.keys() - confirmed
    ]
    # Orders from the web page are not in the tally, but they also reduce the stock.
    ours = {id for id, order in orders.items() if order.user != VISITOR}
    faults += [f"order {id} is in the books and was never confirmed" for id in ours - tally.confirmed.keys()]
    faults += [
        f"order {id} has other goods than were bought"
        for id, bought in tally.confirmed.items()
        if id in orders and orders[id].lines != bought
    ]
    return faults + await _delivery_faults(shop, confirmed, mail)


async def _delivery_faults(shop: Shop, confirmed: set[str], mail: Path) -> list[str]:
    # Packing fills the outbox, so wait for it first.
    await settle(lambda: shop.packing.jobs.count_documents({}))
    await settle(lambda: shop.outbox.jobs.count_documents({}))
    parcels = Counter([parcel["order"] async for parcel in shop.parcels.find()])
    mails = await asyncio.to_thread(lambda: Counter(path.read_text().partition(" ")[0] for path in mail.iterdir()))
    wrong = [id for id in confirmed if (parcels[id], mails[id]) != (1, 1)]
    return [f"order {id} has {parcels[id]} parcels and {mails[id]} mails" for id in wrong]


def _product_faults(product: dict[str, Any], orders: dict[str, Order]) -> list[str]:
    id, stock, sold = product["_id"], product["stock"], product.get("sold", 0)
    ordered = sum(order.lines.get(id, 0) for order in orders.values())
    faults = [f"{id} is oversold: stock {stock}"] if stock < 0 else []
    if sold != ordered or stock + sold != STOCK:
        faults.append(f"{id}: {ordered} ordered, {sold} taken, {stock} of {STOCK} left")
    return faults

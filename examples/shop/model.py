"""The shop: users, merchants, products, carts and orders. Each merchant is a tenant.

Three rules keep the books right:

- **Every order names its merchant**, in its id and in each filter. So it cannot touch another tenant's documents.
- **Stock, order and packing job change in one transaction.** The filter `{"stock": {"$gte": n}}` is evaluated at
  commit, so nothing is oversold. Buyers of the same goods do not conflict: a transaction is retried only if
  something that it has read was changed, and this one does not read the stock.
- **The buyer chooses the id of the order.** After a lost response, the order can be retried without being duplicated.

`worker.py` packs what was ordered.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from jobs import Queue

from raftdoc import AsyncClient, AsyncTransaction, DuplicateKey, NotFound, migrate_async

DATABASE = "shop"
SHARDS = 2
MIGRATIONS = Path(__file__).with_name("migrations")
CART_LIFETIME = timedelta(minutes=30)
VISITOR = "visitor"
"""The user who orders on the page."""
SIMILAR_COUNT = 4
PRICE_BOUNDARIES = [0, 150, 200, 250, 10**9]
"""The price ranges of the search box, in cents."""
FACETS = {
    "merchant": {"type": "string", "path": "merchant"},
    "price": {"type": "number", "path": "price_cents", "boundaries": PRICE_BOUNDARIES},
}


@dataclass(frozen=True)
class Line:
    product: str
    count: int

    def __post_init__(self) -> None:
        if self.count < 1:
            raise ValueError(f"count must be at least 1, not {self.count}")


@dataclass(frozen=True)
class Order:
    id: str
    merchant: str
    user: str
    lines: dict[str, int]
    placed: datetime


class Shop:
    def __init__(self, client: AsyncClient, cart_lifetime: timedelta = CART_LIFETIME) -> None:
        self._client = client
        self._cart_lifetime = cart_lifetime
        self.database = client.database(DATABASE)
        self.users = self.database.collection("users")
        self.merchants = self.database.collection("merchants")
        self.products = self.database.collection("products")
        self.carts = self.database.collection("carts")
        self.orders = self.database.collection("orders", Order)
        self.parcels = self.database.collection("parcels")
        self.packing = Queue(self.database, "jobs")
        self.outbox = Queue(self.database, "outbox")

    async def set_up(self) -> None:
        """Create the database, and run the migrations that are due. Every instance calls this when it starts."""
        if DATABASE not in await self._client.list_database_names():
            await self._client.create_database(DATABASE, {"parts": SHARDS})
        await migrate_async(self.database, MIGRATIONS)

    # People and goods -----------------------------------------------------------------------------

    async def register(self, user: str, email: str) -> bool:
        """Register a user. Return False if the address belongs to somebody else."""
        try:
            await self.users.insert_one({"_id": user, "email": email.lower(), "since": now()})
        except DuplicateKey:
            return False
        return True

    async def open_stall(self, merchant: str, name: str) -> None:
        await self.merchants.put(merchant, {"name": name})

    async def offer(
        self,
        product: str,
        *,
        merchant: str,
        name: str,
        price_cents: int,
        stock: int,
        picture: bytes | None = None,
        look: Sequence[float] = (),
    ) -> None:
        """Put a product on the shelf. Its picture, an SVG, is a file of the same database.

        `look` is a vector embedding of the picture. A real shop would get it from a model.
        """
        if picture is not None:
            await self.database.upload(picture_of(product), picture)
        document = {"merchant": merchant, "name": name, "price_cents": price_cents, "stock": stock, "look": [*look]}
        await self.products.put(product, document)

    async def browse(self, *, limit: int = 100) -> list[dict[str, Any]]:
        """Return products by merchant and name."""
        return await self._shown(await self.products.find().sort([("merchant", 1), ("name", 1)]).limit(limit).to_list())

    async def search(
        self, words: str, *, merchant: str | None = None, price: int | None = None, limit: int = 100
    ) -> tuple[list[dict[str, Any]], list[dict[str, Any]]]:
        """Return the products that match any of the words, best match first, and the facets that narrow them down.

        `merchant` and `price` are the values of chosen facets. A product that was just offered is found and counted.
        """
        chosen: list[dict[str, Any]] = [{"equals": {"path": "merchant", "value": merchant}}] if merchant else []
        if price is not None:
            chosen.append({"range": {"path": "price_cents", "gte": price, "lt": _next_boundary(price)}})
        operator = {"compound": {"must": {"text": {"query": words, "path": "name"}}, "filter": chosen}}
        (found,) = await self.products.aggregate(
            [
                {"$search": {"facet": {"operator": operator, "facets": FACETS}}},
                {"$facet": {"products": [{"$limit": limit}]}},
                {"$set": {"facets": "$$SEARCH_META.facet"}},
            ]
        )
        names = await self._merchant_names()
        labels: dict[str, Callable[[Any], str]] = {"merchant": lambda id_: names.get(id_, id_), "price": _price_label}
        facets = [
            {"name": name, "value": bucket["_id"], "label": labels[name](bucket["_id"]), "count": bucket["count"]}
            for name, facet in found["facets"].items()
            for bucket in facet["buckets"]
            if bucket["count"]
        ]
        return await self._shown(found["products"]), facets

    async def similar(self, product: str) -> list[dict[str, Any]]:
        """Return the other products in stock that look most like this product."""
        found = await self.products.get(product)
        if not found or not found["look"]:
            return []
        others = {"_id": {"$ne": product}, "stock": {"$gt": 0}}
        return await self._shown(await self.products.nearest("look", found["look"], others, limit=SIMILAR_COUNT))

    async def _shown(self, products: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Return products, each with its merchant's name."""
        names = await self._merchant_names()
        return [{**product, "merchant": names.get(product["merchant"], product["merchant"])} for product in products]

    async def _merchant_names(self) -> dict[str, str]:
        return {merchant["_id"]: merchant["name"] async for merchant in self.merchants.find()}

    async def order_count(self) -> int:
        return await self.orders.estimated_document_count()

    async def sold_count(self) -> int:
        totals = await self.products.aggregate([{"$group": {"_id": None, "sold": {"$sum": "$sold"}}}])
        return sum(total["sold"] for total in totals)

    async def nodes(self) -> list[dict[str, Any]]:
        """Return the nodes that store the shop, and whether each is alive and is the leader."""
        cluster = await self._client.cluster()
        leader = next((group["leader"] for group in cluster["groups"] if group["database"] == DATABASE), None)
        return [
            {"id": member["id"], "alive": member["alive"], "leads": member["alive"] and member["id"] == leader}
            for member in cluster["members"]
        ]

    # Carts ----------------------------------------------------------------------------------------

    async def put_in_cart(self, merchant: str, user: str, line: Line) -> None:
        """Add goods to a user's cart. The cart expires some time after its last change."""
        change = {"$inc": {f"lines.{line.product}": line.count}, "$set": {"expires": now() + self._cart_lifetime}}
        await self.carts.update_one({"_id": scoped_id(merchant, user)}, change, upsert=True)

    # Orders ---------------------------------------------------------------------------------------

    async def place(self, merchant: str, order: str, user: str, lines: Sequence[Line]) -> str:
        """Order a merchant's goods. Return `confirmed` (also for a retry of an earlier order) or `sold out`."""
        id, counts = scoped_id(merchant, order), Counter[str]()
        for line in lines:
            counts[line.product] += line.count

        async def buy(txn: AsyncTransaction) -> str:
            if not await txn["orders"].exists(id):
                self._sell(txn, Order(id, merchant, user, dict(counts), now()))
            return "confirmed"

        return await self._buy(buy)

    async def check_out(self, merchant: str, order: str, user: str) -> str:
        """Order the goods in the cart, and empty the cart. Return the same as `place`, or `empty`."""
        id = scoped_id(merchant, order)

        async def buy(txn: AsyncTransaction) -> str:
            if not await txn["orders"].exists(id):
                cart = await txn["carts"].get(scoped_id(merchant, user))
                if not cart:
                    return "empty"
                self._sell(txn, Order(id, merchant, user, cart["lines"], now()))
                txn["carts"].delete_one({"_id": cart["_id"]})
            return "confirmed"

        return await self._buy(buy)

    async def _buy(self, buy: Callable[[AsyncTransaction], Awaitable[str]]) -> str:
        try:
            return await self.database.transaction(buy)
        except NotFound as error:
            if error.code != "document_not_found":
                raise
            # A product did not match its filter, so the merchant has too few of it. Nothing was written.
            return "sold out"

    def _sell(self, txn: AsyncTransaction, order: Order) -> None:
        """Take the goods out of stock, write the order, and have it packed."""
        for product, count in order.lines.items():
            enough = {"merchant": order.merchant, "_id": product, "stock": {"$gte": count}}
            txn["products"].update_one(enough, {"$inc": {"stock": -count, "sold": count}})
        txn.collection("orders", Order).insert_one(order)
        self.packing.add(txn, {"merchant": order.merchant, "order": order.id})


def scoped_id(merchant: str, name: str) -> str:
    """Return the id for a name that is unique only within a tenant. A merchant's id has no slash."""
    return f"{merchant}/{name}"


def _next_boundary(price: int) -> int:
    return next((each for each in PRICE_BOUNDARIES if each > price), price)


def _price_label(price: int) -> str:
    stop = _next_boundary(price)
    return f"from {price / 100:.2f}" if stop == PRICE_BOUNDARIES[-1] else f"{price / 100:.2f} to {(stop - 1) / 100:.2f}"


def picture_of(product: str) -> str:
    """Return the name of the file with a product's picture."""
    return f"pictures/{product}.svg"


def now() -> datetime:
    return datetime.now(UTC)

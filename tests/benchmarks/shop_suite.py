"""A suite for compare_mongodb.py: the page queries and reports of a web shop.

There are three families. A `page` query is served by an index, a `report` scans a whole collection, and a `bulk`
operation reads or writes many documents and runs once. Each function in `ROWS` takes a pymongo database. `page`
functions also accept a database of raftdoc's client.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from datetime import datetime, timedelta
from typing import Any

HAS_JSON_PAGES = True
"""The pages need no BSON types, so raftdoc's client can run them."""
START = datetime(2025, 1, 1)
YEAR_S = 365 * 24 * 3600
COUNTRIES = ["DE", "FR", "US", "JP", "BR", "IN", "NG", "PL", "SE", "CA", "MX", "KR"]
STATES = ["open", "paid", "paid", "shipped", "shipped", "shipped", "shipped", "returned"]
WORDS = [
    "red",
    "blue",
    "large",
    "small",
    "gift",
    "urgent",
    "fragile",
    "paper",
    "ink",
    "lamp",
    "chair",
    "cable",
    "door",
    "leave",
]


def collections(count: int) -> dict[str, list[dict[str, Any]]]:
    """Return `count` orders spanning one year, and a tenth as many customers. The data is deterministic."""
    dice, people = random.Random(7), count // 10
    customers = [
        {"_id": n, "email": f"user{n}@example.com", "country": dice.choice(COUNTRIES), "level": dice.randrange(5)}
        for n in range(people)
    ]
    return {"customers": customers, "orders": [_make_order(dice, n, count) for n in range(count)]}


def _make_order(dice: random.Random, number: int, count: int) -> dict[str, Any]:
    lines = [
        {"sku": f"s{dice.randrange(5000)}", "n": dice.randint(1, 5), "price": dice.randrange(100, 20_000) / 100}
        for _ in range(dice.randint(1, 4))
    ]
    return {
        "_id": number,
        "customer": dice.randrange(count // 10),
        "state": dice.choice(STATES),
        "at": START + timedelta(seconds=number * YEAR_S // count),
        "total": round(sum(line["n"] * line["price"] for line in lines), 2),
        "lines": lines,
        "coupon": f"c{dice.randrange(count // 5)}",
        "address": {"country": dice.choice(COUNTRIES), "zip": f"{dice.randrange(100_000):05}"},
        "note": " ".join(dice.choices(WORDS, k=12)),
    }


INDEXES = [
    ("orders", [("customer", 1), ("at", -1)]),
    ("orders", [("at", 1)]),
    ("orders", [("lines.sku", 1)]),
    ("orders", [("coupon", 1)]),
    ("orders", [("state", 1), ("at", -1)]),
    ("customers", [("email", 1)]),
]


def find(
    where: dict[str, Any], sort: dict[str, int], limit: int = 0, skip: int = 0, fields: Any = None, of: str = "orders"
) -> Callable[[Any], Any]:
    return lambda db: list(db[of].find(where, fields, sort=list(sort.items()) or None, limit=limit, skip=skip))


def pipeline(*stages: dict[str, Any], of: str = "orders") -> Callable[[Any], Any]:
    return lambda db: list(db[of].aggregate(list(stages)))


BY_ID = {"$sort": {"_id": 1}}
JUNE = {"$gte": datetime(2025, 6, 1), "$lt": datetime(2025, 7, 1)}
ROWS: dict[str, Callable[[Any], Any]] = {
    "page: a customer's orders": find({"customer": 77}, {"at": -1}, 20),
    "page: newest 50 of a state": find({"state": "paid"}, {"at": -1}, 50),
    "page: newest 50 of two states": find({"state": {"$in": ["open", "returned"]}}, {"at": -1}, 50),
    "page: number 200 by skip": find({"state": "paid"}, {"at": -1}, 50, skip=10_000),
    "page: 1,000 ids": find({"_id": {"$in": list(range(0, 7000, 7))}}, {"_id": 1}),
    "page: 10,000 ids": find({"_id": {"$in": list(range(0, 20_000, 2))}}, {"_id": 1}, fields={"total": 1}),
    "page: $or over two indexes": find({"$or": [{"customer": 5}, {"coupon": "c9"}]}, {"_id": 1}),
    "page: element of an array": find({"lines.sku": "s42"}, {"_id": 1}),
    "page: prefix of a text": find({"email": {"$regex": "^user123"}}, {"email": 1}, 20, of="customers"),
    "page: count of a state": lambda db: db["orders"].count_documents({"state": "returned"}),
    "page: distinct of an index": lambda db: sorted(db["orders"].distinct("state")),
    "page: pipeline with $sort, $limit": pipeline({"$match": {"state": "paid"}}, {"$sort": {"at": -1}}, {"$limit": 20}),
    "page: pipeline with $lookup": pipeline(
        {"$match": {"customer": {"$lt": 10}}},
        BY_ID,
        {"$lookup": {"from": "customers", "localField": "customer", "foreignField": "_id", "as": "who"}},
    ),
    "page: $lookup with let": pipeline(
        {"$match": {"_id": {"$lt": 10}}},
        BY_ID,
        {
            "$lookup": {
                "from": "orders",
                "let": {"id": "$_id"},
                "as": "last",
                "pipeline": [
                    {"$match": {"$expr": {"$eq": ["$customer", "$$id"]}}},
                    {"$sort": {"at": -1}},
                    {"$limit": 3},
                ],
            }
        },
        of="customers",
    ),
    "report: count without an index": lambda db: db["orders"].count_documents(
        {"address.country": "SE", "total": {"$gt": 500}}
    ),
    "report: pattern in a text": lambda db: db["orders"].count_documents({"note": {"$regex": "gift urgent.*lamp"}}),
    "report: ten largest": find({}, {"total": -1, "_id": 1}, 10),
    "report: sum by country": pipeline(
        {"$group": {"_id": "$address.country", "sum": {"$sum": "$total"}, "mean": {"$avg": "$total"}}}, BY_ID
    ),
    "report: sum by month and state": pipeline(
        {"$group": {"_id": {"m": {"$month": "$at"}, "s": "$state"}, "sum": {"$sum": "$total"}}}, BY_ID
    ),
    "report: one month by day": pipeline(
        {"$match": {"at": JUNE}},
        {
            "$group": {
                "_id": {"$dateToString": {"date": "$at", "format": "%Y-%m-%d"}},
                "n": {"$sum": 1},
                "sum": {"$sum": "$total"},
            }
        },
        BY_ID,
    ),
    "report: best customers": pipeline(
        {"$group": {"_id": "$customer", "n": {"$sum": 1}}}, {"$sort": {"n": -1, "_id": 1}}, {"$limit": 10}
    ),
    "report: best products": pipeline(
        {"$unwind": "$lines"},
        {"$group": {"_id": "$lines.sku", "n": {"$sum": "$lines.n"}}},
        {"$sort": {"n": -1, "_id": 1}},
        {"$limit": 10},
    ),
    "report: a month joined to customers": pipeline(
        {"$match": {"at": JUNE}},
        {"$lookup": {"from": "customers", "localField": "customer", "foreignField": "_id", "as": "who"}},
        {"$unwind": "$who"},
        {"$group": {"_id": "$who.level", "sum": {"$sum": "$total"}}},
        BY_ID,
    ),
    "bulk: read all": lambda db: sum(1 for _ in db["orders"].find()),
    "bulk: read a quarter, sorted without an index": find({"state": "paid"}, {"total": 1, "_id": 1}),
    "bulk: update an eighth": lambda db: (
        db["orders"].update_many({"state": "open"}, {"$set": {"reminded": True}}).modified_count
    ),
    "bulk: delete an eighth": lambda db: db["orders"].delete_many({"state": "returned"}).deleted_count,
}
